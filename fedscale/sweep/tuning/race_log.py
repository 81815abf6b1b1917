"""Save what a race has learned beyond its study's trials, beside that study's journal."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field
from functools import partial
from typing import Any

from fedscale.store.history import revisions
from fedscale.store.searches.trials import RACE_LOG
from fedscale.sweep.execution import paced_writes

NAME = RACE_LOG


@dataclass
class RaceLog:
    """Facts about runs, by run ID. They hold for any number of trials and any ranges."""

    scores: dict[str, float | None] = field(default_factory=dict)
    """The validation scores; None if a run has failed or diverged."""
    spikes: dict[str, bool] = field(default_factory=dict)
    """Whether the training loss had a spike."""
    inherited: list[dict[str, Any]] = field(default_factory=list)
    """The values that were taken from baselines, whose runs `--fresh` must find."""
    trials: dict[str, int] = field(default_factory=dict)
    """The number of the trial that each run belongs to, for readers of the results."""

    @staticmethod
    def read(folder: str) -> RaceLog:
        """Return the saved log. A damaged one counts as empty, since the stored runs restore it."""
        try:
            return RaceLog(**json.loads(revisions.read(folder, NAME) or "{}"))
        except ValueError, TypeError:
            return RaceLog()

    def write(self, folder: str) -> None:
        """Replace the saved log."""
        content = json.dumps(asdict(self)).encode()
        write = partial(revisions.write_draft, folder, NAME, content)
        paced_writes.rewrite(f"{folder}/{NAME}", write)
