"""Tables and figures of runs with simulated devices: score against time, and client activity.

With the `devices.*` settings, a run simulates how long each client takes to compute and
communicate, and records the elapsed time in the column `sim_seconds`. `time_report` combines three
views of such runs: the table of `time_to_target`, the curves of `time_curve`, and the timelines of
`activity_figure`.

Throughout, `rounds` and `runs` are the tables from `fedscale.load`, with one row per round and per
run. Their dotted columns, such as `local.lr`, hold the run's settings. `keys` are the columns that
identify a configuration: "name", followed by the settings that vary.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
from matplotlib.axes import Axes
from matplotlib.ticker import LogFormatter

from fedscale.core.folds import FOLD
from fedscale.report.build import draw_figure, show
from fedscale.report.escaping import plot_text
from fedscale.report.figures import legends
from fedscale.report.figures.axes import is_wide, split_label
from fedscale.report.figures.canvas import COLORS, PageFigure, canvas, finish
from fedscale.report.figures.curves import MAX_LINES
from fedscale.report.figures.lines import line_styles
from fedscale.report.figures.titles import describe
from fedscale.report.notes.evidence import Evidence
from fedscale.report.options import DEFAULTS, ReportOptions
from fedscale.report.page import SCREEN, Page
from fedscale.report.saving import save_text_table
from fedscale.report.summary import note_columns
from fedscale.report.table.model import TextTable
from fedscale.report.tables import (
    completed_rounds,
    finished_rounds,
    format_value,
    run_names,
    shown_keys,
)
from fedscale.report.times_table import RESULT_COLUMNS, has_clock, keys_of, times_table
from fedscale.report.values import components, cross_validation, rank, scores
from fedscale.report.values.varying import varies_within
from fedscale.report.values.view import SweepView
from fedscale.store.checkpoints import checkpoint
from fedscale.store.checkpoints.timeline import ACTIVITIES, Timeline
from fedscale.store.io import files

TARGET_SHARES = (0.5, 0.75, 0.95)
"""The default targets, as fractions of the best configuration's final score."""
MAX_TIMELINES = 12
"""Maximum number of configurations whose client activity is drawn."""
MAX_ROWS = 60
"""Maximum number of configurations in the printed table."""


class _Line(NamedTuple):
    """The curve of one configuration."""

    values: Any
    """The values of the `keys` that identify the configuration, such as ("fedavg", 0.1)."""
    rounds: pd.DataFrame


def time_report(results: files.Place, sweep: str, options: ReportOptions) -> list[str]:
    """Write a sweep's simulated-time report and return the file paths.

    It has a table of times to reach target scores, learning curves and a client activity chart.
    """
    folder = files.join(results, sweep)
    view = SweepView.load(folder, options)
    options = view.options
    rounds = view.rounds
    runs = view.runs
    name = f"{sweep}_time"
    table = annotated_table(view.evidence, options)
    if cross_validation.are_swept(runs):
        by_fold = annotated_table(view.evidence, options, by_fold=True)
        paths = save_text_table(results, name, by_fold, options)
        paths += show(results, f"{name}_fold_means", table, runs, options)
    else:
        paths = show(results, name, table, runs, options)
    paths += draw_figure(results, name, partial(time_curve, rounds, options), options)
    draw = partial(activity_figure, folder, _timeline_runs(rounds, options), options.page)
    paths += draw_figure(results, f"{sweep}_activity", draw, options)
    return paths


def time_to_target(
    rounds: pd.DataFrame,
    targets: float | Sequence[float] = (),
    runs: pd.DataFrame | None = None,
    *,
    by_fold: bool = True,
    options: ReportOptions = DEFAULTS,
) -> pd.DataFrame:
    """Return the simulated time at which each configuration first reaches each target score.

    Args:
        rounds: The per-round results, from `fedscale.load(folder)`.
        targets: Scores as they are stored, such as 0.8 for 80 % accuracy. The default is 50, 75
            and 95 % of the best configuration's final score.
        runs: `fedscale.load(folder, "runs")`, to also count runs that stored no round.
        by_fold: False averages the folds of a cross-validation. A seed then reaches a target only
            if all of its folds do.
        options: The options of the report that shows this table, if there is one.

    Returns:
        One row per configuration and `target`. `sim_seconds` and `sim_seconds_std` cover the
        `reached` seeds that got there, out of `runs`, which includes diverged and failed runs.
    """
    # `finished_rounds` keeps the runs that completed, diverged or failed. It adds an empty row for
    # each such run in `runs` that stored no round.
    finished = finished_rounds(rounds, rounds if runs is None else runs)
    folds = {} if by_fold else cross_validation.of_runs(rounds if runs is None else runs)
    timed, keys = _timed_rounds(finished, folds, options)
    target_scores = np.atleast_1d(targets).tolist() or _default_targets(timed, keys)
    rows = []
    for values, group in timed.groupby(keys, dropna=False):
        by_run = group.drop_duplicates("run_id")
        num_runs = by_run["seed"].nunique() if folds else len(by_run)
        for target in target_scores:
            # The rows are sorted by round, so `first` gives each run's earliest time.
            reached = group[group["score"] >= target].groupby("run_id")["sim_seconds"].first()
            by_run = by_run.assign(time=by_run["run_id"].map(reached))
            times = cross_validation.seed_means(by_run, [], ["time"], folds, ["time"])[
                "time"
            ].dropna()
            rows.append((*values, target, times.mean(), times.std(), len(times), num_runs))
    return pd.DataFrame(rows, columns=[*keys, *RESULT_COLUMNS])


def _timed_rounds(
    rounds: pd.DataFrame, folds: cross_validation.FoldsByDataset, options: ReportOptions
) -> tuple[pd.DataFrame, list[str]]:
    """Return the rounds of runs with simulated time, and the columns that identify a configuration.

    The rounds gain the columns "name", the run's label or method, and "score", its primary metric.
    """
    if not has_clock(rounds):
        raise ValueError(
            "no completed run has simulated time; rerun with devices.name=lognormal to simulate "
            "the speed of each client"
        )
    timed = rounds[rounds["devices.name"].notna()]
    varying = shown_keys(timed.drop_duplicates("run_id"), (), options)
    settings = [key for key in varying if key != FOLD or not folds]
    timed = timed.assign(name=run_names(timed), score=scores.round_scores(timed))
    keys = _necessary_keys(timed, settings)
    return timed.sort_values("round", kind="stable"), keys


def _necessary_keys(timed: pd.DataFrame, settings: list[str]) -> list[str]:
    """Return "name", followed by those `settings` that are needed to tell configurations apart.

    For example, `local.lr` is dropped if each method has only one learning rate.
    """

    keys = ["name", *settings]
    for setting in reversed(settings):
        others = [key for key in keys if key != setting]
        if not varies_within(timed, others, setting):
            keys = others
    return keys


def _default_targets(timed: pd.DataFrame, keys: list[str]) -> list[float]:
    """Return the `TARGET_SHARES` of the best final score, rounded to two significant digits."""
    best = _ranked_configurations(timed, keys)["score"].iloc[0]
    exact = [scores.target_below(best, share) for share in TARGET_SHARES]
    return sorted({float(f"{level:.2g}") for level in exact})


def _ranked_configurations(timed: pd.DataFrame, keys: list[str]) -> pd.DataFrame:
    """Return each configuration's `keys` and mean final `score`, with the best one first."""
    # `completed_rounds` keeps only the evaluated rounds of the runs that completed.
    finals = completed_rounds(timed).groupby("run_id", observed=True)["score"].last()
    runs = timed.drop_duplicates("run_id")
    runs = runs.assign(score=runs["run_id"].map(finals), lost=runs["status"].isin(rank.LOST))
    rows = runs.groupby(keys, dropna=False).agg({"score": "mean", "lost": "any"}).reset_index()
    return rows.loc[rank.best_first(rows["score"], rows["lost"])]


def annotated_table(
    evidence: Evidence, options: ReportOptions, *, by_fold: bool = False
) -> TextTable:
    """Return the table of times to the default targets, with its rows' notes and caveats."""
    table = time_to_target(evidence.rounds, runs=evidence.runs, by_fold=by_fold, options=options)
    keys = keys_of(table)
    rounds = evidence.rounds.dropna(subset="devices.name")
    runs = evidence.runs.dropna(subset="devices.name")
    folds = [FOLD] if FOLD in keys else []  # Each fold has its own row.
    summary = note_columns.annotated_summary(
        replace(evidence, rounds=rounds, runs=runs), options, folds
    )
    # The summary clears a reference's fixed settings, so each row is identified by one of its runs.
    run_ids = [cell.runs[0].run_id for cell in summary.cells]
    identities = runs.assign(name=run_names(runs)).set_index("run_id").loc[run_ids, keys]
    notes = summary.rows.filter(regex=r"^(effort|caveats)\.")
    by_row = identities.reset_index(drop=True).astype(object).join(notes).drop_duplicates(keys)
    by_target = table[keys].astype(object).merge(by_row, how="left", on=keys)
    table = table.join(by_target[notes.columns])
    return times_table(
        table, keys, evidence.runs, MAX_ROWS, summary.is_effort_measured, summary.paper_wording
    )


def time_curve(rounds: pd.DataFrame, options: ReportOptions = DEFAULTS) -> PageFigure:
    """Plot the primary metric, averaged over seeds, against simulated wall-clock time.

    If the sweep compares exactly two scenarios or device settings, each gets a panel. Otherwise the
    panels show the same curves on a linear and a logarithmic time axis.

    Raises:
        ValueError: No completed run has simulated time.
    """
    folds = cross_validation.of_runs(rounds)
    all_timed, configuration_keys = _timed_rounds(rounds, folds, options)
    score = scores.primary_metrics(all_timed)[0]
    timed = completed_rounds(all_timed)
    if folds:  # All seeds that remain have equally many runs, and so the same weight.
        seed = [*configuration_keys, "seed"]
        complete = cross_validation.seed_means(
            timed.drop_duplicates("run_id"), configuration_keys, [], folds
        )
        timed = timed.merge(complete[seed].drop_duplicates(), on=seed)
    panel_key = _panel_key(timed, configuration_keys)
    line_keys = [key for key in configuration_keys if key != panel_key]
    drawn = timed
    note = ""
    if (num_lines := timed.groupby(line_keys, dropna=False).ngroups) > MAX_LINES:
        best = _ranked_configurations(all_timed, line_keys).head(MAX_LINES)
        drawn = timed.merge(best[line_keys], on=line_keys)
        note = f"; the best {MAX_LINES} of {num_lines} configurations"
    lines = [_Line(values, rows) for values, rows in drawn.groupby(line_keys, dropna=False)]
    styles = line_styles(pd.DataFrame([line.values for line in lines], columns=line_keys))

    # `canvas` creates a figure with two panels, and `shared=False` gives each its own time axis.
    figure, panels = canvas(describe(timed), options.page, shared=False)
    panels[1].sharey(panels[0])
    for index, axes in enumerate(panels):
        if panel_key:  # The panel shows only the runs with one of the key's two values.
            value: Any = sorted(timed[panel_key].unique())[index]
            title = _configuration_label([panel_key], [value])
            panel_lines = [_Line(values, rows[rows[panel_key] == value]) for values, rows in lines]
            # `is_wide` tells whether the times span enough for a logarithmic axis.
            is_logarithmic = is_wide(timed.loc[timed[panel_key] == value, "sim_seconds"])
        else:  # Both panels show all runs.
            title = ""
            panel_lines = lines
            is_logarithmic = index == 1
        _draw_lines(axes, panel_lines, line_keys, styles, score.factor)
        axes.set(xlabel="simulated seconds", ylabel=split_label(score, rounds))
        if is_logarithmic:
            axes.set_xscale("log")
            axes.xaxis.set_major_formatter("{x:g}")
            axes.xaxis.set_minor_formatter(LogFormatter())
        axes.set_title(plot_text(title), fontsize="medium")
    # `finish` adds a legend of the lines in the given panel.
    legend_title = f"mean over seeds; a dot marks the end of the runs{note}"
    return finish(figure, panels[0], title=legend_title, note="")


def _panel_key(timed: pd.DataFrame, keys: Sequence[str]) -> str:
    """Return the key whose two values each get a panel, or "" if there is no such key.

    It is the first scenario or device setting that all runs have, with exactly two values.
    """
    for key in keys:
        is_condition = key == "case" or key.startswith("devices.")
        if is_condition and timed[key].nunique() == 2 and timed[key].notna().all():
            return key
    return ""


def _draw_lines(
    axes: Axes,
    lines: Sequence[_Line],
    keys: Sequence[str],
    styles: Sequence[tuple[Any, str]],
    factor: float,
) -> None:
    """Draw each configuration's mean score against simulated time as a step curve.

    `styles` has each line's default colour and dash style. `factor` converts a score for display,
    and is 100 for percentages.
    """
    for (values, rows), (default_color, style) in zip(lines, styles, strict=True):
        label = _configuration_label(keys, values)
        mean = factor * _mean_over_seeds(rows)
        (drawn,) = axes.step(mean.index, mean, where="post", linestyle=style, label=label)
        # The user may have chosen a colour for the whole label, or for the name that starts it.
        drawn.set(color=legends.color([label, str(values[0])], default_color), marker="o")
        drawn.set_markevery(slice(-1, None))  # Only the last point has a marker.


def _mean_over_seeds(timed: pd.DataFrame) -> pd.Series:
    """Return one configuration's mean score by simulated time, once all seeds have a score."""
    by_run = timed.pivot_table(
        values="score", index="sim_seconds", columns="run_id", aggfunc="last", observed=True
    )
    # Seeds are evaluated at different times, so each keeps its latest score until the next.
    return by_run.ffill().dropna().mean(axis=1)


def _configuration_label(keys: Sequence[str], values: Sequence[object]) -> str:
    """Return a text such as "fedavg, local.lr=0.1", without the settings that have no value."""
    parts = []
    for key, value in zip(keys, values, strict=True):
        if text := format_value(components.shown_value(key, value)):
            # The column "case" holds the name of a scenario that the sweep defines.
            is_name = key in ("name", "case")
            parts.append(text if is_name else f"{legends.name(key)}={text}")
    return ", ".join(parts)


def _timeline_runs(rounds: pd.DataFrame, options: ReportOptions) -> dict[str, str]:
    """Return the run ID of each configuration's first seed, by the title of its activity panel."""
    timed, keys = _timed_rounds(rounds, cross_validation.of_runs(rounds), options)
    # Sorting by the settings before the name puts methods with equal settings next to each other.
    ordered = completed_rounds(timed).sort_values([*keys[1:], "name", "seed"])
    first_seeds = ordered.drop_duplicates(keys).head(MAX_TIMELINES)
    shown = first_seeds[["run_id", *keys]].itertuples(index=False)
    return {_configuration_label(keys, values): run_id for run_id, *values in shown}


def activity_figure(
    folder: files.Place, run_ids: Mapping[str, str], page: Page = SCREEN
) -> PageFigure:
    """Plot a timeline of when each client receives, computes, sends and waits.

    `run_ids` maps each panel's title to the ID of the run that the panel shows.

    Raises:
        ValueError: None of the runs has a checkpoint with a clock.
    """
    timelines = {}
    for title, run_id in run_ids.items():
        if timeline := load_timeline(folder, run_id):
            timelines[title] = timeline
    if not timelines:
        raise ValueError(
            "the timeline of client activity cannot be drawn because none of these runs has a "
            "checkpoint with simulated time; choose runs that set devices.name and still have "
            "their checkpoints"
        )
    figure, unused = canvas("Client activity in the first rounds", page)
    for axes in unused:  # A grid with one panel per run replaces the two default panels.
        axes.remove()
    columns = min(2, len(timelines))
    grid = figure.add_gridspec(math.ceil(len(timelines) / columns), columns)
    for index, (title, timeline) in enumerate(timelines.items()):
        axes = figure.add_subplot(grid[index])
        axes.set_title(plot_text(title), fontsize="medium")
        _draw_timeline(axes, timeline)
    finish(figure, figure.axes[0], title="", note="")
    # As fractions of the width, the title and legend take 0.12 and each row of panels takes 0.24.
    figure.set_figheight(figure.get_figwidth() * (0.12 + 0.24 * grid.nrows))
    return figure


def load_timeline(folder: files.Place, run_id: str) -> Timeline | None:
    """Load the log of when a run's clients computed and communicated, from the run's checkpoint.

    Return None if there is no checkpoint or the run did not simulate time.
    """
    saved = checkpoint.read(folder, run_id)
    if saved is None or "clock" not in saved.simulation:
        return None
    # The checkpoint stores the state of the simulated clock as JSON text in an array of bytes.
    clock_state = json.loads(saved.simulation["clock"].tobytes())
    return Timeline(**clock_state["timeline"])


def _draw_timeline(axes: Axes, timeline: Timeline) -> None:
    """Draw one horizontal bar per client, coloured by what the client does at each time."""
    client_ids = sorted(timeline.clients)
    # The time axis ends at the horizon, up to which the log is complete. If that is 0, the axis
    # ends with the last logged round, or after one second if no time has passed at all.
    end_time = timeline.horizon or timeline.round_ends[-1] or 1.0
    # Each interval is (client, index in `ACTIVITIES`, start, stop).
    interval_clients, activities, starts, stops = np.array(timeline.intervals).reshape(-1, 4).T
    # The empty lines supply the legend's entries.
    axes.hlines([], [], [], "#dddddd", linewidth=6, label="waiting or idle")
    # The activities are drawn over a grey bar for each client.
    axes.barh(range(len(client_ids)), width=end_time, height=0.8, color="#dddddd")
    for activity, (name, color) in enumerate(zip(ACTIVITIES, COLORS, strict=False)):
        axes.hlines([], [], [], color, linewidth=6, label=name)
        height = 0.8 if name == "computing" else 0.45  # Transfers may overlap with computing.
        for row, client in enumerate(client_ids):
            is_selected = (activities == activity) & (interval_clients == client)
            spans = [*zip(starts[is_selected], (stops - starts)[is_selected], strict=True)]
            # The thinner a bar is, the higher its `zorder`, so that transfers lie on top.
            axes.broken_barh(spans, (row - height / 2, height), facecolor=color, zorder=3 - height)
    round_lines = axes.vlines(
        timeline.round_ends, -1, len(client_ids), "black", ":", label="end of a round"
    )
    round_lines.set(linewidth=0.8, zorder=3)
    axes.set(xlim=(0, end_time), ylim=(len(client_ids) - 0.4, -0.6), yticks=[])
    axes.set(xlabel="simulated seconds", ylabel=f"{len(client_ids)} clients")
