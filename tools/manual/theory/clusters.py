"""Evaluate the score of SSD-FL's figures 13 and 14 under several readings of the paper."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import product
from unittest import mock

import numpy as np
import pandas as pd
from matplotlib.figure import Figure
from rich.progress import track

import fedscale as fs
from fedscale.core.payload import ClientStats
from fedscale.papers import ssdfl
from fedscale.papers.declaration import Settings
from fedscale.papers.report.experiments import Experiments
from fedscale.regimes.ssdfl import formation
from fedscale.regimes.ssdfl.partitions import Partitions
from fedscale.regimes.ssdfl.scores import make_score_inputs, stationarity_bound
from fedscale.report.figures.canvas import COLORS

SEEDS = (0, 1, 2)
PERIODS = (1, 3, 5)
PRINTED = "as printed"
PLAIN_SGD = "plain SGD (figure 14)"
MEAN_LOSS = "a cluster's loss is a mean, not a sum"
READINGS: dict[str, dict[str, float | str]] = {
    PRINTED: {},
    PLAIN_SGD: {"optimizer.name": "sgd"},
    MEAN_LOSS: {},
    "learning rate 0.001": {"local.lr": 0.001},
    "learning rate 0.03": {"local.lr": 0.03},
    "τa in the threshold (37)": {"regime.threshold": "with_tau_a"},
    "link probability 0.5": {"graph.probability": 0.5},
}
"""These share one measurement of the initial gradients and the smoothness."""
LARGE_NETWORK = "30 devices (mild skew only)"
CALIBRATED = "He's initialization, rate 0.02 (mild skew only)"
OTHER_SETUPS: dict[str, Settings] = {
    LARGE_NETWORK: {"data.clients": 30},
    CALIBRATED: ssdfl.CALIBRATED,
}
"""Each of these needs its own measurement."""


def measure() -> pd.DataFrame:
    """Return one row per reading, label skew, seed, period and candidate partition."""
    experiments = Experiments(ssdfl.UNCALIBRATED)
    item = next(item for item in ssdfl.ITEMS if item.name == "figure13")
    setups = [("mild", ""), ("extreme", ""), *(("mild", setup) for setup in OTHER_SETUPS)]
    rows = []
    for (skew, setup), seed in track([*product(setups, SEEDS)], "initial gradients"):
        declared = experiments.cell(item, ("τa = 1", skew, "FMNIST")).config
        config = declared.replace(
            {"seed": seed, "cpus_per_worker": 1, **OTHER_SETUPS.get(setup, {})}
        )
        stats = _client_stats(config)
        readings = {setup: {}} if setup else READINGS
        for reading, period in product(readings, PERIODS):
            changed = config.replace({**readings[reading], "regime.tau_a": period})
            labels = {"reading": reading, "skew": skew, "seed": seed, "tau_a": period}
            rows += [{**labels, **row} for row in _candidates(changed, stats, reading)]
    return pd.DataFrame(rows)


def _client_stats(config: fs.RunConfig) -> ClientStats:
    """Return the measurements from which a run forms its clusters; a run does not store them."""
    with mock.patch.object(formation, "form_groups", wraps=formation.form_groups) as form_groups:
        fs.run(config, workers=0)
    stats: ClientStats = form_groups.call_args.args[1]
    return stats


def _candidates(
    config: fs.RunConfig, stats: ClientStats, reading: str
) -> Iterator[dict[str, float]]:
    candidates = formation.form_groups(config, stats).rows
    scores = [candidate["score"] for candidate in candidates]
    if reading == MEAN_LOSS:
        scores = [_score_with_mean_loss(config, stats, row["clusters"]) for row in candidates]
    for candidate, score in zip(candidates, scores, strict=True):
        yield {"clusters": candidate["S"], "score": score, "feasible": candidate["feasible"]}


def _score_with_mean_loss(
    config: fs.RunConfig, stats: ClientStats, clusters: list[list[int]]
) -> float:
    partitions = Partitions(config.graph.network(config), lazy=False)
    inputs = make_score_inputs(partitions, **formation.bound_constants(config, stats))
    total = 0.0
    for members in clusters:
        cluster = partitions.part(tuple(members))
        mean_loss = float(inputs.loss[members].mean())
        total += stationarity_bound(inputs, partitions, cluster, mean_loss, inputs.tau_a)
    return total / len(clusters)


def summarize(measurements: pd.DataFrame) -> pd.DataFrame:
    """Return, for each reading, the shape of its curves and its best numbers of clusters."""
    rows = []
    for reading, candidates in measurements.groupby("reading", sort=False):
        finite = candidates[np.isfinite(candidates["score"])]
        curves = finite.groupby(["skew", "seed", "tau_a"])["score"]
        falls = curves.apply(lambda scores: scores.is_monotonic_decreasing)
        shape = f"{falls.sum()} of {len(falls)}" if len(falls) else "no finite score"
        row = {"reading": reading, "curves that only fall": shape}
        feasible = finite[finite["feasible"] & (finite["skew"] == "mild")]
        for period in (PERIODS[0], PERIODS[-1]):
            ranked = feasible[feasible["tau_a"] == period].sort_values(["score", "clusters"])
            best = ranked.groupby("seed")["clusters"].first()
            row[f"best S, τa = {period}"] = ", ".join(str(best.get(seed, "none")) for seed in SEEDS)
        rows.append(row)
    return pd.DataFrame(rows)


def draw(measurements: pd.DataFrame) -> Figure:
    """Return figures 13 and 14, with one line per seed and period."""
    figure = Figure(figsize=(9, 6), layout="constrained")
    titles = {PRINTED: "Figure 13: heterogeneous optimizers", PLAIN_SGD: "Figure 14: plain SGD"}
    panels = measurements.groupby(["reading", "skew"])
    handles = {}
    for index, (reading, skew) in enumerate(product(titles, ssdfl.SKEWS), start=1):
        axes = figure.add_subplot(2, 2, index)
        panel = panels.get_group((reading, skew))
        for color, period in zip(COLORS, PERIODS, strict=False):
            for _, curve in panel[panel["tau_a"] == period].groupby("seed"):
                (handles[f"τa = {period}"],) = axes.plot(
                    curve["clusters"], curve["score"], color=color, linewidth=1
                )
        feasible = panel[panel["feasible"]]
        (handles["feasible"],) = axes.plot(feasible["clusters"], feasible["score"], "k.")
        axes.set(xlabel="number of clusters S", ylabel="score (28)", yscale="log")
        axes.set_xticks(panel["clusters"].unique())
        axes.set_title(f"{titles[reading]}, {skew} skew", fontsize="medium")
    figure.legend(handles.values(), handles, loc="outside lower center", ncols=4, frameon=False)
    return figure
