"""Read the values and curves of a paper's cells from the stored runs.

`fedscale reproduce` reruns a paper's experiments. An `Item` is one of the paper's tables or
figures. Each of its cells has one run per seed, and shows one of the `MEASURES`. Two measures
belong to the clustered method SSD-FL: "cycles" counts its cycles of rounds until the accuracy
reaches the cell's threshold, and "best_clusters" is the number of clusters S with the lowest
convergence bound (the `score` in the `clusters` table).
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Literal

import numpy as np
import pandas as pd

from fedscale._papers.declaration import Item
from fedscale.config import RunConfig
from fedscale.records import reading, store
from fedscale.report import _transport
from fedscale.report._finals import final_values
from fedscale.report._reproduction.experiments import Cell, Experiments


@dataclass(frozen=True)
class Measure:
    """How a quantity is labelled and compared."""

    label: str
    best: Literal["max", "min"]
    tolerance: float | None = None
    """The largest distance at which a value agrees with a published one; None if not comparable."""
    decimals: int | None = None


MEASURES = {
    "accuracy_mean": Measure("test accuracy (%)", "max", tolerance=2.0, decimals=2),
    "accuracy_averaged": Measure("test accuracy (%)", "max", tolerance=2.0, decimals=2),
    "cycles": Measure("cycles", "min", tolerance=1.0, decimals=2),
    "consensus_error": Measure("consensus error", "min"),
    "prompts_mean": Measure("prompts per client", "min", decimals=1),
    "merge_seconds": Measure("seconds per client and round", "min"),
    "round_seconds": Measure("seconds per client and round", "min"),
    "best_clusters": Measure("bound on the gradient", "min", tolerance=0.5, decimals=1),
}
_PERCENTAGES = ["accuracy_mean", "accuracy_averaged"]
_FINALS = [*_PERCENTAGES, "consensus_error", "prompts_mean", "merge_seconds", "train_seconds"]
"""The columns of the per-round results from which curves and final values are read."""


@dataclass
class Results:
    """What the runs of a paper have measured so far."""

    experiments: Experiments
    values: dict[str, dict[str, float | None]] = field(default_factory=dict)
    """Run ID → quantity → value, for completed runs. None means that it is not finite."""
    failures: dict[str, str] = field(default_factory=dict)
    """The status of each run that diverged or failed."""
    histories: dict[str, pd.DataFrame] = field(default_factory=dict)
    """Each ended run's evaluations by round or cycle, or its scores by number of clusters."""
    notes: list[str] = field(default_factory=list)
    """Whether optimal transport reduced to averaging, or collapsed the prompts."""

    @classmethod
    def load(cls, experiments: Experiments, folder: str) -> Results:
        """Read a sweep's folder, which need not exist. Only the declared runs are used."""
        results = cls(experiments)
        if not store.is_sweep(folder):
            return results
        runs = reading.load(folder, "runs")
        statuses = dict(zip(runs["run_id"], runs["status"], strict=True))
        results.failures = {
            run_id: status
            for run_id, status in statuses.items()
            if status in ("diverged", "failed")
        }
        finals = results._read_rounds(folder)
        results._read_cluster_scores(folder, runs)
        results._measure_cells(statuses, finals)
        return results

    def pending(self, items: Iterable[Item]) -> list[RunConfig]:
        """Return the configuration of each of the items' incomplete runs, without its seed."""
        runs = self.experiments.runs(items)
        return [config for run_id, (config, _) in runs.items() if run_id not in self.values]

    def by_seed(self, cell: Cell) -> dict[int, float | None]:
        """Return a cell's value in each of its completed runs."""
        return {
            seed: self.values[run_id][cell.quantity]
            for seed, run_id in cell.run_ids.items()
            if cell.quantity in self.values.get(run_id, {})
        }

    def failure(self, cell: Cell) -> str:
        """Return "diverged" or "failed" if one of a cell's runs did, and otherwise ""."""
        # In alphabetical order, "failed" takes precedence over "diverged", and both over "".
        return max(self.failures.get(run_id, "") for run_id in cell.run_ids.values())

    def curves(self, cell: Cell) -> list[pd.Series]:
        """Return the curve of each of a cell's runs that has ended."""
        ended = [run_id for run_id in cell.run_ids.values() if run_id in self.histories]
        return [self._curve(run_id, cell.measure) for run_id in ended]

    def _curve(self, run_id: str, column: str) -> pd.Series:
        """Return the finite values in one column of a run's history."""
        values = self.histories[run_id][column].astype(float)
        return values[np.isfinite(values)]

    def _read_rounds(self, folder: str) -> dict[str, pd.Series]:
        """Fill `histories` and `notes`, and return the final values by measure and run ID."""
        if "rounds" not in reading.tables(folder):
            return {}
        declared = self.experiments.runs(self.experiments.paper.items)
        rounds = reading.load(folder)
        rounds = rounds[rounds["run_id"].isin(declared)].copy()
        self.notes = _transport.notes(rounds[rounds["status"] == "completed"])

        # Convert to the units of `MEASURES`: percent, and seconds per client.
        rounds[_PERCENTAGES] *= 100
        for name in ("train_seconds", "merge_seconds"):
            rounds[name] /= rounds["active_clients"].clip(lower=1)

        ended = rounds.loc[rounds["status"] != "running", ["run_id", "round", "cycle", *_FINALS]]
        for run_id, rows in ended.groupby("run_id", observed=True):
            x_axis = "cycle" if rows["cycle"].any() else "round"
            self.histories[str(run_id)] = rows.set_index(x_axis)
        finals = final_values(rounds, _FINALS)
        finals["round_seconds"] = finals["train_seconds"] + finals["merge_seconds"]
        return {name: finals[name] for name in finals.columns}

    def _read_cluster_scores(self, folder: str, runs: pd.DataFrame) -> None:
        """Add the `histories` of the runs with `rounds=0`, which only form clusters."""
        untrained = runs.loc[runs["rounds"] == 0, "run_id"].tolist()
        if not untrained:
            return
        clusters = reading.load(folder, "clusters", {"run_id": untrained})
        for run_id, rows in clusters.groupby("run_id", observed=True):
            scores = rows.set_index("S")["score"].rename_axis("number of clusters")
            self.histories[str(run_id)] = scores.to_frame("best_clusters")

    def _measure_cells(self, statuses: Mapping[str, str], finals: Mapping[str, pd.Series]) -> None:
        """Fill `values` from the completed runs of every cell, given each run's status."""
        for item in self.experiments.paper.items:
            for position in item.positions:
                cell = self.experiments.cell(item, position)
                for run_id in cell.run_ids.values():
                    if statuses.get(run_id) == "completed" and run_id in self.histories:
                        value = self._measure(cell, run_id, finals)
                        run_values = self.values.setdefault(run_id, {})
                        run_values[cell.quantity] = value if math.isfinite(value) else None

    def _measure(self, cell: Cell, run_id: str, finals: Mapping[str, pd.Series]) -> float:
        """Return a cell's value in one run, which may be infinite or NaN."""
        if cell.measure == "cycles":
            return first_crossing(self._curve(run_id, "accuracy_averaged"), cell.threshold)
        if cell.measure == "best_clusters":
            scores = self._curve(run_id, cell.measure)
            return float(scores.index[int(scores.argmin())]) if len(scores) else math.nan
        return float(finals[cell.measure][run_id])


def first_crossing(curve: pd.Series, threshold: float) -> float:
    """Return where a linearly interpolated curve first reaches a threshold, or infinity."""
    # The conversion to percent may leave a score that equals the threshold just below it.
    reached = np.flatnonzero(curve.round(9) >= threshold)
    if not len(reached):
        return math.inf
    # Interpolate between the first point that reaches the threshold and its predecessor, if any.
    segment = curve.iloc[max(reached[0] - 1, 0) : reached[0] + 1]
    return float(np.interp(threshold, segment, segment.index))
