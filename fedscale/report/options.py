"""The options of a report, which its entry point passes to every table and figure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from fedscale.config import ConfigError
from fedscale.report.page import SCREEN, Page


class ShownScale(NamedTuple):
    """The runs of one scale in a sweep's folder, which `scales.each` finds."""

    folder: str | None = None
    """The sweep's folder, or None if no scale has been selected."""
    name: str = ""
    """It is "" if the folder has only one scale."""
    run_ids: Sequence[str] = ()
    is_largest: bool = True


_ALL_SCALES = ShownScale()


@dataclass(frozen=True)
class ReportOptions:
    """Which runs a report shows, how it scores and ranks them, and the size of its figures."""

    last: int = 1
    """Average the metrics of each run's last evaluations, or of all if it has fewer."""
    target: float | Sequence[float] | None = None
    """A score in displayed units, such as 80 for 80 % accuracy.

    It adds the columns `target.rounds` and `target.bytes`: the mean costs up to the first
    evaluation that reaches it, over the `target.reached` completed runs that have one. With several
    targets, these names end in the target, as in `target.rounds@80`.
    """
    at: Sequence[int] = ()
    """Rounds whose score is added, in columns such as `at.10` and `at.10_std`.

    These include unfinished runs, which `at.10_unfinished` then counts among the `at.10_seeds`.
    """
    objective: str = ""
    """The objective that the user has requested for this report, or "" if there is none."""
    saved_objective: str | None = None
    """The sweep's own objective, in which "" is the task's score, or None until it is read."""
    scale: ShownScale = _ALL_SCALES
    page: Page = SCREEN

    @property
    def uses_only_final_evaluation(self) -> bool:
        """Whether a run's reported values are independent of its evaluation interval."""
        return self.last == 1 and self.target is None and not self.at


DEFAULTS = ReportOptions()


def checked_options(
    last: int = 1,
    target: float | Sequence[float] | None = None,
    at: int | Sequence[int] = (),
    *,
    objective: str = "",
    page: Page = SCREEN,
) -> ReportOptions:
    """Return the options that a user has given, or raise ConfigError for an invalid value."""
    if not isinstance(last, int | np.integer) or last < 1:
        raise ConfigError(
            f"last={last}: the number of final evaluations to average must be an integer of at "
            "least 1; for example, 3 averages the last three evaluations of each run"
        )
    targets = () if target is None else np.ravel(target).tolist()
    for score in targets:
        if not isinstance(score, int | float) or not np.isfinite(score):
            raise ConfigError(
                f"target={score}: the target must be a finite score, such as 80 for 80 % accuracy"
            )
    numbers = tuple(dict.fromkeys(np.ravel(at).tolist()))
    for number in numbers:
        if not isinstance(number, int) or number < 1:
            raise ConfigError(f"at={number}: this is not a round; use an integer of at least 1")
    plain_target = np.asarray(target).tolist() if targets else None
    return ReportOptions(last, plain_target, numbers, objective=objective, page=page)
