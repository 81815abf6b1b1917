"""How far one method is ahead of another over a swept key: paired differences with intervals."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import pandas as pd
from matplotlib.figure import Figure

from fedscale.records import store
from fedscale.report import scores, sequential
from fedscale.report.axes import axis_label, scale, score_label
from fedscale.report.canvas import COLORS, canvas, finish
from fedscale.report.report import report
from fedscale.report.tables import sweep_table
from fedscale.report.titles import describe


def leads(table: pd.DataFrame, key: str, method: str) -> pd.DataFrame:
    """Return how far a method is ahead of the other one at each value of a key.

    Args:
        table: `sweep_table` of two methods; the better one is what the other is set beside.
        key: the swept key.
        method: one of both.

    Returns:
        Columns: the key, lead and half_width (of its interval), in the score's own unit; sorted.
    """
    own = table["name"] == method
    sign = own.map({True: 1.0, False: -1.0})
    found = pd.DataFrame(
        {key: table[key], "lead": sign * table["difference"], "half_width": table["difference_ci"]}
    )
    return found.dropna(subset="lead").sort_values(key).reset_index(drop=True)


def lead_curve(
    rounds: pd.DataFrame,
    key: str,
    *,
    method: str,
    runs: pd.DataFrame | None = None,
    order: Sequence[Any] = (),
    until: float | None = None,
) -> Figure:
    """Draw how far a method is ahead of another against a swept key, and both scores.

    Args:
        rounds, runs, order, until: as of `sweep_table`.
        key: the configuration key on the horizontal axis, numbers.
        method: whose lead it is.

    Raises:
        ValueError: there are not two methods, or no seed that both have.
    """
    table = sweep_table(rounds, key, runs=runs, order=order, until=until)
    names = [method, *sorted({*table["name"]} - {method})]
    if len(names) != 2 or method not in {*table["name"]}:
        raise ValueError(f"{', '.join(names)}: a lead is that of {method} over one other method")
    found = leads(table, key, method)
    if found.empty:
        raise ValueError("no seed that both methods have: nothing to draw")
    score = scores.of(rounds)[0]
    figure, (left, right) = canvas(describe(rounds))
    left.axhline(0, color="#555555", linewidth=1)
    left.errorbar(
        found[key],
        score.factor * found["lead"],
        yerr=score.factor * found["half_width"].fillna(0.0),
        marker="o",
        capsize=4,
        color=COLORS[0],
    )
    left.set_ylabel(f"{names[0]} less {names[1]}" + " (points)" * score.percent)
    for name, color in zip(names, COLORS, strict=False):
        part = table[(table["name"] == name) & (table["runs"] > 0)].sort_values(key)
        spread = score.factor * part[f"{score.name}_std"].fillna(0.0)
        right.errorbar(
            part[key],
            score.factor * part[score.name],
            yerr=spread,
            marker="o",
            capsize=3,
            color=color,
            label=name,
        )
    right.set_ylabel(score_label(score))
    for axes in (left, right):
        axes.set_xlabel(axis_label(key))
        if found[key].min() > 0:
            axes.set_xscale("log")
        scale(axes, [(value, float(value)) for value in sorted(found[key])])
    legend = "left: same seeds, with 95 % intervals; right: mean ± standard deviation"
    return finish(figure, right, legend, "")


def lead_report(results: str, sweep: str, key: str, method: str) -> list[str]:
    """Report a sweep of two methods with the figure of `lead_curve`, as `report` does any."""
    until = sequential.remembered(store.join(results, sweep))
    return report(results, sweep, key, partial(lead_curve, method=method, until=until))
