"""Plot how the scores of runs with `data.local_test` spread over their clients."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import pandas as pd

from fedscale.report.figures.axes import split_label
from fedscale.report.figures.canvas import PageFigure, canvas, finish, mean_band
from fedscale.report.figures.lines import COLORS_AND_STYLES, lines
from fedscale.report.figures.titles import describe
from fedscale.report.notes import lost_runs
from fedscale.report.options import DEFAULTS, ReportOptions
from fedscale.report.summary.personalization import BASELINE, client_scores, with_local_test
from fedscale.report.tables import (
    completed_rounds,
    run_names,
    sweep_summary,
)
from fedscale.report.values import scores
from fedscale.report.values.finals import is_after_best
from fedscale.store.io import files


def client_figure(
    folder: files.Place,
    rounds: pd.DataFrame,
    keys: Sequence[str],
    runs: pd.DataFrame | None = None,
    options: ReportOptions = DEFAULTS,
) -> PageFigure:
    """Plot the distributions of the clients' scores and of their gains over local-only training.

    Without `local_only` runs, the second panel shows the worst tenth of the clients by round.
    """
    evaluated = completed_rounds(with_local_test(rounds))  # This drops rounds without evaluation.
    # `metric` describes the runs' primary metric, such as accuracy. If the sweep mixes tasks, only
    # the runs that have the first task's metric are plotted.
    metric = scores.primary_metrics(evaluated)[0]
    mean_column = metric.mean  # This is a column name, such as "accuracy_mean".
    clients = client_scores(folder, evaluated, keys)
    plotted = evaluated[evaluated[mean_column].notna()]
    has_gains = clients["gain"].notna().any()
    title = describe(plotted)
    figure, (left, right) = canvas(
        title, options.page, shared=False
    )  # The panels have separate x axes.

    for name, style, line_rounds in _styled_lines(plotted, keys):
        line_clients = clients[clients["run_id"].isin(line_rounds["run_id"])]
        # `metric.factor` converts a value for display, and is 100 for a percentage.
        left.ecdf(metric.factor * line_clients["score"], label=name, **style)
        if has_gains:
            gains = line_clients["gain"].dropna()
            if len(gains):  # The runs of `local_only` itself have no gains.
                right.ecdf(metric.factor * gains, complementary=True, **style)
        else:
            worst = line_rounds.groupby("round")[f"{metric.name}_worst_tenth"]
            # `mean_band` plots each round's mean over the runs, and their standard deviation.
            mean_band(right, worst, metric.factor, marker=".", **style)

    left.set(xlabel=split_label(metric, plotted))  # For example, "accuracy on the test set (%)"
    left.set(ylabel="fraction of clients at or below")
    if has_gains:
        right.axvline(0, color="#555555", linewidth=0.8)
        unit = " (points)" if metric.percent else ""
        right.set(xlabel=f"gain in {metric.title} over {BASELINE}{unit}")
        right.set(ylabel="fraction of clients above")
    else:
        right.set(xlabel="round", ylabel=f"{metric.label} of the worst tenth of clients")
    # With early stopping, a run's result is its best round, which later rounds may follow.
    reported = "best" if is_after_best(plotted).any() else "final"
    summary = sweep_summary(rounds, runs=runs, options=options)
    note = lost_runs.note(summary.rows, summary.swept_keys)
    # `finish` adds a legend with this title for the lines of the left panel.
    return finish(
        figure, left, title=f"clients of all seeds, after the {reported} round", note=note
    )


def _styled_lines(
    rounds: pd.DataFrame, keys: Sequence[str]
) -> Iterator[tuple[str, dict[str, Any], pd.DataFrame]]:
    """Yield each configuration's name in the legend, its line style, and its rows of `rounds`."""
    named = rounds.assign(method=run_names(rounds))  # A labelled baseline is named by its label.
    # If the sweep has named cases, the legend shows those names instead of the methods.
    line_key = "case" if "case" in keys else "method"
    # `lines` groups the rows by configuration, and gives each group a colour and a legend name.
    for index, (color, name, line_rounds) in enumerate(lines(named, line_key)):
        # Each time that the colours are used up, the next dash pattern is taken.
        _, dashes = COLORS_AND_STYLES[index % len(COLORS_AND_STYLES)]
        yield name, {"color": color, "linestyle": dashes}, line_rounds
