"""`fedscale watch`: live status of the sweeps in a results folder.

For each sweep, `sweep_status` reads the stored results and returns a headline with the run counts,
tables of the running, the stopped and the best runs, and a line for each recent failure.
"""

from __future__ import annotations

import json
import time
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

from fedscale.core.durations import format_duration
from fedscale.core.keys import RUNS
from fedscale.report.notes import subsets
from fedscale.report.options import DEFAULTS
from fedscale.report.tables import format_statuses, setting_cell
from fedscale.report.values import objective as objectives
from fedscale.report.values import roles, scores
from fedscale.report.values.finals import SCORE_SETTINGS, until_best
from fedscale.store import activity as activity_file
from fedscale.store import live_progress, planned
from fedscale.store.current import COLUMN, IN_TABLES, STALE
from fedscale.store.history import provenance
from fedscale.store.history.commands import COMMANDS
from fedscale.store.io import files, lock
from fedscale.store.io.read_cache import ReadCache
from fedscale.store.live_progress import LiveProgress
from fedscale.store.parquet import reading, replacements
from fedscale.store.snapshot import runs_and_rounds
from fedscale.tasks import measures

BARS = "▁▂▃▄▅▆▇█"
MAX_ROWS = 8
"""Maximum number of rows in each status table. A log lists all running runs."""
_MAX_KEYS = 3
"""The number of swept settings in a table. More would not fit a terminal."""
_LOG_WIDTH = 200
"""The width of a log, whose cells Rich would otherwise cut to fit 80 columns."""
_AFTER_ALL_DATES = "9"
"""Start times are compared as ISO text, such as "2025-01-31", and this text sorts last."""


def watch(results: files.Place, names: Sequence[str], every: float, once: bool) -> None:
    """Print the progress of the named sweeps, and refresh it every `every` seconds.

    If `once` is true, print it a single time and return. If the output is a pipe or a file, append
    each change to it until none of the sweeps is running.

    Raises:
        StoreError: a folder cannot be read.
    """
    console = Console()
    if not console.is_terminal:
        console.width = max(console.width, _LOG_WIDTH)
    if once:
        console.print(render_status(results, names))
        return
    if not console.is_terminal:
        _write_log(console, results, names, every)
        return
    cache = ReadCache()

    def refreshed() -> RenderableType:
        with cache.refreshing():
            return render_status(results, names, max_running=MAX_ROWS)

    with Live(refreshed(), console=console, auto_refresh=False, screen=True) as live:
        while console.is_terminal:  # This becomes false when the terminal is closed.
            time.sleep(every)
            live.update(refreshed(), refresh=True)


def _write_log(console: Console, results: files.Place, names: Sequence[str], every: float) -> None:
    """Print the status with the time whenever it has changed, until no sweep is running."""
    cache = ReadCache()
    previous = ""
    while True:
        # This is asked first, so that the last status shows the end.
        is_running = any(lock.is_locked(files.join(results, name)) for name in names)
        with cache.refreshing(), console.capture() as capture:
            console.print(render_status(results, names))
        status = capture.get()
        if status != previous:
            heading = f"{provenance.now()}\n" if is_running or previous else ""
            console.out(heading + status, end="", highlight=False)
        if not is_running:
            return
        previous = status
        time.sleep(every)


def render_status(
    results: files.Place, names: Sequence[str], max_running: int | None = None
) -> RenderableType:
    """Return the status display of the named sweeps, with up to `max_running` running runs each."""
    statuses = (sweep_status(files.join(results, name), name, max_running) for name in names)
    return Group(*(part for status in statuses for part in status))


def sweep_status(
    place: files.Place, name: str, max_running: int | None = None
) -> list[RenderableType]:
    """Return a sweep's run counts and its running, best and failed runs, ready to print."""
    activity = activity_file.read(place)
    planned_runs = planned.read(place)
    if activity and not reading.is_sweep(place):
        headline = f"{name}: no run yet; {_describe(activity)}"
        return [Text(headline), *_waiting_table(planned_runs, stored_ids=())]
    # These tables also include the runs that a rerun has superseded.
    with replacements.shown():
        all_runs, rounds = runs_and_rounds(place, SCORE_SETTINGS)
    runs = all_runs[all_runs[COLUMN].isin(IN_TABLES)]
    current = runs[runs[COLUMN] != STALE]
    plan = _plan(place)
    running = all_runs[all_runs["status"] == "running"]
    # A rerun with other evaluation settings becomes current only when it has completed.
    running = running[running.index.isin(current.index) | _is_trained(running, plan)]
    # A sweep locks its folder while it runs. The folder `RUNS` collects the runs that belong to no
    # sweep. They take no lock, so that folder always counts as active.
    is_active = name == RUNS or lock.is_locked(place)
    headline = _headline(
        plan, current, rounds, is_active=is_active, has_unfinished=len(running) > 0
    )
    if stale_count := len(runs) - len(current):
        headline += f"; {stale_count} stale (see fedscale runs list)"
    if left_out := all_runs.drop(runs.index)["status"].eq("completed").sum():
        headline += f"; {left_out} left out of the tables (see fedscale runs list)"
    parts: list[RenderableType] = [Text(f"{name}: {headline}")]
    if activity and (activity.reason or activity.state in ("preparing", "waiting")):
        parts.append(Text(f"{name}: {_describe(activity)}"))

    # A round's score is the task's primary metric, such as accuracy, or NaN without an evaluation.
    score_columns = [metric.mean for metric in scores.primary_metrics(all_runs)]
    evaluated = rounds[rounds.filter(score_columns).notna().any(axis=1)]
    evaluated = evaluated.assign(score=scores.round_scores(evaluated)).dropna(subset="score")
    runs_by_title = {
        "running" if is_active else "unfinished": running,
        "stopped": current[current["status"] == "stopped"],
    }
    if (current["status"] == "completed").any():
        runs_by_title |= _best_runs(place, current, rounds, evaluated)
    # Unlike a summary, these tables show the values that tuning has chosen.
    keys = roles.swept_keys(runs, roles.swept_references(place, runs))
    keys = planned_runs.with_swept_keys(keys, runs)
    limits = dict.fromkeys(runs_by_title, MAX_ROWS) | {"running": max_running or len(running)}
    groups = [_RunGroup(title, group, limits[title]) for title, group in runs_by_title.items()]
    latest = _latest_progress(place, groups, rounds)
    parts += _run_tables(groups, keys, runs, latest, evaluated)
    parts += _waiting_table(planned_runs, all_runs["run_id"].tolist())

    failures = current[current["status"].isin(["failed", "diverged"])]
    for _, run in failures.tail(MAX_ROWS).iterrows():
        parts.append(Text(f"{run['run_id']}: {run['status']}: {run['reason']}"))
    return parts


def _describe(activity: activity_file.Activity) -> str:
    """Return a text such as "waiting (since 2026-01-31 12:00 UTC): the cluster has no GPU"."""
    minute = activity.since[: len("2026-01-31T12:00")].replace("T", " ")
    state = f"{activity.state} ({'after' if activity.is_lost else 'since'} {minute} UTC)"
    return f"{state}: {activity.reason}" if activity.reason else state


def _plan(place: files.Place) -> dict[str, Any]:
    """Read the amount of work that a sweep saved at its start; return {} if there is no record.

    The dict has the keys `runs` (total runs), `rounds` (rounds left to train), `since` (start time)
    and `begun` (the number of rounds that each resumed run had already completed, by run ID).
    If present, `reused` lists the runs that were already complete.
    """
    content = files.read_bytes(place, "_plan.json")
    try:
        plan = dict(json.loads(content)) if content else {}
    except ValueError:
        return {}
    # A command that has nothing to train leaves the record of an earlier one.
    commands = COMMANDS.read(place) if "since" in plan else []
    return plan if all(command.precedes(plan["since"]) for command in commands) else {}


def _is_trained(runs: pd.DataFrame, plan: dict[str, Any]) -> pd.Series:
    """Return which runs the sweep has started or resumed since it saved its `plan`."""
    since = plan.get("since", _AFTER_ALL_DATES)  # Without a plan, no run counts as new.
    return (runs["start"] >= since) | runs["run_id"].isin(list(plan.get("begun", ())))


def _headline(
    plan: dict[str, Any],
    runs: pd.DataFrame,
    rounds: pd.DataFrame,
    is_active: bool,
    has_unfinished: bool,
) -> str:
    """Return a text such as "8 of 12 runs: 2 running, 6 completed; about 5 minutes left"."""
    own = runs
    if "reused" in plan:
        own = runs[_is_trained(runs, plan) | runs["run_id"].isin(plan["reused"])]
    of_total = f" of {plan['runs']}" if len(own) <= plan.get("runs", -1) else ""
    counts = f"{len(own)}{of_total} runs: {format_statuses(own)}".removesuffix(": ")
    if len(own) < len(runs):
        counts += f"; {len(runs) - len(own)} more from earlier commands"
    if is_active:
        return counts + (_time_remaining(plan, runs, rounds) if has_unfinished else "")
    # The runs of an interrupted sweep keep the status "running".
    note = "; the sweep is not running" if has_unfinished else ""
    return counts.replace("running", "unfinished") + note


def _time_remaining(plan: dict[str, Any], runs: pd.DataFrame, rounds: pd.DataFrame) -> str:
    """Estimate a sweep's remaining time from its speed so far, as in "; about 5 minutes left"."""
    # Only the rounds that were trained since the sweep last started show its speed. These are the
    # rounds of the new and the resumed runs, less those that the resumed runs already had.
    earlier_rounds_by_run = plan.get("begun", {})
    current_run_ids = {*runs.loc[_is_trained(runs, plan), "run_id"], *earlier_rounds_by_run}
    rounds_stored = int(rounds["run_id"].isin(current_run_ids).sum())
    rounds_trained = rounds_stored - sum(earlier_rounds_by_run.values())
    if rounds_trained <= 0:
        return ""
    elapsed = (pd.Timestamp.now("UTC") - pd.Timestamp(plan["since"])).total_seconds()
    seconds_left = max(0, plan["rounds"] - rounds_trained) * elapsed / rounds_trained
    return f"; about {format_duration(seconds_left)} left"


class _RunGroup(NamedTuple):
    """The runs of one table, of which the first `max_rows` are shown."""

    title: str
    runs: pd.DataFrame
    max_rows: int

    @property
    def shown(self) -> pd.DataFrame:
        """The runs that get a row."""
        return self.runs.head(self.max_rows)


def _latest_progress(
    place: files.Place, groups: Sequence[_RunGroup], rounds: pd.DataFrame
) -> dict[str, LiveProgress]:
    """Return the latest round and training loss of each shown run, by run ID."""
    latest: dict[str, LiveProgress] = {}
    for group in groups:
        run_ids = group.shown["run_id"].tolist()
        stored = rounds[rounds["run_id"].isin(run_ids)].groupby("run_id")[["round", "loss"]].last()
        latest |= dict.fromkeys(run_ids, LiveProgress(0, None))
        for run_id, round, loss in stored.itertuples():
            latest[run_id] = LiveProgress(round, None if pd.isna(loss) else loss)
        if group.title != "running":
            continue
        system, _ = files.locate(place)
        published = files.map_in_threads(system, partial(live_progress.read, place), run_ids)
        for run_id, progress in zip(run_ids, published, strict=True):
            if progress and progress.round > latest[run_id].round:
                latest[run_id] = progress
    return latest


def _run_tables(
    groups: Sequence[_RunGroup],
    swept_keys: Sequence[str],
    runs: pd.DataFrame,
    latest: Mapping[str, LiveProgress],
    evaluated: pd.DataFrame,
) -> list[RenderableType]:
    """Return a table of progress and scores for each non-empty group.

    `runs` covers the whole sweep, and `evaluated` holds the rounds that have a `score`.
    """
    setting_keys = swept_keys[:_MAX_KEYS]
    score_heading = " or ".join(map(scores.title, scores.primary_metrics(runs)))
    curves = evaluated[evaluated["run_id"].isin(list(latest))].groupby("run_id")["score"].agg(list)
    tables: list[RenderableType] = []
    for group in groups:
        if group.runs.empty:
            continue
        num_hidden = len(group.runs) - len(group.shown)
        title = f"{group.title} ({num_hidden} more)" if num_hidden else group.title
        headings = ["run", *setting_keys, "round", "loss", score_heading, "curve"]
        # The caption notes if the runs use only a subset of their dataset.
        table = Table(*headings, title=title, caption=Text(subsets.caption(group.runs)))
        for _, run in group.shown.iterrows():
            curve = curves.get(run["run_id"], [])  # The run's score at each evaluation
            last_round, loss = latest[run["run_id"]]
            total_rounds = run["steps"]
            # `measures.score` finds the run's metric in its settings. The metric decides on the
            # format, such as 81.2 for an accuracy and 0.812 for R².
            latest_score = (
                scores.format_score(measures.score(dict(run)), curve[-1]) if curve else "–"
            )
            cells = (
                run["run_id"],
                *(setting_cell(key, run[key]) for key in setting_keys),
                f"{last_round}/{total_rounds}",
                "–" if loss is None else f"{loss:.3g}",
                latest_score,
                sparkline(curve),
            )
            table.add_row(*map(Text, cells))  # Rich would parse a string as markup.
        tables.append(table)
    return tables


def _waiting_table(plan: planned.Planned, stored_ids: Collection[str]) -> list[RenderableType]:
    """Return a table of the planned runs that have not started, if there are any."""
    has_started = set(stored_ids)
    run_ids = [run_id for run_id in plan.runs if run_id not in has_started]
    if not run_ids:
        return []
    num_hidden = len(run_ids) - MAX_ROWS
    keys = plan.swept_keys[:_MAX_KEYS]
    title = f"not started ({num_hidden} more)" if num_hidden > 0 else "not started"
    table = Table("run", *keys, title=title)
    for run_id in run_ids[:MAX_ROWS]:
        values = plan.shared | plan.runs[run_id]
        cells = [run_id, *(setting_cell(key, values.get(key)) for key in keys)]
        table.add_row(*map(Text, cells))
    return [table]


def _best_runs(
    place: files.Place, runs: pd.DataFrame, rounds: pd.DataFrame, evaluated: pd.DataFrame
) -> dict[str, pd.DataFrame]:
    """Return each task's best completed runs, by the title of their table.

    `evaluated` holds the rows of `rounds` that have a `score`.
    """
    # A sweep may have stored an objective in its folder: a result column, such as a loss, that
    # ranks its runs in place of the score. Without one, `objective` is None.
    options = objectives.with_saved(DEFAULTS, place)
    objective = objectives.current(evaluated if len(evaluated) else rounds, options)
    # `merits` has each run's final result, signed so that higher is better. With early stopping,
    # the final result is that of the best round, so `until_best` drops the rounds after it.
    if objective and objective.column in rounds:
        finals = until_best(rounds).groupby("run_id")[objective.column].last()
        merits = objective.sign * finals
        suffix = f" by {objective.column}"
    else:
        merits = until_best(evaluated).groupby("run_id")["score"].last()
        suffix = ""
    # From here on, the column `score` holds the merit, by which the runs are only sorted.
    completed = runs.assign(score=runs["run_id"].map(merits))[runs["status"] == "completed"]
    # Each task has one primary metric, such as accuracy or perplexity.
    primary_metrics = scores.primary_metrics(runs)
    best = {}
    for metric in primary_metrics:
        title = "best" if len(primary_metrics) == 1 else f"best {metric.title}"
        of_task = completed[scores.metric_names(completed) == metric.name]
        best[title + suffix] = of_task.nlargest(MAX_ROWS, "score")
    return best


def sparkline(values: Sequence[float], width: int = 20) -> str:
    """Draw values as a text sparkline, clipped to the range from 0 to 1."""
    if len(values) > width:
        values = [values[int(i)] for i in np.linspace(0, len(values) - 1, width)]
    return "".join(BARS[int(np.clip(value * len(BARS), 0, len(BARS) - 1))] for value in values)
