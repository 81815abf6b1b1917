"""What the sweeps in a results folder are doing now, from their records alone."""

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
from fedscale.report import scores
from fedscale.report.tables import cell, endings, varying_keys
from fedscale.tasks import measures

BARS = "▁▂▃▄▅▆▇█"
SHOWN = 8
"""Rows of each table."""


def watch(results: files.Place, names: Sequence[str], every: float, once: bool) -> None:
    """Print the state of sweeps, again every few seconds unless `once`.

    Raises:
        StoreError: a folder cannot be read.
    """
    console = Console()
    if once or not console.is_terminal:
        console.print(picture(results, names))
        return
    with Live(picture(results, names), console=console, auto_refresh=False, screen=True) as live:
        while console.is_terminal:  # until it is closed
            time.sleep(every)
            live.update(picture(results, names), refresh=True)


def picture(results: files.Place, names: Sequence[str]) -> RenderableType:
    """Return what is to be said of each sweep."""
    return Group(*(part for name in names for part in state(files.join(results, name), name)))


def state(place: files.Place, name: str) -> list[RenderableType]:
    """Return a sweep's counts, the runs that are alive, the best ones and those that failed."""
    runs, rounds = load(place, "runs"), load(place, replaced=True)
    alive = load(place, "runs", {"status": "running"}, replaced=True)
    plan = _plan(place)
    asked = f" of {plan['runs']}" if plan else ""
    goes_on = name == RUNS or lock.is_locked(place)  # nobody keeps others from single runs
    counts, left = endings(runs), ""
    if len(alive):
        left = _left(plan, runs, rounds) if goes_on else "; no sweep writes here now"
    if not goes_on:
        counts = counts.replace("running", "unfinished")
    parts: list[RenderableType] = [Text(f"{name}: {len(runs)}{asked} runs: {counts}{left}")]
    keys = varying_keys(runs)[:3]
    measured = rounds.assign(score=scores.measured(rounds)).dropna(subset="score")
    curves = measured.groupby("run_id")["score"].agg(list)
    last = rounds.groupby("run_id")["round"].max()
    score = runs["run_id"].map({run: curve[-1] for run, curve in curves.items()})
    done, tasks = runs.assign(score=score)[runs["status"] == "completed"], scores.of(runs)
    tables = {"running" if goes_on else "unfinished": alive}
    for task in tasks:
        of_task = done[scores.by_run(done) == task.name].nlargest(SHOWN, "score")
        tables["best" if len(tasks) == 1 else f"best {task.title}"] = of_task
    for title, chosen in tables.items():
        if not len(chosen):
            continue
        more = f" ({len(chosen) - SHOWN} more)" if len(chosen) > SHOWN else ""
        headings = ["run", *keys, "round", " or ".join(map(scores.title, tasks)), "curve"]
        table = Table(*headings, title=title + more)
        for _, run in chosen.head(SHOWN).iterrows():
            curve = curves.get(run["run_id"], [])
            table.add_row(
                run["run_id"],
                *(cell(run[key]) for key in keys),
                f"{last.get(run['run_id'], 0)}/{run['steps']}",
                scores.shown(measures.score(dict(run)), curve[-1]) if curve else "–",
                bars(curve),
            )
        parts.append(table)
    for _, run in runs[runs["status"].isin(["failed", "diverged"])].tail(SHOWN).iterrows():
        parts.append(Text(f"{run['run_id']}: {run['status']}: {run['reason']}"))
    return parts


def bars(values: Sequence[float], width: int = 20) -> str:
    """Draw a curve from 0 to 1 as a row of bars."""
    if len(values) > width:
        values = [values[int(i)] for i in np.linspace(0, len(values) - 1, width)]
    return "".join(BARS[min(len(BARS) - 1, int(value * len(BARS)))] for value in values)


def _plan(place: files.Place) -> dict[str, Any]:
    """Return what the sweep set out to do: `runs` in all, `rounds` that were left, `since`.

    `begun` has the runs that went on, and their rounds until then.
    """
    content = files.read_bytes(place, "_plan.json")
    try:
        return dict(json.loads(content)) if content else {}
    except ValueError:
        return {}


def _left(plan: dict[str, Any], runs: pd.DataFrame, rounds: pd.DataFrame) -> str:
    """Say how long the rounds that are left take, at the speed of those since the start."""
    begun = plan.get("begun", {})
    mine = {*runs.loc[runs["start"] >= plan.get("since", "9"), "run_id"], *begun}
    done = int(rounds["run_id"].isin(mine).sum()) - sum(begun.values())
    if done <= 0:
        return ""
    passed = (pd.Timestamp.now("UTC") - pd.Timestamp(plan["since"])).total_seconds()
    return f"; about {max(0, plan['rounds'] - done) * passed / done / 60:.0f} min left"
