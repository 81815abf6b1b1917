"""Plot the score difference between two methods, paired by seed, against a swept setting.

The lead is one method's score minus the other's. `leads` computes it from the sweep's summary
table, `lead_curve` plots it, and `lead_report` writes a report with that plot as its main figure.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import pandas as pd

from fedscale.report.build import report
from fedscale.report.escaping import plot_text
from fedscale.report.figures import legends
from fedscale.report.figures.axes import axis_label, set_x_scale, split_label
from fedscale.report.figures.canvas import COLORS, PageFigure, canvas, finish
from fedscale.report.figures.lines import line_colors
from fedscale.report.figures.titles import describe
from fedscale.report.options import DEFAULTS, ReportOptions
from fedscale.report.tables import format_value, sweep_summary
from fedscale.report.values import scores, sequential
from fedscale.store.parquet import store


def leads(table: pd.DataFrame, key: str, method: str) -> pd.DataFrame:
    """Return the difference in primary metric between two methods at each swept value.

    Args:
        table: The rows of the `sweep_summary` of exactly two methods.
        key: The name of the swept setting.
        method: The method whose advantage counts as positive.

    Returns:
        One row per swept value, with the mean difference `lead` and the `half_width` of its 95 %
        confidence interval. Accuracies are fractions, not percentages.
    """
    # The table has one row per method ("name") and swept value. At each value, one method is the
    # baseline, normally the better one. Its `difference` is NaN, so its row is dropped below. The
    # other row has its own score minus the baseline's. For example, if `method` scores 0.8 and its
    # rival 0.7, the rival's row has −0.1, and flipping the sign gives the lead of 0.1.
    is_method = table["name"] == method
    sign = is_method.map({True: 1.0, False: -1.0})
    paired = pd.DataFrame(
        {key: table[key], "lead": sign * table["difference"], "half_width": table["difference_ci"]}
    )
    return paired.dropna(subset="lead").sort_values(key).reset_index(drop=True)


def lead_curve(
    rounds: pd.DataFrame,
    key: str,
    *,
    method: str,
    runs: pd.DataFrame | None = None,
    order: Sequence[Any] = (),
    until: float | None = None,
    options: ReportOptions = DEFAULTS,
) -> PageFigure:
    """Plot the paired difference between two methods, and both scores, against a setting.

    Args:
        rounds: The per-round results, from `fedscale.load(folder)`.
        key: The numeric configuration key on the x axis.
        method: The method whose advantage counts as positive.
        runs: The table `runs`, to also count runs that ended before storing a round.
        order: The values of `key` in the order of the summary table; sorted by default.
        until: The sweep's `--until` precision in points, if it added seeds adaptively.
        options: The report's options.

    Raises:
        ValueError: There are not exactly two methods, or they share no seed.
    """
    table = sweep_summary(rounds, key, runs=runs, order=order, until=until, options=options).rows
    method_names = [method, *sorted({*table["name"]} - {method})]
    if len(method_names) != 2 or method not in {*table["name"]}:
        raise ValueError(
            f"this figure compares {method} with exactly one other method, but the results contain "
            f"{', '.join(table['name'].unique())}; pass the results of just those two methods"
        )
    lead_table = leads(table, key, method)
    if lead_table.empty:
        raise ValueError(
            "the two methods share no seed, so their scores cannot be paired; run both with the "
            "same --seeds"
        )
    # `score.name` is the primary metric's column, and `score.factor` is 100 for percentages.
    score = scores.primary_metrics(rounds)[0]
    title = describe(rounds)
    figure, (left, right) = canvas(title, options.page)

    # The left panel shows the lead.
    left.axhline(0, color="#555555", linewidth=1)
    left.errorbar(
        lead_table[key],
        score.factor * lead_table["lead"],
        yerr=score.factor * lead_table["half_width"].fillna(0.0),
        marker="o",
        capsize=4,
        color=COLORS[0],
    )
    unit = " (points)" if score.percent else ""
    left.set_ylabel(plot_text(" − ".join(map(format_value, method_names))) + unit)

    # The right panel shows each method's score where it has completed runs.
    for name, color in zip(method_names, line_colors(method_names), strict=True):
        method_rows = table[(table["name"] == name) & (table["runs"] > 0)].sort_values(key)
        right.errorbar(
            method_rows[key],
            score.factor * method_rows[score.name],
            yerr=score.factor * method_rows[f"{score.name}_std"].fillna(0.0),
            marker="o",
            capsize=3,
            color=legends.color([name], color),
            label=format_value(name),
        )
    right.set_ylabel(split_label(score, rounds))

    for axes in (left, right):
        axes.set_xlabel(axis_label(key))
        if lead_table[key].min() > 0:
            axes.set_xscale("log")
        # `set_x_scale` places ticks at the swept values. It keeps a logarithmic scale, and may
        # choose a symmetric logarithmic one for values that start at 0.
        values_and_coordinates = [(value, float(value)) for value in sorted(lead_table[key])]
        set_x_scale(axes, values_and_coordinates)
    heading = "left: paired by seed, simultaneous 95 % intervals; right: mean ± standard deviation"
    return finish(figure, right, heading, note="")  # This adds the right panel's legend.


def lead_report(
    results: str, sweep: str, key: str, method: str, *, options: ReportOptions = DEFAULTS
) -> list[str]:
    """Write a two-method sweep's summary table and plots, and return the file paths.

    The main figure shows the advantage of `method` over the other against the setting `key`.
    """
    # A sweep that added seeds adaptively (`--until`) needs wider intervals; otherwise this is None.
    until = sequential.load_precision(store.join(results, sweep))
    return report(
        results, sweep, key, partial(lead_curve, method=method, until=until), options=options
    )
