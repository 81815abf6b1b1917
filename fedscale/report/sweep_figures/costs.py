"""Plot the communication volume of one-shot methods, and the error of gossiped classifiers.

These figures belong to the shipped sweeps on one-shot learning. Each has two
panels, and is drawn from `rounds`, the table from `fedscale.load` with one row per run and round.
The table's dotted columns, such as `local.lr`, hold the run's settings.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import pandas as pd
from matplotlib.axes import Axes

from fedscale.report.figures.axes import set_integer_axis, split_label
from fedscale.report.figures.canvas import PageFigure, add_legend, canvas, finish
from fedscale.report.figures.curves import sweep_curve
from fedscale.report.figures.lines import lines
from fedscale.report.figures.titles import describe
from fedscale.report.options import DEFAULTS, ReportOptions
from fedscale.report.tables import final_rounds
from fedscale.report.values import scores

_CONVERGED = 1e-6
"""A smaller error or eigenvalue is float32 rounding noise."""


def _recorded(rounds: pd.DataFrame, column: str, needed: str) -> pd.DataFrame:
    """Return the rounds with a value in `column`.

    If there are none, raise a ValueError in which `needed` describes the missing kind of run.
    """
    found = rounds[rounds[column].notna()]
    if found.empty:
        raise ValueError(
            f"no run recorded {column}, so there is nothing to draw; this figure needs {needed}"
        )
    return found


def decay_rate(error: pd.Series) -> float:
    """Estimate the factor by which an error shrinks per round; 0.9 means 10 % less each round.

    `error` is a series indexed by round, and the fit uses its later half. Values below 1e-6 are
    ignored as float32 rounding noise. With fewer than two points, the result is NaN.
    """
    late = error[error.index > (error.index.min() + error.index.max()) / 2]
    late = late[late > _CONVERGED]
    if len(late) < 2:
        return float("nan")
    log_slope = np.polyfit(late.index, np.log(late), deg=1)[0]
    return float(np.exp(log_slope))


def head_error_curve(
    rounds: pd.DataFrame,
    key: str = "graph.name",
    *,
    options: ReportOptions = DEFAULTS,
    **_: object,
) -> PageFigure:
    """Plot how quickly classifier heads computed by gossip approach the exact, central solution.

    The panels show the heads' relative error and the primary metric against the round. Dashed lines
    show the decay predicted by ρ, the mixing matrix's second largest absolute eigenvalue. The
    legend compares ρ with the measured decay per round.

    Args:
        rounds: The per-round results, from `fedscale.load(folder)`.
        key: the setting whose values get a line each.
        options: The report's options.
    """
    # A reference is a run that the sweep declares as a baseline. Only references have a `label`.
    completed = rounds[(rounds["status"] == "completed") & (rounds["label"] == "")]
    needed = "a completed run whose clients compute their classifier heads by gossip"
    gossiped = _recorded(completed, "head_error", needed)
    figure, panels = canvas(describe(gossiped), options.page)
    score = scores.primary_metrics(gossiped)[0]
    for color, name, line_rounds in lines(gossiped, key):
        means = score.factor * line_rounds.groupby("round")[score.mean].mean()
        _draw_head_error(panels[0], line_rounds, color, name)
        panels[1].plot(means.index, means, color=color, marker="o", markersize=3)
    # The references appear as horizontal lines at their final scores, with a legend of their own
    # inside the second panel.
    for label, reference_finals in final_rounds(rounds[rounds["label"] != ""]).groupby("label"):
        mean = score.factor * reference_finals[score.mean].mean()
        panels[1].axhline(mean, color="#555555", linestyle="--", label=str(label))
        add_legend(parent=panels[1], axes=panels[1], frameon=False)
    panels[0].set_yscale("log")
    panels[0].set_ylabel("relative error of clients' heads (dashed: ρ per round)")
    panels[1].set_ylabel(split_label(score, rounds))
    for axes in panels:
        set_integer_axis(axes, "communication round")
    return finish(figure, panels[0], title="", note="")


def _draw_head_error(axes: Axes, rounds: pd.DataFrame, color: str, name: str) -> None:
    """Draw one configuration's measured error and, dashed, the decay that its ρ predicts."""
    error = rounds.groupby("round")["head_error"].mean()
    # ρ is taken from the first round in which each run recorded it, and averaged over the runs.
    rho = rounds.groupby("run_id", observed=True)["rho"].first().mean()
    shown = error[error > 1e-12]  # A logarithmic axis cannot show an exact solution.
    decays = rho > _CONVERGED  # Otherwise, a single exchange gives the exact average.
    label = f"{name}: {decay_rate(error):.3f}/round, ρ {rho:.3f}" if decays else name
    axes.plot(shown.index, shown, color=color, marker="o", markersize=3, label=label)
    if len(shown) and decays:
        # The prediction starts at the first measured error, and shrinks by the factor ρ per round.
        predicted = shown.iloc[0] * rho ** (shown.index - shown.index[0])
        axes.plot(shown.index, predicted, color=color, linestyle="--", linewidth=0.8)


def one_shot_curve(rounds: pd.DataFrame, key: str, **arguments: Any) -> PageFigure:
    """Plot the final score and the bytes sent against a swept setting; see `sweep_curve`."""
    return sweep_curve(rounds, key, beside="bytes_sent", **arguments)
