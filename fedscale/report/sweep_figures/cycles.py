"""Figures and tables of convergence over SSD-FL's cycles of intra- and inter-cluster rounds.

SSD-FL is a decentralized method that clusters its clients. One cycle consists of several rounds
within the clusters and then between them, and the column `cycle` gives its number. `rounds` is the
table from `fedscale.load`, with one row per run and round. Its dotted columns, such as `local.lr`,
hold the run's settings.

`cycles_report` is the entry point. It saves the learning curves from `cycles_curve`, and the table
from `threshold_table` of the cycles that each method needs to reach a given score.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

import pandas as pd

from fedscale.report.build import report, save_figure, show
from fedscale.report.figures.axes import set_integer_axis, split_label
from fedscale.report.figures.canvas import PageFigure, canvas, finish, mean_band
from fedscale.report.figures.lines import lines
from fedscale.report.figures.titles import describe
from fedscale.report.options import DEFAULTS, ReportOptions
from fedscale.report.sweep_figures import equal_cost
from fedscale.report.sweep_figures.networks import topology_figure
from fedscale.report.table.cells import reached_note
from fedscale.report.table.model import Cell, TextTable
from fedscale.report.tables import (
    completed_rounds,
    finished_rounds,
    format_cell,
    format_value,
    group_by_settings,
    method_title,
    select_rows,
)
from fedscale.report.values import scores
from fedscale.report.values.objective import of_average_model
from fedscale.report.values.view import SweepView
from fedscale.store.io import files
from fedscale.tasks.measures import Measure

THRESHOLD_FRACTIONS = (0.8, 0.95)
"""Score thresholds, as fractions of the best method's final score."""
_PERIODS = ("regime.tau_a", "regime.tau_r")


def _score(rounds: pd.DataFrame, options: ReportOptions) -> tuple[pd.Series, Measure]:
    """Return each row's score, and the `Measure` that describes the metric of these scores.

    The score is normally the task's primary metric, such as accuracy, averaged over the clients'
    models. A sweep can instead rank its runs by evaluating the average of these models.
    """
    objective = of_average_model(rounds, options)  # None unless the sweep does so
    if objective:
        return rounds[objective.column].astype(float), objective.measure
    return scores.round_scores(rounds), scores.primary_metrics(rounds)[0]


def cycles_to(
    rounds: pd.DataFrame, threshold: float, options: ReportOptions = DEFAULTS
) -> pd.Series:
    """Return the first SSD-FL training cycle in which each run's metric reaches a threshold.

    The result is NaN for runs that never reach it or did not complete.

    Args:
        rounds: The per-round results, from `fedscale.load(folder)`.
        threshold: The score to reach, such as 0.8 for 80 % accuracy.
        options: The report's options.
    """
    values, _ = _score(rounds, options)
    reached = (rounds["status"] == "completed") & (values >= threshold)
    first = rounds[["run_id", "cycle"]][reached].groupby("run_id", observed=True)["cycle"].min()
    return first.reindex(rounds["run_id"].unique())


def _best_final_score(rounds: pd.DataFrame, options: ReportOptions) -> float | None:
    """Return the best method's mean score in the last cycle; None if no completed run has one."""
    row_scores, _ = _score(rounds, options)
    done = rounds.assign(score=row_scores).dropna(subset="score")
    done = done[done["status"] == "completed"]
    if done.empty:
        return None
    last_cycle = done.groupby("run_id", observed=True)["cycle"].transform("max")
    final = done[done["cycle"] == last_cycle]
    best: float = final.groupby("method")["score"].mean().max()
    return best


def threshold_table(
    rounds: pd.DataFrame, keys: Sequence[str], options: ReportOptions = DEFAULTS
) -> pd.DataFrame:
    """Compare methods by the SSD-FL training cycles they need to reach metric thresholds.

    Args:
        rounds: Rounds of finished runs, from `tables.finished_rounds`.
        keys: The names of the settings that distinguish configurations.
        options: The report's options.

    Returns:
        One row per configuration, `threshold` and `method`. `cycles` and `std` cover the `reached`
        seeds that reach the threshold, out of `runs`.
    """
    rows = []
    for setting_values, setting_rounds in group_by_settings(rounds, keys):
        best_score = _best_final_score(setting_rounds, options)
        if best_score is None:
            continue
        by_method = list(setting_rounds.groupby("method"))
        for fraction in THRESHOLD_FRACTIONS:
            threshold = round(scores.target_below(float(best_score), fraction), 2)
            for method, method_rounds in by_method:
                cycles = cycles_to(method_rounds, threshold, options)
                rows.append(
                    {
                        **dict(zip(keys, setting_values, strict=True)),
                        "threshold": threshold,
                        "method": method,
                        "cycles": cycles.mean(),
                        "std": cycles.std(ddof=1),
                        "reached": int(cycles.notna().sum()),
                        "runs": len(cycles),
                    }
                )
    return pd.DataFrame(rows)


def cases(rounds: pd.DataFrame) -> list[str]:
    """Return the names of the sweep's scenarios (the `case` column) that have completed runs.

    The scenario named "extreme" is listed first because figures show it by default.
    """
    names = rounds.loc[rounds["status"] == "completed", "case"].unique()
    # "extreme" is the scenario with the most non-IID data. Its sort key, False, comes first.
    return sorted(map(str, names), key=lambda case: case != "extreme")


def cycles_curve(
    rounds: pd.DataFrame,
    key: str,
    *,
    case: str | None = None,
    options: ReportOptions = DEFAULTS,
    **_: object,
) -> PageFigure:
    """Plot each method's primary metric against the SSD-FL training cycle.

    The two panels show the first and the last value of the swept setting `key`.

    Args:
        rounds: The per-round results, from `fedscale.load(folder)`.
        key: The name of the swept setting.
        case: The scenario to plot; by default "extreme" if present, otherwise the first.
        options: The report's options.
    """
    done = completed_rounds(rounds)
    if case is None:
        case = cases(done)[0]
    shown_rounds = done[done["case"] == case]
    key_values = list(dict.fromkeys(shown_rounds[key].dropna()))
    if not isinstance(key_values[0], str):  # Names keep the sweep's order.
        key_values.sort()
    panel_values = (key_values[0], key_values[-1])
    shown_rounds = select_rows(shown_rounds, {key: panel_values})
    row_scores, measure = _score(shown_rounds, options)
    shown_rounds = shown_rounds.assign(measured=row_scores)
    # The title has the shared settings and the case.
    title = " · ".join(filter(None, (describe(shown_rounds), case)))
    figure, panels = canvas(title, options.page)
    for axes, value in zip(panels, panel_values, strict=True):
        # `lines` gives each method a colour, a legend entry and its rows. `apart=key` keeps the
        # rows of all values of `key` together, so that a method has the same colour in both panels.
        for color, name, rows in lines(shown_rounds, "method", apart=key):
            grouped = select_rows(rows, {key: value}).groupby("cycle")["measured"]
            # `measure.factor` converts scores for display, and is 100 for percentages.
            mean_band(axes, grouped, measure.factor, color=color, label=name)
        axes.set_title(f"{key} = {format_value(value)}", parse_math=False, fontsize="medium")
        set_integer_axis(axes, "cycle")
        axes.set_ylabel(split_label(measure, rounds))
    # `finish` adds the legend.
    return finish(figure, panels[0], "mean and standard deviation over seeds", note="")


def cycles_report(
    results: str, sweep: str, key: str, *, options: ReportOptions = DEFAULTS
) -> list[str]:
    """Write the report of an SSD-FL sweep over the setting `key`, and return the file paths.

    Besides the summary, it shows the clusters and the training cycles needed to reach given scores.
    """
    # `report` saves the summary table, with `cycles_curve` as the main figure. That figure replaces
    # the usual learning curves over rounds.
    paths = report(results, sweep, key, cycles_curve, over_rounds=False, options=options)
    view = SweepView.load(files.join(results, sweep), options)
    options = view.options
    rounds = view.rounds
    if not (rounds["status"] == "completed").any():
        return paths

    keys = [key, *(name for name in view.swept_keys if name != key)]
    table = threshold_table(finished_rounds(rounds, view.runs), keys, options)
    _, measure = _score(rounds, options)
    rendered = _render(table, keys, measure, scores.split_name(rounds))
    paths += show(results, f"{sweep}_cycles", rendered, rounds, options)
    if key in _PERIODS:
        paths += _equal_cost_report(results, f"{sweep}_equal_cost", rounds, keys, options)

    for case in cases(rounds)[1:]:  # The main figure shows the first scenario.
        # Runs that belong to no scenario have the case "", and their file is named "others".
        suffix = re.sub("[^a-z0-9]+", "_", case.lower()) or "others"
        figure = cycles_curve(rounds, key, case=case, options=options)
        paths += save_figure(results, f"{sweep}_{suffix}", figure, options)
    network = topology_figure(files.join(results, sweep), options=options)
    return paths + save_figure(results, f"{sweep}_network", network, options)


def _equal_cost_report(
    results: str, name: str, rounds: pd.DataFrame, keys: Sequence[str], options: ReportOptions
) -> list[str]:
    """Compare the values of the first key at equal cost, and plot one method in one scenario."""
    key, *other_keys = keys
    row_keys = [*other_keys, "method"]
    row_scores, measure = _score(rounds, options)
    done = rounds.assign(score=row_scores)[rounds["status"] == "completed"]
    values = equal_cost.scores_at_equal_cost(done, key, row_keys)
    if values.empty:
        return []
    paths = show(results, name, equal_cost.table(values, key, row_keys, measure), rounds, options)

    case = cases(done)[0]
    shown = done[done["case"] == case]
    method = "ssdfl" if (shown["method"] == "ssdfl").any() else shown["method"].iloc[0]
    shown = shown[shown["method"] == method]
    title = " · ".join(filter(None, (describe(shown), case)))
    figure = equal_cost.figure(shown, key, measure, title, options.page)
    return paths + save_figure(results, name, figure, options)


def _render(table: pd.DataFrame, keys: Sequence[str], measure: Measure, split: str) -> TextTable:
    """Format a `threshold_table`: a row per configuration and threshold, a column per method."""
    methods = list(dict.fromkeys(table["method"]))
    body = []
    for values, rows in table.groupby([*keys, "threshold"], dropna=False):
        method_cells = _method_cells(rows.set_index("method"), methods)
        *setting_values, threshold = values
        decimals = 0 if measure.percent else 2
        threshold_text = f"{measure.factor * float(str(threshold)):.{decimals}f}"
        names = [*map(format_cell, setting_values), threshold_text]
        body.append([*map(Cell, names), *method_cells])
    return TextTable(
        stubs=[*keys, scores.title(measure)],
        headings=[(method_title(method),) for method in methods],
        rows=body,
        caption="Mean over the seeds that reach the threshold, with their count in parentheses if "
        "some do not. The smallest value in each row is bold.",
        title=f"Cycles to reach a threshold on the {split} set",
        data=table,
    ).literal()


def _method_cells(by_method: pd.DataFrame, methods: Sequence[str]) -> list[Cell]:
    """Return each method's cell for one configuration and threshold, such as "4.5 (2 of 3)"."""
    # Only methods that reached the threshold with every seed compete for the bold cell.
    always_reached = by_method["reached"] == by_method["runs"]
    fewest_cycles = by_method.loc[always_reached, "cycles"].min()
    cells: list[Cell] = []
    for method in methods:
        if method not in by_method.index:  # The method has no finished run yet.
            cells.append(Cell(""))
            continue
        row = by_method.to_dict("index")[method]
        content = f"{row['cycles']:.1f}" if row["reached"] else "–"
        content += reached_note(row["reached"], row["runs"])
        cells.append(Cell(content, bold=bool(row["cycles"] == fewest_cycles)))
    return cells
