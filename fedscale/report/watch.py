"""`fedscale watch`: live status of the sweeps in a results folder.

`rounds` and `runs` are the tables from `fedscale.load`, with one row per round and per run. Their
dotted columns, such as `local.lr`, hold the run's settings. A sweep that is running holds a lock on
its folder. Its objective is a column that ranks its runs in place of the task's score.
"""

from __future__ import annotations

import json
import time
from collections.abc import Sequence
from typing import Any

import numpy as np
import pandas as pd
from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

from fedscale.records import files, lock
from fedscale.records.keys import RUNS
from fedscale.records.loading import load
from fedscale.report import _finals, _objective, _subsets, scores
from fedscale.report.layout import add_row
from fedscale.report.tables import format_cell, format_statuses, varying_keys
from fedscale.tasks import measures

BARS = "▁▂▃▄▅▆▇█"
MAX_ROWS = 8
"""Maximum number of rows in each status table."""
_NEVER = "9"
"""A time that follows every date, because ISO dates are compared as text."""


def watch(results: files.Place, names: Sequence[str], every: float, once: bool) -> None:
    """Print the progress of the named sweeps, and refresh it every `every` seconds.

    If `once` is true, print it a single time and return.

    Raises:
        StoreError: a folder cannot be read.
    """
    console = Console()
    if once or not console.is_terminal:
        console.print(render_status(results, names))
        return
    with Live(
        render_status(results, names), console=console, auto_refresh=False, screen=True
    ) as live:
        while console.is_terminal:  # until it is closed
            time.sleep(every)
            live.update(render_status(results, names), refresh=True)


def render_status(results: files.Place, names: Sequence[str]) -> RenderableType:
    """Return the status display of the named sweeps."""
    return Group(
        *(part for name in names for part in sweep_status(files.join(results, name), name))
    )


def sweep_status(place: files.Place, name: str) -> list[RenderableType]:
    """Return a sweep's run counts and its running, best and failed runs, ready to print."""
    runs = load(place, "runs")
    # `replaced=True` also includes runs that a rerun has superseded.
    rounds = load(place, replaced=True)
    running = load(place, "runs", {"status": "running"}, replaced=True)
    plan = _plan(place)
    is_active = name == RUNS or lock.is_locked(place)  # Standalone runs take no lock.
    planned = f" of {plan['runs']}" if plan else ""
    counts = format_statuses(runs)
    if not is_active:
        counts = counts.replace("running", "unfinished")
    remaining = ""
    if len(running):
        remaining = (
            _time_remaining(plan, runs, rounds) if is_active else "; the sweep is not running"
        )
    parts: list[RenderableType] = [Text(f"{name}: {len(runs)}{planned} runs: {counts}{remaining}")]

    evaluated = rounds.assign(score=scores.round_scores(rounds)).dropna(subset="score")
    runs_by_title = {"running" if is_active else "unfinished": running}
    runs_by_title |= _best_runs(place, runs, rounds, evaluated)
    parts += _run_tables(runs_by_title, runs, rounds, evaluated)

    for _, run in runs[runs["status"].isin(["failed", "diverged"])].tail(MAX_ROWS).iterrows():
        parts.append(Text(f"{run['run_id']}: {run['status']}: {run['reason']}"))
    return parts


def _run_tables(
    runs_by_title: dict[str, pd.DataFrame],
    runs: pd.DataFrame,
    rounds: pd.DataFrame,
    evaluated: pd.DataFrame,
) -> list[RenderableType]:
    """Return a table of progress and scores for each non-empty group in `runs_by_title`.

    `runs` and `rounds` cover the whole sweep, and `evaluated` holds the rounds that have a `score`.
    """
    keys = varying_keys(runs)[:3]  # More settings would not fit a terminal.
    score_heading = " or ".join(map(scores.title, scores.primary_metrics(runs)))
    curves = evaluated.groupby("run_id")["score"].agg(list)
    last_rounds = rounds.groupby("run_id")["round"].max()
    tables: list[RenderableType] = []
    for title, chosen in runs_by_title.items():
        if len(chosen) == 0:
            continue
        more = f" ({len(chosen) - MAX_ROWS} more)" if len(chosen) > MAX_ROWS else ""
        headings = ["run", *keys, "round", score_heading, "curve"]
        table = Table(*headings, title=title + more, caption=Text(_subsets.caption(chosen)))
        for _, run in chosen.head(MAX_ROWS).iterrows():
            curve = curves.get(run["run_id"], [])  # The run's score at each evaluation
            add_row(
                table,
                run["run_id"],
                *(format_cell(run[key]) for key in keys),
                # `steps` is the run's total number of rounds.
                f"{last_rounds.get(run['run_id'], 0)}/{run['steps']}",
                scores.format_score(measures.score(dict(run)), curve[-1]) if curve else "–",
                sparkline(curve),
            )
        tables.append(table)
    return tables


def _best_runs(
    place: files.Place, runs: pd.DataFrame, rounds: pd.DataFrame, evaluated: pd.DataFrame
) -> dict[str, pd.DataFrame]:
    """Return each task's best completed runs, by the title of their table.

    `evaluated` holds the rows of `rounds` that have a `score`.
    """
    with _objective.use(folder=place):
        objective = _objective.current(rounds)
    # `ranking` has each run's result, signed so that higher is better. `until_best` drops the
    # rounds after the best one of a run with early stopping.
    if objective and objective.column in rounds:
        finals = _finals.until_best(rounds).groupby("run_id")[objective.column].last()
        ranking = objective.sign * finals
        suffix = f" by {objective.column}"
    else:
        ranking = _finals.until_best(evaluated).groupby("run_id")["score"].last()
        suffix = ""
    done = runs.assign(score=runs["run_id"].map(ranking))[runs["status"] == "completed"]
    metrics = scores.primary_metrics(runs)  # One per task, such as accuracy or perplexity
    best = {}
    for metric in metrics:
        title = "best" if len(metrics) == 1 else f"best {metric.title}"
        of_task = done[scores.metric_names(done) == metric.name]
        best[title + suffix] = of_task.nlargest(MAX_ROWS, "score")
    return best


def sparkline(values: Sequence[float], width: int = 20) -> str:
    """Draw values as a text sparkline, clipped to the range from 0 to 1."""
    if len(values) > width:
        values = [values[int(i)] for i in np.linspace(0, len(values) - 1, width)]
    return "".join(BARS[int(np.clip(value * len(BARS), 0, len(BARS) - 1))] for value in values)


def _plan(place: files.Place) -> dict[str, Any]:
    """Read the amount of work that a sweep saved at its start, for estimating the remaining time.

    The dict has the keys `runs` (total runs), `rounds` (rounds left to train), `since` (start time)
    and `begun` (rounds that each resumed run had already completed).
    """
    content = files.read_bytes(place, "_plan.json")
    try:
        return dict(json.loads(content)) if content else {}
    except ValueError:
        return {}


def _time_remaining(plan: dict[str, Any], runs: pd.DataFrame, rounds: pd.DataFrame) -> str:
    """Estimate a sweep's remaining time from its speed so far, as in "; about 5 min left"."""
    resumed = plan.get("begun", {})
    since = plan.get("since", _NEVER)
    # Only the rounds that were trained since the sweep last started show its speed.
    current_run_ids = {*runs.loc[runs["start"] >= since, "run_id"], *resumed}
    rounds_trained = int(rounds["run_id"].isin(current_run_ids).sum()) - sum(resumed.values())
    if rounds_trained <= 0:
        return ""
    elapsed = (pd.Timestamp.now("UTC") - pd.Timestamp(plan["since"])).total_seconds()
    seconds_left = max(0, plan["rounds"] - rounds_trained) * elapsed / rounds_trained
    return f"; about {seconds_left / 60:.0f} min left"
