"""Measure the quantities that the papers bound, beside their bounds."""

from __future__ import annotations

import pandas as pd
from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator

import fedscale as fs
from fedscale.report.figures.canvas import COLORS

SHARED = {
    "data.name": "fmnist",
    "data.clients": 10,
    "data.test_size": 10,
    "data.eval_clients": 1,
    "eval_every": 1000,
    "diagnostics": True,
    "precision": "float32",
    "cpus_per_worker": 1,
}
SETTINGS = {
    # The bound (28) assumes one gradient per training instance.
    "ssdfl": {"local.steps": 1, "regime.clustering": "paper", "regime.tau_r": 3, "rounds": 8},
    "dfrost": {
        "backbone.name": "hf:google/vit-base-patch32-224-in21k",
        "backbone.image_size": 96,
        "prompts.start": "noise",
        "prompts.head_init": "uniform",
        "data.train_size": 1000,
        "local.steps": 1,
        "local.batch_size": 4,
        "rounds": 6,
    },
}
"""The changes to each method's paper scale."""
COLUMNS = {
    "ssdfl": {
        "squared gradients (28)": ("stationarity", "stationarity_bound"),
        "gap within clusters (31)": ("cluster_gap", "cluster_gap_bound"),
        "gap of all devices (32)": ("gap", "gap_bound"),
    },
    "dfrost": {"smallest solver step (theorem 1)": ("merge_delta", "merge_bound")},
}


def measure(method: str) -> pd.DataFrame:
    """Return one row per quantity and round in which its bound applies."""
    config = fs.preset(method, "paper", {**SHARED, **SETTINGS[method]})
    rounds = fs.run(config, workers=0).rounds
    parts = []
    for quantity, (measured, bound) in COLUMNS[method].items():
        columns = {"round": rounds["round"], "measured": rounds[measured], "bound": rounds[bound]}
        parts.append(pd.DataFrame({"quantity": quantity, **columns}).dropna())
    return pd.concat(parts)


def summarize(measurements: pd.DataFrame) -> pd.DataFrame:
    """Return how often each bound holds, and how tight it is."""
    rows = []
    for quantity, rounds in measurements.groupby("quantity", sort=False):
        shares = rounds["measured"] / rounds["bound"]
        rows.append(
            {
                "quantity": quantity,
                "rounds in which the bound holds": f"{(shares <= 1).sum()} of {len(shares)}",
                "measured value / bound": f"{shares.min():.2g} to {shares.max():.2g}",
            }
        )
    return pd.DataFrame(rows)


def draw(measurements: pd.DataFrame) -> Figure:
    """Return one panel per quantity, with the bound and the measured value in each round."""
    groups = measurements.groupby("quantity", sort=False)
    figure = Figure(figsize=(2 + 2.8 * len(groups), 3.2), layout="constrained")
    for index, (quantity, rounds) in enumerate(groups, start=1):
        axes = figure.add_subplot(1, len(groups), index)
        axes.plot(rounds["round"], rounds["bound"], "v", color=COLORS[1], label="bound")
        axes.plot(rounds["round"], rounds["measured"], ".", color=COLORS[0], label="measured")
        axes.set(title=quantity, xlabel="round")
        if (rounds["measured"] > 0).all():
            axes.set_yscale("log")
        axes.xaxis.set_major_locator(MaxNLocator(nbins=6, integer=True))
    figure.legend(handles=[*axes.lines], loc="outside lower center", ncols=2, frameon=False)
    return figure
