"""Communication efficiency: the rounds and bytes needed to reach a target score.

`progress_report` saves a table (`progress_table`) and a figure (`progress_curve`). Both start from
`rounds`, the table from `fedscale.load` with one row per run and round, to which `progress` adds
the score and the cumulative traffic.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import pandas as pd

from fedscale.report.build import report, show
from fedscale.report.figures import legends
from fedscale.report.figures.axes import LOG_SPAN, set_integer_axis, split_label
from fedscale.report.figures.canvas import PageFigure, canvas, finish
from fedscale.report.figures.lines import line_styles
from fedscale.report.figures.titles import describe
from fedscale.report.options import DEFAULTS, ReportOptions
from fedscale.report.table.cells import reached_note
from fedscale.report.table.model import Cell, TextTable
from fedscale.report.tables import (
    NOTHING_TO_DRAW,
    finished_rounds,
    format_cell,
    group_by_settings,
    method_title,
    setting_cell,
    varying_keys,
)
from fedscale.report.values import scores
from fedscale.report.values.view import SweepView
from fedscale.store.io import files
from fedscale.tasks.measures import Measure

TARGET_FRACTION = 0.95
"""The target score, as a fraction of the weakest method's final score."""


def progress(rounds: pd.DataFrame) -> pd.DataFrame:
    """Return one row per evaluation of each completed run, for plotting score against traffic.

    Two columns are added: `score` (the primary metric) and `sent` (megabytes sent so far).
    """
    done = rounds[rounds["status"] == "completed"].sort_values("round", kind="stable")
    megabytes_sent = done.groupby("run_id", observed=True)["bytes_sent"].cumsum() / 1e6
    # The score is NaN in rounds without an evaluation, so those rounds are dropped.
    return done.assign(sent=megabytes_sent, score=scores.round_scores(done)).dropna(subset="score")


def progress_table(rounds: pd.DataFrame, keys: Sequence[str] = ()) -> pd.DataFrame:
    """Compare methods at an equal target score and at an equal communication budget.

    Args:
        rounds: Rounds of finished runs, from `tables.finished_rounds`.
        keys: The names of the settings that distinguish configurations, if there are several.

    Returns:
        One row per configuration and method. The column named after the primary metric, such as
        `accuracy`, is the target. `rounds` and `sent` (MB) are the mean costs of reaching it, over
        the `reached` seeds that did. `budget` is the smallest total of any run in MB, and
        `accuracy_then` is the mean score at that budget, interpolated linearly (null before a run's
        first evaluation). `runs` includes diverged and failed runs.
    """
    # Each group is a pair of the values of `keys` and the rounds of the runs with those values.
    groups = group_by_settings(rounds, keys) if keys else [((), rounds)]
    rows = []
    for values, finished in groups:
        for method_row in _compare_methods(finished):
            rows.append(dict(zip(keys, values, strict=True)) | method_row)
    return pd.DataFrame(rows)


def _compare_methods(finished: pd.DataFrame) -> list[dict[str, object]]:
    """Return a row of `progress_table` for each method, given the rounds of one configuration."""
    evaluated = progress(finished)
    finals = evaluated.groupby("run_id", observed=True).tail(1)
    metric_name = scores.primary_metrics(finished)[0].name  # such as "accuracy"
    weakest_score = finals.groupby("method", observed=True)["score"].mean().min()
    target = scores.target_below(weakest_score, TARGET_FRACTION)
    budget_megabytes = finals["sent"].min()

    rows: list[dict[str, object]] = []
    for method, evaluations in evaluated.groupby("method", observed=True, sort=False):
        at_target = evaluations[evaluations["score"] >= target]
        first_at_target = at_target.groupby("run_id", observed=True).head(1)  # one row per run
        scores_at_budget = [
            np.interp(budget_megabytes, run["sent"], run["score"], left=np.nan)
            for _, run in evaluations.groupby("run_id", observed=True)
        ]
        rows.append(
            {
                "method": method,
                metric_name: target,
                "rounds": first_at_target["round"].mean(),
                "sent": first_at_target["sent"].mean(),
                "reached": len(first_at_target),
                "budget": budget_megabytes,
                f"{metric_name}_then": float(np.mean(scores_at_budget)),
                "runs": finished.loc[finished["method"] == method, "run_id"].nunique(),
            }
        )
    return rows


def progress_curve(
    rounds: pd.DataFrame,
    key: str = "method",
    *,
    options: ReportOptions = DEFAULTS,
    **_: object,
) -> PageFigure:
    """Plot the primary metric, such as accuracy, against the round and the cumulative bytes sent.

    Args:
        rounds: The per-round results, from `fedscale.load(folder)`.
        key: The swept setting. Each method gets one line per configuration.
        options: The report's options.

    Raises:
        ValueError: No run has completed.
    """
    evaluated = progress(rounds)
    if evaluated.empty:
        raise ValueError(NOTHING_TO_DRAW)
    score = scores.primary_metrics(evaluated)[0]
    # `canvas` creates a figure with two panels. `describe` gives its title.
    figure, panels = canvas(describe(evaluated), options.page, shared=False)
    # `varying_keys` names the settings that differ between runs. Each combination gets a line.
    line_keys = list(dict.fromkeys(["method", key, *varying_keys(evaluated)]))
    groups = evaluated.groupby(line_keys, sort=False, observed=True, dropna=False)
    styles = line_styles(evaluated[line_keys].drop_duplicates().rename(columns={"method": "name"}))
    for (default_color, style), (values, line_rounds) in zip(styles, groups, strict=True):
        means = line_rounds.groupby("round")[["score", "sent"]].mean().reset_index()
        label = ", ".join(map(setting_cell, line_keys, values))
        color = legends.color([label, str(values[0])], default_color)
        for axes, x in zip(panels, ("round", "sent"), strict=True):
            y = score.factor * means["score"]  # The factor is 100 for percentages.
            axes.plot(means[x], y, color=color, linestyle=style, label=label)
            axes.set_ylabel(split_label(score, rounds))
    set_integer_axis(panels[0], "round")
    panels[1].set_xlabel("MB sent by all clients")
    # The axis is logarithmic if the runs' total traffic differs by a large factor.
    total_megabytes = evaluated.groupby("run_id", observed=True)["sent"].max()
    if total_megabytes.min() > 0 and total_megabytes.max() > LOG_SPAN * total_megabytes.min():
        panels[1].set_xscale("log")
    return finish(figure, panels[0], title="mean over seeds", note="")  # This adds the legend.


def progress_report(
    results: str, sweep: str, *keys: str, options: ReportOptions = DEFAULTS
) -> list[str]:
    """Write the standard report plus a table and a figure of communication efficiency."""
    # `report` saves the standard files, with `progress_curve` as its figure. Like `show`
    # below, it returns the paths that it has written.
    paths = report(
        results, sweep, keys or "method", progress_curve, over_rounds=False, options=options
    )
    view = SweepView.load(files.join(results, sweep), options)
    rounds = view.rounds
    runs = view.runs
    if not (rounds["status"] == "completed").any():
        return paths
    configuration_keys = list(dict.fromkeys([*keys, *view.swept_keys]))
    table = progress_table(finished_rounds(rounds, runs), configuration_keys)
    score = scores.primary_metrics(rounds)[0]
    rendered = _render(table, configuration_keys, score, split=scores.split_name(rounds))
    return paths + show(results, f"{sweep}_progress", rendered, runs, options)


def _render(table: pd.DataFrame, keys: Sequence[str], score: Measure, split: str) -> TextTable:
    """Format the result of `progress_table`."""
    rows = []
    for row in table.to_dict("records"):
        texts = [setting_cell(key, row[key]) for key in keys]
        texts += [method_title(row["method"]), scores.format_score(score, row[score.name])]
        texts.append(format_cell(row["rounds"]) + reached_note(row["reached"], row["runs"]))
        at_budget = score.factor * row[f"{score.name}_then"]
        texts += map(format_cell, (row["sent"], row["budget"], at_budget))
        rows.append([*map(Cell, texts)])
    header = scores.title(score)  # This is `score.title` with its unit, as in "accuracy %".
    return TextTable(
        stubs=[*keys, "method"],
        headings=[(f"target {header}",), ("rounds",), ("MB",), ("budget MB",), (header,)],
        rows=rows,
        caption=f"Rounds and MB needed to reach the target {score.title}, averaged over the seeds "
        f"that reach it, and {score.title} at a budget equal to the smallest total that any run "
        "sent.",
        title=f"Communication efficiency on the {split} set",
        data=table,
    ).literal()
