"""Plot sweep results with matplotlib: learning curves, and final metrics against a setting.

`sweep_curve` plots final results against a swept setting, as a scatter plot if there would be too
many lines. `rounds_curve` plots learning curves. Every figure has two panels, which usually show
two different metrics.

The figures start from the summary table that `sweep_summary` returns. It has one row per
configuration, averaged over seeds, and these columns in this order:

    name        the method, or the label of a reference
    reference   whether the row is a reference, a baseline that the sweep declares for comparison
    local.lr    one such column for each swept setting
    runs        the number of completed seeds
    accuracy    one such column for each metric, with its standard deviation in `accuracy_std`
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pandas as pd
from matplotlib.axes import Axes

from fedscale.core.folds import FOLD
from fedscale.report.escaping import plot_text
from fedscale.report.figures.axes import (
    LOSS,
    Panel,
    axis_label,
    is_wide,
    panels,
    score_label,
    set_integer_axis,
    set_x_scale,
    x_positions,
)
from fedscale.report.figures.canvas import PageFigure, canvas, finish
from fedscale.report.figures.learning_curves import learning_curves, shade_attack
from fedscale.report.figures.lines import line_colors
from fedscale.report.figures.series import draw_curves
from fedscale.report.figures.setting_curve import SettingCurve
from fedscale.report.figures.titles import describe
from fedscale.report.notes import lost_runs
from fedscale.report.options import DEFAULTS, ReportOptions
from fedscale.report.page import Page
from fedscale.report.summary.model import SweepSummary
from fedscale.report.summary.ranking import best_first
from fedscale.report.tables import (
    NOTHING_TO_DRAW,
    completed_rounds,
    format_value,
    sort_rows,
    summarize_runs,
    sweep_summary,
    varying_keys,
)
from fedscale.report.values import components, cross_validation, reference_places
from fedscale.report.values.varying import varies_within

MAX_LINES = 24
"""Maximum number of lines in a figure. Larger sweeps use a scatter plot or show only the best."""
_CHOSEN = "_chosen"
"""The name of an extra column with a copy of the metric that the user chose with the argument `y`.

`sweep_summary` takes this column for a custom metric, and therefore averages it over seeds.
"""


def sweep_curve(
    rounds: pd.DataFrame,
    key: str,
    *,
    runs: pd.DataFrame | None = None,
    order: Sequence[Any] = (),
    beside: str = "consensus_error",
    y: str = "",
    options: ReportOptions = DEFAULTS,
) -> PageFigure:
    """Plot the final primary metric (such as accuracy) and a second one against a swept setting.

    Lines show mean ± standard deviation over seeds, faint dots show single runs, and baselines are
    horizontal bands. Along an experimental condition, such as `data.alpha`, a baseline is a point.
    Every value of another varying key gets a separate line; with too many lines, the figure becomes
    a scatter plot. Categorical values are not connected.

    Args:
        rounds: The per-round results, from `fedscale.load(folder)`.
        key: The configuration key on the x axis.
        runs: `fedscale.load(folder, "runs")`, to also count runs that stored no round.
        order: Categorical values from left to right; sorted by default.
        beside: The second panel's metric: "consensus_error", "prompt_spread" or "bytes_sent". If it
            is missing or constant, the fallbacks are consensus error, prompt spread and the local
            score. A `metric` component takes priority.
        y: A column of `rounds` whose last recorded value is plotted in the first panel.
        options: The report's options.

    Raises:
        ValueError: The key is unknown or no run has completed.
    """
    if y:  # Filling forward puts each run's last recorded value into its final round.
        rounds = rounds.assign(**{_CHOSEN: rounds.groupby("run_id")[y].ffill()})
    rounds = rounds.assign(**{LOSS.column: rounds.get(LOSS.recorded)})  # as for `_CHOSEN`
    summary = sweep_summary(rounds, key, runs=runs, order=order, options=options)
    table = components.summary_with_none(summary.rows)
    table = sort_rows(table, _swept_columns(table), components.none_first(key, order))
    summary = replace(summary, rows=table)
    finals = summarize_runs(rounds, options)  # one row per completed run, with its final metrics
    if finals.empty:
        raise ValueError(NOTHING_TO_DRAW)
    records = rounds if runs is None else runs
    folds = _averaged_folds(summary, records)
    swept_keys = varying_keys(records)
    swept_keys = [name for name in swept_keys if name != FOLD or not folds]
    other_keys = _line_keys(table, key, swept_keys)
    num_lines = len(table[["name", *other_keys]].drop_duplicates())
    title = describe(finals)  # It names the methods, the data and the number of clients.
    records = components.with_none(records.drop_duplicates("run_id"))
    if num_lines > MAX_LINES:
        return _scatter(summary, [key, *other_keys], title, y, records, options.page)

    drawn = reference_places.placed(summary, records, key, other_keys)
    curve = SettingCurve(drawn, components.with_none(finals), key, other_keys, folds)
    figure, all_axes = canvas(title, options.page)  # a figure with two panels
    # `panels` chooses two metrics, usually the primary metric and `beside`. For each, it returns a
    # `Panel` with the metric's column names, its axis label and its factor for display.
    shown_panels = _with_chosen_metric(panels(finals, options, beside), y)
    for axes, panel in zip(all_axes, shown_panels, strict=True):
        curve.draw(axes, panel)
        axes.set_ylabel(panel.label)
        axes.set_xlabel(axis_label(key))
        set_x_scale(axes, list(curve.x_by_value.items()))
        if not panel.is_score:  # The metric is a diagnostic or a cost, such as the bytes sent.
            _set_diagnostic_scale(axes, table, panel)
    has_several_seeds = table["runs"].max() > 1
    dots = "each seed's mean over the folds" if folds else "single runs"
    caption = f"mean ± standard deviation; faint dots: {dots}" if has_several_seeds else ""
    if folds and not caption:
        caption = "mean over the folds"
    # `finish` adds a legend for the lines of one panel, headed by the caption and the note.
    note = lost_runs.note(table, [key, *other_keys])
    return finish(figure, _legend_axes(all_axes, y), caption, note)


def epsilon_curve(
    rounds: pd.DataFrame,
    key: str = "merge.epsilon",
    *,
    runs: pd.DataFrame | None = None,
    order: Sequence[Any] = (),
    options: ReportOptions = DEFAULTS,
) -> PageFigure:
    """Plot final results against ε, the entropy regularization of optimal transport aggregation.

    The panels show the primary metric, such as accuracy, and how far apart a client's prompts are.
    The arguments are those of `sweep_curve`.
    """
    return sweep_curve(rounds, key, runs=runs, order=order, beside="prompt_spread", options=options)


def _averaged_folds(
    summary: SweepSummary, records: pd.DataFrame
) -> cross_validation.FoldsByDataset:
    """Return the cross-validations whose folds a summary table averages."""
    if not summary.folds:
        return {}
    return cross_validation.of_runs(records)


def _line_keys(table: pd.DataFrame, x_key: str, varying: Sequence[str]) -> list[str]:
    """Return the varying settings, other than the x axis, whose values get separate lines."""
    others = [name for name in varying if name != x_key]
    return [name for name in others if not _is_implied(table, x_key, name)]


def _is_implied(table: pd.DataFrame, x_key: str, setting: str) -> bool:
    """Return whether the component that the x axis selects determines its own `setting`.

    For example, the x axis `graph.name` may show "ring", which has no `graph.degree`, and
    "regular", which always has the degree 4. The degree then differs between the runs, but it must
    not split a line in two.
    """
    if not x_key.endswith(".name"):
        return False
    prefix = x_key.removesuffix("name")  # such as "graph."
    if not setting.startswith(prefix):
        return False
    return not varies_within(table, [x_key], setting)


def _set_diagnostic_scale(axes: Axes, table: pd.DataFrame, panel: Panel) -> None:
    """Make the y axis logarithmic for a wide range, or else start it at 0 if that hides nothing."""
    if is_wide(panel.factor * table[panel.column]):
        axes.set_yscale("log")
        return
    has_negatives = table[panel.column].min() < 0
    if not has_negatives:
        axes.set_ylim(0, 1.04 * axes.get_ylim()[1])  # Leave a margin above the data.


def _scatter(
    summary: SweepSummary, keys: Sequence[str], title: str, y: str, runs: pd.DataFrame, page: Page
) -> PageFigure:
    """Draw a point per configuration. Only `runs` tell under which conditions a reference ran."""
    figure, all_axes = canvas(title, page, shared=False)  # The panels have different x axes.
    table = summary.rows
    score = summary.task_scores[0]
    if y:
        column = _CHOSEN
        factor = 1.0
        best_word = "highest"  # It is unknown whether a higher `y` is better.
    else:
        column = score.name
        factor = score.factor
        best_word = "best"
    x_keys = [*keys, *keys][:2]  # A single setting is drawn in both panels.
    for axes, key in zip(all_axes, x_keys, strict=True):
        drawn = reference_places.placed(summary, runs, key)
        with_results = drawn[drawn["runs"] > 0]
        x_by_value = x_positions(with_results[key].dropna())
        groups = with_results.groupby(["reference", "name"])
        colors = iter(line_colors([name for (_, name), _ in groups]))
        for (reference, name), rows in groups:
            is_own = (table["reference"] == reference) & (table["name"] == name)
            count = (is_own & (table["runs"] > 0)).sum()
            label = f"{format_value(name)} ({count} configurations)"
            if rows[key].isna().all():  # A level stands for all values of the setting.
                best_row = best_first(replace(summary, rows=rows))[0]
                best = factor * (rows[column].max() if y else rows[column][best_row])
                axes.axhline(best, color=next(colors), linestyle="--", label=f"{best_word} {label}")
                continue
            points = rows[rows[key].notna()]
            axes.errorbar(
                points[key].map(x_by_value),
                factor * points[column],
                yerr=factor * points[f"{column}_std"].fillna(0.0),
                linestyle="",
                marker="o",
                markersize=4,
                alpha=0.6,
                color=next(colors),
                label=label,
            )
        axes.set_xlabel(axis_label(key))
        axes.set_ylabel(plot_text(y) or score_label(score, f"on the {summary.split} set"))
        set_x_scale(axes, list(x_by_value.items()))
    caption = "one point per configuration: mean ± standard deviation over seeds"
    return finish(figure, all_axes[0], caption, lost_runs.note(table, keys))


def rounds_curve(
    rounds: pd.DataFrame,
    key: str | Sequence[str] = (),
    *,
    runs: pd.DataFrame | None = None,
    y: str = "",
    options: ReportOptions = DEFAULTS,
) -> PageFigure:
    """Plot learning curves of the primary metric and one other, with a line per configuration.

    Lines show mean ± standard deviation over completed seeds, and baselines are dashed. For large
    sweeps, only the best configurations are drawn.

    Args:
        rounds: The per-round results, from `fedscale.load(folder)`.
        key: The swept setting or settings; by default, all that vary.
        runs: `fedscale.load(folder, "runs")`, to also count runs that stored no round.
        y: A column of `rounds` to plot in the first panel, for every round that recorded it.
        options: The report's options.

    Raises:
        ValueError: A key is unknown or no run has completed.
    """
    requested = cross_validation.without_fold([key] if isinstance(key, str) else key, rounds)
    summary = sweep_summary(rounds, requested, runs=runs, options=options)
    table = components.summary_with_none(summary.rows)
    keys = _swept_columns(table)
    evaluated = completed_rounds(rounds)
    folds = _averaged_folds(summary, rounds if runs is None else runs)
    captions = ["averaged over the folds"] if folds else []
    note = lost_runs.note(table, keys)
    num_swept = int((~table["reference"]).sum())
    if num_swept > MAX_LINES:
        table = _best_and_references(replace(summary, rows=table))
        num_best = int((~table["reference"]).sum())
        captions.append(f"the best {num_best} of {num_swept:,} configurations")
    if table["runs"].max() > 1:
        captions.append("mean and standard deviation over seeds")

    figure, all_axes = canvas(describe(evaluated), options.page)
    shown_panels = _with_chosen_metric(panels(evaluated, options), y)
    for axes, panel in zip(all_axes, shown_panels, strict=True):
        plotted_rounds = _rounds_with_metric(rounds, y) if panel.column == _CHOSEN else evaluated
        plotted_rounds = components.with_none(plotted_rounds, keys)
        curves = learning_curves(plotted_rounds, table, keys, panel, folds)
        is_logarithmic = panel.column == "consensus_error" and is_wide(evaluated[panel.recorded])
        draw_curves(axes, curves, is_score=panel.is_score, is_logarithmic=is_logarithmic)
        shade_attack(axes, evaluated)
        set_integer_axis(axes, "communication round")
        axes.set_ylabel(panel.label)
    return finish(figure, _legend_axes(all_axes, y), "; ".join(captions), note)


def _swept_columns(table: pd.DataFrame) -> list[str]:
    """Return a summary table's swept settings, its columns between "reference" and "runs"."""
    columns = list(table.columns)
    return columns[columns.index("reference") + 1 : columns.index("runs")]


def _best_and_references(summary: SweepSummary) -> pd.DataFrame:
    """Return the best swept rows of a summary table, followed by all its references."""
    table = summary.rows
    is_reference = table["reference"]
    best = best_first(replace(summary, rows=table[~is_reference]))[: MAX_LINES // 2]
    return table.loc[[*best, *table.index[is_reference]]]


def _rounds_with_metric(rounds: pd.DataFrame, y: str) -> pd.DataFrame:
    """Return the rounds of completed runs that recorded `y`, with its values in `_CHOSEN`.

    These may include rounds without an evaluation.
    """
    rows = rounds.assign(**{_CHOSEN: rounds[y]})
    return rows[rows["status"].eq("completed") & rows[y].notna()]


def _with_chosen_metric(default: list[Panel], y: str) -> list[Panel]:
    """Return the default panels, or a panel for the column `y` followed by the primary metric's."""
    if not y:
        return default
    chosen = Panel(column=_CHOSEN, recorded=_CHOSEN, factor=1.0, label=plot_text(y))
    return [chosen, default[0]]


def _legend_axes(all_axes: Sequence[Axes], y: str) -> Axes:
    """Return the panel whose lines the legend lists, which is that of the primary metric.

    It is the second panel if the first one shows `y`, which some methods may not have recorded.
    """
    return all_axes[1] if y else all_axes[0]
