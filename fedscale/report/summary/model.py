"""The numbers of a sweep's summary, and the facts that its caption states."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import pandas as pd

from fedscale.core.folds import FOLD
from fedscale.report.summary.cells import Group
from fedscale.report.summary.column_names import columns
from fedscale.report.table.samples import Sample
from fedscale.report.values.cross_validation import Folds
from fedscale.report.values.objective import VALUE, Objective
from fedscale.store.searches import trials
from fedscale.tasks import measures

_OPTION_PREFIXES = (
    "tuned.",
    "target.",
    "at.",
    "clients.",
    "objective.",
    "subset.",
    "effort.",
    "caveats.",
)


@dataclass(frozen=True, eq=False)
class SweepSummary:
    """A sweep's results, averaged over seeds."""

    rows: pd.DataFrame
    """One row per configuration, with the columns that `tables.sweep_summary` describes."""
    scores: Sequence[str]
    """The names of the tasks' primary metrics."""
    cells: Sequence[Sample] = ()
    """The score's cell for each label of the index of `rows`."""
    groups: Sequence[Group] = ()
    extra_metrics: Sequence[str] = ()
    objective: Objective | None = None
    """The metric that ranks the rows in place of the score."""
    baseline: str = ""
    """What the differences refer to, such as "the best method"."""
    comparisons: int = 1
    unpaired: Sequence[str] = ()
    """The methods that share no seed with the baseline."""
    lacks_reference: bool = False
    """Whether the sweep has a reference, but not for the conditions of every row."""
    margin: float = 0.0
    """The distance from 0 that an interval needs for a star."""
    interval_caveats: Sequence[str] = ()
    last: int = 1
    target: float | Sequence[float] | None = None
    at: Sequence[int] = ()
    split: str = "test"
    splits: Sequence[str] = ()
    """The split for each label of the index of `rows`."""
    reported_round: str = "final evaluation"
    client_sample: str = ""
    """A sentence if only some clients were evaluated."""
    subset: str = ""
    """A sentence if only a part of the dataset was used."""
    experiment: Sequence[str] = ()
    """Phrases such as "MLP of width 100" and "ring graph"."""
    rising: Sequence[str] = ()
    """The rows whose score was still rising at the last round."""
    stored_remarks: Sequence[str] = ()
    tuned_keys: Sequence[str] | None = None
    """The tuned settings, or None for a sweep without tuning."""
    tuning_metric: str = ""
    tuners: Sequence[str] = ()
    """The distinct tuners behind the rows, such as "race"."""
    unimproved: Sequence[str] = ()
    """The methods for which no trial beat the starting values."""
    paper_wording: Mapping[str, str] = field(default_factory=dict)
    """How a LaTeX file words the rows' caveats."""
    is_effort_measured: bool = True
    shows_local: bool = True
    """Whether the scores on the clients' own data get a column."""
    folds: Sequence[Folds] = ()
    """The cross-validations whose folds the rows average."""
    is_search: bool = False
    """Whether the rows include the trials of a search, which chose them by their scores."""

    @property
    def task_scores(self) -> list[measures.Measure]:
        """The measures of the runs' tasks."""
        return [measures.score({"task.measures": name}) for name in self.scores]

    @property
    def swept_keys(self) -> list[str]:
        """The columns of the swept settings, which are those with no other meaning."""
        others = {"name", "method", "reference", "stored", "verdict"}
        if self.folds:
            others.add(FOLD)
        if self.is_search:
            others.add(trials.COLUMN)
        others |= {*columns(self.task_scores), *self.extra_metrics}
        return [
            name
            for name in self.rows.columns
            if others.isdisjoint([name, name.removesuffix("_std")])
            and not name.startswith(_OPTION_PREFIXES)
        ]

    @property
    def mixed_splits(self) -> list[str]:
        """The split of each of `rows`, or [] if the whole sweep has one."""
        return [self.splits[row] for row in self.rows.index] if len({*self.splits}) > 1 else []

    def ranking(self) -> pd.Series:
        """Return a value for each row that is higher for better rows."""
        if self.objective:
            return self.objective.sign * self.rows[VALUE]
        # A row has a value only for the score of its own task.
        return self.rows[[*self.scores]].astype(float).max(axis=1)
