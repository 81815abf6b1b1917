"""The report of language model sweeps: final perplexity against communication.

`canvas` creates a figure with two panels, titled by `describe`, and `finish` adds the legend.
"""

from __future__ import annotations

from itertools import cycle

import pandas as pd

from fedscale.report.figures.canvas import PageFigure, canvas, finish
from fedscale.report.figures.lines import lines
from fedscale.report.figures.titles import describe
from fedscale.report.options import DEFAULTS, ReportOptions
from fedscale.report.progress import progress
from fedscale.report.tables import NOTHING_TO_DRAW, run_names
from fedscale.report.values import finals, scores


def perplexity_by_bytes(
    rounds: pd.DataFrame, key: str = "method", *, options: ReportOptions = DEFAULTS, **_: object
) -> PageFigure:
    """Plot each completed run's final perplexity and token accuracy against the bytes it sent."""
    # `progress` adds `score` (the token accuracy) and `sent` (megabytes so far) to each evaluation.
    # A run's result is its last one, or its best one under early stopping.
    final = finals.until_best(progress(rounds)).groupby("run_id", observed=True).tail(1)
    if final.empty:
        raise ValueError(NOTHING_TO_DRAW)
    figure, panels = canvas(describe(final), options.page, shared=False)
    perplexity_axes, accuracy_axes = panels

    groups = lines(final.assign(method=run_names(final)), "method")
    for (color, name, runs), marker in zip(groups, cycle("osD^v"), strict=False):
        perplexity_axes.plot(runs["sent"], runs["perplexity"], marker, color=color, label=name)
        accuracy_axes.plot(runs["sent"], 100 * runs["score"], marker, color=color, label=name)

    split = scores.split_name(final)  # such as "test" or "validation"
    for axes, metric in zip(panels, ("perplexity", "token accuracy (%)"), strict=True):
        axes.set_xscale("symlog", linthresh=0.1)  # A method may send nothing.
        # The margins keep the markers at 0 and at the maximum inside the panel.
        axes.set_xlim(-0.03, 3 * max(1, final["sent"].max()))
        axes.set(xlabel="MB sent by all clients", ylabel=f"{split} {metric}")
    return finish(figure, perplexity_axes, title="one point per seed", note="")
