"""The data of a table's cell: its values by seed, its baseline, its effort and its caveats.

Sweeps, exports, leaderboards and reproductions all compute their cells here. Each only decides
which runs form a cell and which cell is its baseline, and then calls `collect`, `with_differences`
and `with_effort`.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Callable, Collection, Hashable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

import pandas as pd

from fedscale.report.notes import footnotes, rising
from fedscale.report.notes.effort import Effort
from fedscale.report.notes.evidence import Evidence
from fedscale.report.values import cross_validation, differences, sequential
from fedscale.report.values.cross_validation import Folds, FoldValues
from fedscale.report.values.intervals import Interval, Searches, interval, searches_of
from fedscale.report.values.rank import LOST
from fedscale.store.searches.tuning import Selection

NO_DIFFERENCE = Interval(math.nan, math.nan)


class RunValue(NamedTuple):
    """What one run contributes to a cell."""

    run_id: str
    seed: int
    status: str
    value: float = math.nan
    worst: float = math.nan
    """The worst client's score, from which `--until` infers the size of the test set."""
    curve: rising.Curve | None = None
    fold: int = 0


@dataclass(frozen=True)
class Sample:
    """The values of one metric in the runs of one configuration."""

    by_seed: Mapping[int, float]
    missing: str = ""
    """Why some runs have no value, such as "diverged", or "" if all have one.

    The mean of the remaining runs would be too favourable, so such a cell is never bold.
    """
    note: str = ""
    """A text to show in parentheses if the cell has no difference from the baseline."""
    runs: Sequence[RunValue] = ()
    selections: Sequence[Selection] = ()
    """The distinct searches that chose the runs' hyperparameters."""
    searches: Searches = ()
    efforts: Sequence[Effort] = ()
    caveats: Sequence[str] = ()
    baseline: Sample | None = None
    difference: Interval = NO_DIFFERENCE
    effort: footnotes.Note = field(default_factory=footnotes.Note)
    folds: FoldValues | None = None
    """If each seed's value is a mean over the folds of a cross-validation: its values by fold."""

    @property
    def mean(self) -> float:
        """The mean over seeds, or NaN."""
        return statistics.fmean(self.by_seed.values()) if self.by_seed else math.nan

    @property
    def std(self) -> float:
        """The sample standard deviation over seeds, or NaN with fewer than two."""
        return statistics.stdev(self.by_seed.values()) if len(self.by_seed) > 1 else math.nan

    @property
    def is_rising(self) -> bool:
        """Whether the score was still rising at the last round."""
        return rising.is_rising([run.curve for run in self.runs if run.curve])


def collect(
    runs: Sequence[RunValue],
    evidence: Evidence | None,
    folds: Folds | None = None,
    *,
    may_be_undefined: bool = True,
) -> Sample:
    """Return the cell of one configuration. Without `evidence`, it has only the values.

    With `folds`, each seed's value is its mean over them; see `FoldValues.of`.
    """
    completed = [run for run in runs if run.status == "completed"]
    scored = [run for run in completed if math.isfinite(run.value)]
    missing = next((run.status for run in runs if run.status in LOST), "")
    if not missing and 0 < len(scored) < len(completed):
        missing = "–"  # The cause is unknown.
    values: dict[int, list[float]] = {}
    for run in scored:  # Superseded runs, if they were loaded, repeat a seed.
        values.setdefault(run.seed, []).append(run.value)
    by_seed = {seed: statistics.fmean(repeats) for seed, repeats in values.items()}
    cell = Sample(by_seed, missing, runs=runs)
    if folds and scored:
        cell = _over_folds(cell, folds, may_be_undefined)
    if evidence is None:
        return cell
    tuned = [(run, found) for run in runs if (found := evidence.selections.get(run.run_id))]
    distinct = {(selection.repeat, run.fold): selection for run, selection in tuned}
    return replace(
        cell,
        selections=[*distinct.values()],
        searches=searches_of({run.seed: selection for run, selection in tuned}),
        efforts=[effort for run in completed if (effort := evidence.efforts.get(run.run_id))],
        caveats=[*evidence.caveats([run.run_id for run in runs]), *cell.caveats],
    )


def _over_folds(cell: Sample, folds: Folds, may_be_undefined: bool) -> Sample:
    values = {(run.seed, run.fold): run.value for run in cell.runs if run.status == "completed"}
    by_fold = FoldValues.of(values, folds, may_be_undefined)
    cell = replace(cell, by_seed=by_fold.means, folds=by_fold)
    complete_seeds = cross_validation.complete_seeds(values, folds)
    num_folds = len(folds.tested)
    if not complete_seeds:
        caveat = f"No seed has completed all {num_folds} folds, so there is no mean."
        return replace(cell, missing=cell.missing or "incomplete", caveats=[caveat])
    if len(by_fold.folds) == num_folds:
        return cell
    has_all_seeds = len(cell.by_seed) == len(complete_seeds) and len(values) == len(cell.runs)
    caveat = f"The value is defined in only {len(by_fold.folds)} of {num_folds} folds."
    return replace(cell, missing="" if has_all_seeds else cell.missing, caveats=[caveat])


def mean_of(cells: Sequence[Sample]) -> Sample:
    """Average cells seed by seed, so that the spread and the pairing are still those over seeds."""
    seeds = [seed for seed in cells[0].by_seed if all(seed in cell.by_seed for cell in cells)]
    by_seed = {seed: statistics.fmean(cell.by_seed[seed] for cell in cells) for seed in seeds}
    missing = next((cell.missing for cell in cells if cell.missing), "")
    with_folds = [cell.folds for cell in cells if cell.folds]
    return Sample(
        by_seed,
        missing=missing if missing or seeds else "no common seed",
        searches=[search for cell in cells for search in cell.searches],
        folds=cross_validation.combined(with_folds, by_seed, len(cells))
        if with_folds and seeds
        else None,
    )


def with_differences[Key: Hashable](
    cells: Mapping[Key, Sample],
    baselines: Mapping[Key, Key],
    comparisons: float,
    *,
    is_adaptive: bool = False,
    factor: float = 1.0,
    min_seeds: int = differences.MIN_SEEDS,
) -> dict[Key, Sample]:
    """Return the cells with their paired differences and simultaneous 95 % intervals.

    Args:
        cells: All cells, including the baselines.
        baselines: The baseline of each cell that has one.
        comparisons: The number of comparisons that share the error rate.
        is_adaptive: Whether `--until` chose the number of seeds, which widens the intervals.
        factor: The factor that the values include, such as 100 for percentages.
        min_seeds: The fewest common seeds for which a difference is given. With folds, it is 1.
    """
    compared = dict(cells)
    for key, baseline_key in baselines.items():
        cell = cells[key]
        baseline = cells[baseline_key]
        difference = NO_DIFFERENCE
        num_seeds = len(cell.by_seed.keys() & baseline.by_seed.keys())
        if num_seeds >= (1 if cell.folds else min_seeds):
            difference = _difference(cell, baseline, factor, comparisons, is_adaptive)
        compared[key] = replace(cell, baseline=baseline, difference=difference)
    return compared


def paired_differences(
    cell: Sample, baseline: Sample, factor: float = 1.0
) -> tuple[dict[int, float], FoldValues | None]:
    """Return the differences by seed and, in a cross-validation, by fold, divided by `factor`."""
    if cell.folds and baseline.folds:
        by_fold = cell.folds.minus(baseline.folds, factor)
        return by_fold.means, by_fold
    seeds = [seed for seed in cell.by_seed if seed in baseline.by_seed]
    by_seed = {
        seed: cell.by_seed[seed] / factor - baseline.by_seed[seed] / factor for seed in seeds
    }
    return by_seed, None


def _difference(
    cell: Sample, baseline: Sample, factor: float, comparisons: float, is_adaptive: bool
) -> Interval:
    # `score_resolution` needs accuracies as fractions, so percentages are converted back.
    by_seed, by_fold = paired_differences(cell, baseline, factor)
    if not by_seed:
        return NO_DIFFERENCE
    mean, half_width = interval(by_seed, [*cell.searches, *baseline.searches], comparisons)
    # Folds do not replace seeds, because a seed's initial weights shift all of its folds alike.
    if len(by_seed) < differences.MIN_SEEDS or (is_adaptive and cell.missing in LOST):
        return Interval(factor * mean, math.nan)
    if by_fold:
        half_width = cross_validation.wider(by_fold.half_width(comparisons), half_width)
        if is_adaptive:
            half_width = sequential.judge_folds(by_fold, within=0, count=comparisons).half_width
        return Interval(factor * mean, factor * half_width)
    if is_adaptive:
        worst = pd.Series([run.worst for run in (*cell.runs, *baseline.runs)], dtype=float)
        scores, others = (pd.Series(side.by_seed) / factor for side in (cell, baseline))
        resolution = sequential.score_resolution(scores, others, worst)
        verdict = sequential.judge(
            [*by_seed.values()], within=0, count=comparisons, resolution=resolution
        )
        half_width = verdict.half_width or math.nan
    # Identical differences get no interval, which would suggest significance. A tie cannot do so.
    if math.isnan(half_width) and not any(by_seed.values()):
        half_width = 0.0
    return Interval(factor * mean, factor * half_width)


def with_effort[Key: Hashable](
    rivals: Mapping[Key, Sample],
    baseline: Key | None,
    title: Callable[[Key], str],
    shown: Collection[str] = (),
) -> dict[Key, Sample]:
    """Return the cells with their notes on unequal effort; see `footnotes.compare`."""
    efforts = {key: cell.efforts for key, cell in rivals.items()}
    notes = footnotes.compare(efforts, baseline, title, shown)
    return {key: replace(cell, effort=notes.get(key, cell.effort)) for key, cell in rivals.items()}
