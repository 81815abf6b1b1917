"""The result of a cross-validation: each seed's mean over the folds, and intervals that cover them.

All seeds share the folds, so an interval over seeds omits the choice of samples. Folds share most
of their training samples, so a t-interval over folds is too narrow as well. `FoldValues.half_width`
corrects it as Nadeau and Bengio do ("Inference for the generalization error", 2003).
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import NamedTuple

import numpy as np
import pandas as pd

from fedscale.core.folds import FOLD, FOLDS, fold_of
from fedscale.report.values import differences, problems
from fedscale.report.values.varying import varying_keys


class Folds(NamedTuple):
    """The folds that a table has of one cross-validation."""

    total: int
    tested: tuple[int, ...]


FoldsByDataset = Mapping[str, Folds]
"""The cross-validations of a table, by `problems.dataset_of` without the fold."""


@dataclass(frozen=True, eq=False)
class FoldValues:
    """One quantity of one configuration, for each seed that has completed all folds."""

    total: int
    """The number of folds into which the data is divided."""
    folds: Sequence[int]
    """The folds in which the quantity is defined."""
    by_seed: Mapping[int, Sequence[float]]
    """Each seed's values, in the order of `folds`."""

    @classmethod
    def of(
        cls, values: Mapping[tuple[int, int], float], folds: Folds, may_be_undefined: bool = True
    ) -> FoldValues:
        """Arrange the values of the completed runs, given by seed and fold.

        A seed that lacks a fold is left out, so that no method gains from lacking a hard one. If
        the quantity `may_be_undefined`, as an AUC on one class is, so is a fold in which no seed
        has it.
        """
        used = [*folds.tested]
        if may_be_undefined:
            defined = {fold for (_, fold), value in values.items() if math.isfinite(value)}
            used = [fold for fold in used if fold in defined]
        by_seed = {}
        for seed in complete_seeds(values, folds):
            own = [values[seed, fold] for fold in used]
            if own and all(map(math.isfinite, own)):
                by_seed[seed] = own
        return cls(folds.total, used, by_seed)

    @property
    def means(self) -> dict[int, float]:
        """Each seed's mean over the folds."""
        return {seed: fmean(values) for seed, values in self.by_seed.items()}

    def at(self, seeds: Sequence[int], folds: Sequence[int]) -> np.ndarray:
        """Return some of the values, with one row per seed and one column per fold."""
        columns = [self.folds.index(fold) for fold in folds]
        rows = np.array([self.by_seed[seed] for seed in seeds], float)
        return rows.reshape(len(seeds), len(self.folds))[:, columns]

    def minus(self, other: FoldValues, factor: float = 1.0) -> FoldValues:
        """Return the differences in the common seeds and folds, divided by `factor`."""
        folds = [fold for fold in self.folds if fold in other.folds]
        seeds = [seed for seed in self.by_seed if seed in other.by_seed and folds]
        rows = (self.at(seeds, folds) - other.at(seeds, folds)) / factor
        return FoldValues(self.total, folds, dict(zip(seeds, rows.tolist(), strict=True)))

    def half_width(self, comparisons: float, num_seeds: int = 0) -> float:
        """Return the half-width of the corrected t-interval of these differences' mean.

        It is NaN for a single fold, and for equal differences in all folds unless these are 0.
        With `num_seeds`, it is a forecast for that many seeds.
        """
        values = self.at([*self.by_seed], self.folds)
        if len(self.folds) < 2 or not len(values):
            return math.nan
        variance = values.mean(axis=0).var(ddof=1)
        if variance <= differences.ROUNDING_ERROR**2:
            return math.nan if values.any() else 0.0
        if num_seeds > len(values) > 1:
            # More seeds remove only the part of the variance that comes from training.
            from_training = min(variance, _residual_variance(values) / len(values))
            variance -= from_training * (1 - len(values) / num_seeds)
        test_to_training = 1 / (self.total - 1)
        error = math.sqrt(variance * (1 / len(self.folds) + test_to_training))
        return float(differences.critical_value(len(self.folds), comparisons) * error)


def wider(over_folds: float, over_seeds: float) -> float:
    """Return the half-width of a difference over folds, which is NaN if `over_folds` is.

    A seed's initialization or partition may shift all of its folds alike. The folds cannot show
    that, so the interval is never narrower than the one over seeds.
    """
    return over_seeds if over_seeds > over_folds else over_folds


def _residual_variance(values: np.ndarray) -> float:
    """Return the variance that neither the rows' nor the columns' means explain."""
    residuals = values - values.mean(axis=0) - values.mean(axis=1, keepdims=True) + values.mean()
    num_rows, num_columns = values.shape
    return float((residuals**2).sum() / (num_rows - 1) / (num_columns - 1))


def complete_seeds(completed: Collection[tuple[int, int]], folds: Folds) -> list[int]:
    """Return the seeds that have all tested folds among the `completed` (seed, fold) pairs."""
    seeds = dict.fromkeys(seed for seed, _ in completed)
    return [seed for seed in seeds if all((seed, fold) in completed for fold in folds.tested)]


def combined(parts: Sequence[FoldValues], means: Mapping[int, float], count: int) -> FoldValues:
    """Return the values by fold of a mean over `count` sites or datasets, given by seed in `means`.

    `parts` are those that have folds. A part with fewer folds counts more in each of them, so that
    the variation between folds stays that of the mean. A part with a single fold shows no
    variation, so all of its value counts as such, and it cannot make a difference significant.
    """
    folds = sorted({fold for part in parts for fold in part.folds})
    seeds = [*means]
    values = np.outer([*means.values()], np.ones(len(folds)))
    for part in parts:
        own = part.at(seeds, part.folds)
        centre = own.mean(axis=1, keepdims=True) if len(part.folds) > 1 else 0.0
        deviations = np.zeros_like(values)
        deviations[:, [folds.index(fold) for fold in part.folds]] = own - centre
        deviations -= deviations.mean(axis=1, keepdims=True)
        values += deviations * len(folds) / len(part.folds) / count
    total = min(part.total for part in parts)
    return FoldValues(total, folds, dict(zip(seeds, values.tolist(), strict=True)))


def tested_folds(runs: Iterable[Mapping[str, object]]) -> dict[str, Folds]:
    """Return the cross-validations of runs, given their settings."""
    found: dict[tuple[str, int], set[int]] = {}
    for settings in runs:
        if position := fold_of(settings):
            total, fold = map(int, position)
            found.setdefault((dataset_of(settings), total), set()).add(fold)
    return {name: Folds(total, (*sorted(folds),)) for (name, total), folds in found.items()}


def averaged_folds(runs: Iterable[Mapping[str, object]]) -> dict[str, Folds]:
    """Return the cross-validations with several tested folds. A single one is a plain test set."""
    return {name: folds for name, folds in tested_folds(runs).items() if len(folds.tested) > 1}


def dataset_of(settings: Mapping[str, object]) -> str:
    """Return a text that identifies a run's dataset and its number of folds."""
    return problems.dataset_of({**settings, FOLD: 0})


def are_folds(runs: pd.DataFrame) -> pd.Series:
    """Return which runs test a fold of a cross-validation."""
    positions = map(fold_of, problems.dataset_settings(runs))
    return pd.Series([*map(bool, positions)], runs.index, dtype=bool)


def are_swept(runs: pd.DataFrame) -> bool:
    """Return whether some configuration was tested on several folds of a cross-validation."""
    if FOLD not in runs:
        return False
    runs = runs.drop_duplicates("run_id")
    has_folds = are_folds(runs)
    # Without `data.folds`, a setting named `fold` belongs to a custom partition.
    if runs.loc[has_folds, FOLD].nunique() < 2 or runs.loc[~has_folds, FOLD].nunique() > 1:
        return False
    return FOLD in varying_keys(runs)


def of_runs(records: pd.DataFrame) -> dict[str, Folds]:
    """Return the cross-validations that a table of these results averages."""
    if not are_swept(records):
        return {}
    return averaged_folds(problems.dataset_settings(records.drop_duplicates("run_id")))


def without_fold(keys: Iterable[str], runs: pd.DataFrame) -> list[str]:
    """Return the swept settings of a table or figure that averages the folds."""
    keys = [*keys]
    return [key for key in keys if key != FOLD] if FOLD in keys and are_swept(runs) else keys


def columns(runs: pd.DataFrame) -> dict[str, pd.Series]:
    """Return the columns with which a table of runs compares each seed's mean over the folds."""
    datasets = _datasets(runs)
    is_averaged = datasets.isin([*averaged_folds(problems.dataset_settings(runs))])
    return {
        problems.DATASET: datasets,
        problems.AVERAGED_FOLD: runs[FOLD].astype(float).where(is_averaged),
        problems.NUM_FOLDS: runs[FOLDS],
        FOLD: runs[FOLD],
    }


def of_table(by_run: pd.DataFrame) -> dict[str, Folds]:
    """Return the cross-validations that a table from `tables.compared_runs` averages."""
    if problems.AVERAGED_FOLD not in by_run:
        return {}
    found = {}
    for dataset, runs in by_run.dropna(subset=problems.AVERAGED_FOLD).groupby(problems.DATASET):
        tested = sorted(map(int, runs[problems.AVERAGED_FOLD].unique()))
        found[str(dataset)] = Folds(int(runs[problems.NUM_FOLDS].iloc[0]), (*tested,))
    return found


def values_of(runs: pd.DataFrame, column: str, folds: Folds) -> FoldValues:
    """Return a column's values in the completed runs of one configuration."""
    done = runs[runs["status"] == "completed"]
    return FoldValues.of(dict(zip(_pairs(done), done[column].astype(float), strict=True)), folds)


def _pairs(runs: pd.DataFrame) -> list[tuple[int, int]]:
    return [(int(seed), int(fold)) for seed, fold in zip(runs["seed"], runs[FOLD], strict=True)]


def seed_means(
    rows: pd.DataFrame,
    keys: Sequence[str],
    metrics: Sequence[str],
    folds_by_dataset: FoldsByDataset,
    must_be_defined: Collection[str] = (),
) -> pd.DataFrame:
    """Replace the rows of each seed's folds by the first one, with the means of `metrics`.

    Rows that agree in `keys` belong to one configuration. A seed that has not completed all folds
    gets no row. Rows without folds stay as they are.
    """
    if not folds_by_dataset or rows.empty:
        return rows
    datasets = _datasets(rows)
    is_averaged = datasets.isin([*folds_by_dataset])
    done = rows[is_averaged & (rows["status"] == "completed")]
    datasets = datasets[done.index]
    pairs = _pairs(done)
    values = {name: done[name].astype(float).tolist() for name in metrics}
    configurations = done.groupby([datasets, *keys], dropna=False, observed=True).ngroup()

    first_rows: list[int] = []
    means: dict[str, list[float]] = {name: [] for name in metrics}
    for positions in configurations.groupby(configurations).indices.values():
        folds = folds_by_dataset[datasets.iloc[positions[0]]]
        position_of = {pairs[position]: position for position in positions}
        seeds = complete_seeds(position_of, folds)
        first_rows += [int(position_of[seed, folds.tested[0]]) for seed in seeds]
        for name in metrics:
            own = {pair: values[name][position] for pair, position in position_of.items()}
            by_seed = FoldValues.of(own, folds, name not in must_be_defined).means
            means[name] += [by_seed.get(seed, math.nan) for seed in seeds]
    averaged = done.iloc[first_rows].assign(**means)
    return averaged if is_averaged.all() else pd.concat([rows[~is_averaged], averaged])


def _datasets(rows: pd.DataFrame) -> pd.Series:
    """Return `dataset_of` for each row of any result table."""
    if problems.AVERAGED_FOLD in rows:
        return rows[problems.DATASET]
    runs = rows.drop_duplicates("run_id")
    names = map(dataset_of, problems.dataset_settings(runs))
    return rows["run_id"].astype(object).map(dict(zip(runs["run_id"], names, strict=True)))


def count_text(cross_validations: Iterable[Folds]) -> str:
    """Return the number of averaged folds for a caption, as in "5" or "only 2 of 5"."""
    counts = [
        str(total) if len(tested) == total else f"only {len(tested)} of {total}"
        for total, tested in cross_validations
    ]
    return " or ".join(dict.fromkeys(counts))
