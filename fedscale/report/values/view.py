"""The description of a sweep from which all of its tables and figures start."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Any

import pandas as pd

from fedscale.report import scales
from fedscale.report.notes import lost_runs
from fedscale.report.notes.evidence import Evidence
from fedscale.report.options import DEFAULTS, ReportOptions
from fedscale.report.search import tuning
from fedscale.report.summary import ranking
from fedscale.report.summary.model import SweepSummary
from fedscale.report.values import cross_validation, objective, order, replaced, roles
from fedscale.store import planned
from fedscale.store.io import files


class SweepView:
    """A sweep's current runs, and what they vary, in which order, and which of them are best.

    The rows are those of a plain grid: a tuned sweep has only its winners, with their tuned
    settings reset (`tuning.as_grid`). Everything is computed when it is first read.
    """

    def __init__(
        self,
        folder: files.Place,
        runs: pd.DataFrame,
        rounds: pd.DataFrame | None = None,
        *,
        options: ReportOptions = DEFAULTS,
        keys: Sequence[str] = (),
        order: Sequence[Any] = (),
    ) -> None:
        """Describe some or all of the runs in a folder.

        Args:
            folder: The sweep's folder.
            runs: The rows of its table `runs`.
            rounds: The rounds of these runs; by default, they are read when they are needed.
            options: The report's options.
            keys: The settings that lead the table in place of the swept ones.
            order: The first key's values in the order in which the user wants them shown.
        """
        self.folder = folder
        self.runs = tuning.as_grid(folder, runs)
        self._given_rounds = rounds
        self._given_options = options
        self._requested_keys = [key for key in keys if key in self.runs]
        self._requested_order = order

    @classmethod
    def load(
        cls, folder: files.Place, options: ReportOptions = DEFAULTS, **layout: Any
    ) -> SweepView:
        """Describe all runs of the scale in `options`; `layout` goes to the constructor."""
        # The rounds come first, so that `runs` also has any run that starts now.
        rounds = scales.load(folder, options)
        runs = scales.load(folder, options, "runs")
        return cls(folder, runs, rounds, options=options, **layout)

    @cached_property
    def options(self) -> ReportOptions:
        """The report's options, with the objective that the sweep has saved."""
        return objective.with_saved(self._given_options, self.folder)

    @cached_property
    def rounds(self) -> pd.DataFrame:
        """One row per run and round."""
        rounds = self._given_rounds
        if rounds is None:
            rounds = scales.load(self.folder, self.options)
        return tuning.as_grid(self.folder, rounds)

    @cached_property
    def swept_references(self) -> Mapping[str, str]:
        """The case of each reference's run that is also a point of the grid, by run ID."""
        return roles.swept_references(self.folder, self.runs)

    def as_swept(self, records: pd.DataFrame) -> pd.DataFrame:
        """Turn the rows of the `swept_references` into those of swept runs."""
        return roles.as_swept(records, self.swept_references)

    def in_both_roles(self, records: pd.DataFrame) -> pd.DataFrame:
        """Repeat the rows of the `swept_references` as those of swept runs."""
        return roles.repeated_as_swept(records, self.swept_references)

    @cached_property
    def swept_keys(self) -> list[str]:
        """The settings that vary, including the fold of a cross-validation."""
        varying_keys = roles.swept_keys(self.runs, self.swept_references)
        return planned.read(self.folder).with_swept_keys(varying_keys, self.runs)

    @cached_property
    def keys(self) -> list[str]:
        """The settings that lead the tables and figures, which average the folds."""
        return cross_validation.without_fold(self._requested_keys or self.swept_keys, self.runs)

    def axis(self, preferred_keys: Sequence[str] = ()) -> str:
        """Return the x axis of the main figure; see `axis_of`."""
        return axis_of(self.runs, preferred_keys or self.keys)

    @cached_property
    def declared_order(self) -> dict[str, list[str]]:
        """The names that the sweep gave for each key, in its order."""
        return order.read(self.folder)

    def order(self, key: str) -> Sequence[Any]:
        """Return a setting's values in the declared order, or () if they are to be sorted."""
        return self.declared_order.get(key, ())

    @cached_property
    def evidence(self) -> Evidence:
        """What the tables' notes need to know of the runs."""
        return tuning.tuning_evidence(self.folder, self.rounds, self.runs)

    @cached_property
    def summary(self) -> SweepSummary:
        """One row per configuration, with its means over seeds."""
        order = self._requested_order
        if self.keys and not len(order):
            order = self.order(self.keys[0])
        return tuning.full_summary(
            self.folder, self.rounds, self.runs, self.options, self.keys, order
        )

    def to_frame(self, *, by_fold: bool) -> pd.DataFrame:
        """Return the summary as a program gets it, sorted by name and value."""
        summary = tuning.full_summary(
            self.folder, self.rounds, self.runs, self.options, self.swept_keys, by_fold=by_fold
        )
        rows = summary.rows
        if labels := replaced.labels(self.runs):
            rows = rows.copy()
            rows.insert(1, "shown_as", rows["name"].astype(object).replace(labels))
        return rows

    def ranked(self, summary: SweepSummary) -> SweepSummary:
        """Sort some or all rows of the summary for display, with the best of each group first."""
        keeps_order = self.keys and len(self._requested_order)
        return ranking.ranked(summary, self.keys[0] if keeps_order else "")

    @cached_property
    def best_first(self) -> pd.Index:
        """The labels of the summary's rows, from the best to the worst."""
        return ranking.best_first(self.summary)

    @cached_property
    def lost_runs(self) -> dict[int, str]:
        """A text such as "2 diverged (FedAvg, local.lr=10)" for each row that lacks some runs."""
        return lost_runs.entries(self.summary.rows, self.summary.swept_keys)


def axis_of(runs: pd.DataFrame, keys: Sequence[str]) -> str:
    """Choose the swept setting for the x axis, preferring the first numeric one in `keys`.

    Without keys, return "method" if there are several methods or folds, and otherwise "".
    """
    keys = cross_validation.without_fold(keys, runs)
    numeric_keys = [name for name in keys if runs[name].dtype.kind in "if"]  # int or float
    if numeric_keys:
        return numeric_keys[0]
    if keys:
        return keys[0]
    return "method" if runs["method"].nunique() > 1 or cross_validation.are_swept(runs) else ""
