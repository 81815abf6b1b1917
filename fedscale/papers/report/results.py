"""Read the values and curves of a paper's cells from the stored runs.

`fedscale reproduce` reruns a paper's experiments. An `Item` is one of the paper's tables or
figures. Each of its cells has one run per seed, and shows one of the `MEASURES`. `Results.load`
first reads every run's curves, and then reduces them to one value per cell and run.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Literal

import numpy as np
import pandas as pd

from fedscale.config import RunConfig
from fedscale.papers.declaration import Item
from fedscale.papers.report.experiments import Cell, Experiments
from fedscale.report.notes import transport
from fedscale.report.notes.evidence import Evidence
from fedscale.report.values.finals import final_values
from fedscale.store.migrations import invalidated
from fedscale.store.parquet import reading, store


@dataclass(frozen=True)
class Measure:
    """How a quantity is labelled and compared."""

    label: str
    best: Literal["max", "min"]
    decimals: int | None = None
    depends_on_hardware: bool = False


MEASURES = {
    "accuracy_mean": Measure("test accuracy (%)", "max", decimals=2),
    "accuracy_averaged": Measure("test accuracy (%)", "max", decimals=2),
    # The clustered method SSD-FL trains in cycles of several rounds. This measure counts the cycles
    # until the accuracy reaches the cell's threshold.
    "cycles": Measure("cycles", "min", decimals=2),
    "consensus_error": Measure("consensus error", "min"),
    "prompts_mean": Measure("prompts per client", "min", decimals=1),
    "merge_seconds": Measure("seconds per client and round", "min", depends_on_hardware=True),
    "round_seconds": Measure("seconds per client and round", "min", depends_on_hardware=True),
    # This is the number of clusters that SSD-FL chooses. The label describes the curve of the
    # bound that it minimizes over the feasible candidates.
    "best_clusters": Measure("bound on the gradient", "min", decimals=1),
    "accuracy_over_rounds": Measure("mean test accuracy over the rounds (%)", "max"),
    "consensus_rise": Measure("largest rise of the consensus error", "min"),
    "merge_share": Measure("aggregation's share of a round (%)", "min"),
    "bytes_sent": Measure("bytes per client and round", "min"),
}
MOVED_MASS = "merge_transported"
"""The share of the mass that optimal transport moves to another index, as a mean over rounds."""
_PERCENTAGES = ["accuracy_mean", "accuracy_averaged"]
_FINALS = [
    *_PERCENTAGES,
    "consensus_error",
    "prompts_mean",
    "merge_seconds",
    "train_seconds",
    "bytes_sent",
]
"""The columns of the per-round results from which curves and final values are read."""


@dataclass
class Results:
    """What the runs of a paper have measured so far."""

    experiments: Experiments
    values: dict[str, dict[str, float | None]] = field(default_factory=dict)
    """The values of each completed run, by run ID and quantity. None is a non-finite value.

    A cell's `quantity` is the name of its measure plus its threshold, if any: "cycles to 80".
    Every run also has its duration in "seconds" and, if it trains, its "bytes_sent".
    """
    failures: dict[str, str] = field(default_factory=dict)
    """The status of each run that diverged or failed."""
    histories: dict[str, pd.DataFrame] = field(default_factory=dict)
    """The curves of each run that has ended, by run ID, with one column per curve.

    The index is the x axis: the round, the cycle or, if the run only forms clusters, their number.
    """
    notes: list[str] = field(default_factory=list)
    """Messages for the user if optimal transport only averaged the prompts, or collapsed them."""
    evidence: Evidence | None = None
    """The runs' effort and caveats. Recorded summaries do not store them."""
    clusters: dict[str, list[list[int]]] = field(default_factory=dict)
    """The clients of each cluster, by the ID of a run that formed clusters."""

    @classmethod
    def load(cls, experiments: Experiments, folder: str) -> Results:
        """Read a sweep's folder, which need not exist. Only the declared runs are used."""
        results = cls(experiments)
        if not store.is_sweep(folder):
            return results
        runs = reading.load(folder, "runs")
        runs = runs[~runs["run_id"].isin(list(invalidated.in_folder(folder)))]
        statuses = dict(zip(runs["run_id"], runs["status"], strict=True))
        results.failures = {
            run_id: status
            for run_id, status in statuses.items()
            if status in ("diverged", "failed")
        }
        finals = results._read_histories_and_finals(folder, runs)
        finals["best_clusters"] = results._read_clusters(folder, runs)
        finals["seconds"] = runs.set_index("run_id")["seconds"]
        results._measure_cells(statuses, finals)
        return results

    def pending(self, items: Iterable[Item]) -> list[RunConfig]:
        """Return the configuration of each of the items' incomplete runs, without its seed."""
        runs = self.experiments.runs(items)  # run ID → (configuration, seed)
        return [config for run_id, (config, _) in runs.items() if run_id not in self.values]

    def by_seed(self, cell: Cell) -> dict[int, float | None]:
        """Return a cell's value in each of its completed runs."""
        return {
            seed: self.values[run_id][cell.quantity]
            for seed, run_id in cell.run_ids.items()
            if cell.quantity in self.values.get(run_id, {})
        }

    def counted(self, cell: Cell) -> dict[int, float]:
        """Return a cell's numbers by seed. An unreached target counts as a cycle after the last."""
        values = self.by_seed(cell)
        if cell.threshold:
            never = cell.unreached
            return {seed: never if value is None else value for seed, value in values.items()}
        return {seed: value for seed, value in values.items() if value is not None}

    def is_censored(self, cell: Cell) -> bool:
        """Return whether a seed never reached the target, so that the cell's mean is too low."""
        return bool(cell.threshold) and None in self.by_seed(cell).values()

    def failure(self, cell: Cell) -> str:
        """Return "diverged" or "failed" if one of a cell's runs did, and otherwise ""."""
        # `max` compares alphabetically, so "failed" takes precedence over "diverged", and both take
        # precedence over "".
        return max(self.failures.get(run_id, "") for run_id in cell.run_ids.values())

    def curves(self, cell: Cell) -> list[pd.Series]:
        """Return the curve of each of a cell's runs that has ended."""
        ended = [run_id for run_id in cell.run_ids.values() if run_id in self.histories]
        return [self._curve(run_id, cell.measure) for run_id in ended]

    def _curve(self, run_id: str, column: str) -> pd.Series:
        """Return the finite values in one column of a run's history."""
        values = self.histories[run_id][column].astype(float)
        return values[np.isfinite(values)]

    def _read_histories_and_finals(self, folder: str, runs: pd.DataFrame) -> dict[str, pd.Series]:
        """Fill `histories`, `notes` and `evidence` from the table with one row per run and round.

        Return the final values of the completed runs, to be indexed as `finals[measure][run_id]`.
        """
        if "rounds" not in reading.tables(folder):
            return {}
        # The folder may also hold runs that do not belong to the paper.
        cells = self.experiments.reported_cells()
        paper_runs = {run_id for cell in cells for run_id in cell.run_ids.values()}
        rounds = reading.load(folder, where={"run_id": runs["run_id"].tolist()})
        rounds = rounds[rounds["run_id"].isin(paper_runs)]
        runs = runs[runs["run_id"].isin(paper_runs)]
        self.evidence = Evidence(rounds, runs, folders=dict.fromkeys(paper_runs, folder))
        self.notes = transport.notes(rounds[rounds["status"] == "completed"])

        # Convert to the units of `MEASURES`: percent, and seconds per client.
        rounds = rounds.copy()
        rounds[_PERCENTAGES] *= 100
        for name in ("train_seconds", "merge_seconds"):
            rounds[name] /= rounds["active_clients"].clip(lower=1)

        self._add_histories(rounds)
        # `final_values` returns a table with one row per completed run, indexed by run ID.
        finals = final_values(rounds, _FINALS)
        finals["round_seconds"] = finals["train_seconds"] + finals["merge_seconds"]
        finals["merge_share"] = 100 * finals["merge_seconds"] / finals["round_seconds"]
        finals[MOVED_MASS] = rounds.groupby("run_id")[MOVED_MASS].mean()
        return {name: finals[name] for name in finals.columns}

    def _add_histories(self, rounds: pd.DataFrame) -> None:
        """Store the curves of each run that has ended."""
        has_ended = ~rounds["status"].isin(["running", "stopped"])
        ended = rounds.loc[has_ended, ["run_id", "round", "cycle", *_FINALS]]
        for run_id, rows in ended.groupby("run_id", observed=True):
            # The cycle is 0 throughout in a protocol without cycles.
            x_axis = "cycle" if rows["cycle"].any() else "round"
            self.histories[str(run_id)] = rows.set_index(x_axis)

    def _read_clusters(self, folder: str, runs: pd.DataFrame) -> pd.Series:
        """Return each run's number of clusters.

        Also fill `clusters`, and add the `histories` of the runs with no rounds.
        """
        if "clusters" not in reading.tables(folder):
            return pd.Series(dtype=float)
        # In this table, `S` is a number of clusters, and `score` is its convergence bound.
        clusters = reading.load(folder, "clusters", {"run_id": runs["run_id"].tolist()})
        untrained = clusters["run_id"].isin(runs.loc[runs["rounds"] == 0, "run_id"])
        for run_id, rows in clusters[untrained].groupby("run_id", observed=True):
            bounds = rows.set_index("S")["score"].rename_axis("number of clusters")
            # `curves` looks up a cell's column by the name of its measure.
            self.histories[str(run_id)] = bounds.to_frame("best_clusters")
        chosen = clusters[clusters["chosen"]].set_index("run_id")
        for run_id, members in zip(chosen.index, chosen["clusters"], strict=True):
            self.clusters[str(run_id)] = [[*map(int, cluster)] for cluster in members]
        return chosen["S"]

    def _measure_cells(self, statuses: Mapping[str, str], finals: Mapping[str, pd.Series]) -> None:
        """Fill `values` from the completed runs of every cell, given each run's status."""
        for cell in self.experiments.reported_cells():
            for run_id in cell.run_ids.values():
                if statuses.get(run_id) == "completed" and run_id in self.histories:
                    value = self._measure(cell, run_id, finals)
                    run_values = self.values.setdefault(run_id, {})
                    run_values[cell.quantity] = value if math.isfinite(value) else None
                    run_values["seconds"] = float(finals["seconds"][run_id])
                    if cell.config.rounds:
                        run_values.setdefault("bytes_sent", float(finals["bytes_sent"][run_id]))
                        if pd.notna(moved := finals[MOVED_MASS][run_id]):
                            run_values[MOVED_MASS] = float(moved)

    def _measure(self, cell: Cell, run_id: str, finals: Mapping[str, pd.Series]) -> float:
        """Return a cell's value in one run, which may be infinite or NaN."""
        if cell.measure == "cycles":
            return first_crossing(self._curve(run_id, "accuracy_averaged"), cell.threshold)
        if cell.measure == "accuracy_over_rounds":
            return float(self._curve(run_id, "accuracy_mean").mean())
        if cell.measure == "consensus_rise":
            return float(self._curve(run_id, "consensus_error").diff().max())
        return float(finals[cell.measure][run_id])


def first_crossing(curve: pd.Series, threshold: float) -> float:
    """Return where a linearly interpolated curve first reaches a threshold, or infinity."""
    # The conversion to percent may leave a score that equals the threshold just below it.
    reached = np.flatnonzero(curve.round(9) >= threshold)
    if not len(reached):
        return math.inf
    # The segment consists of the first point that reaches the threshold and its predecessor, if
    # any. It is interpolated with the axes swapped, which maps the threshold to an x value.
    first = reached[0]
    segment = curve.iloc[max(first - 1, 0) : first + 1]
    return float(np.interp(threshold, segment, segment.index))
