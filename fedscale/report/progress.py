"""What a score takes: rounds, and bytes that all clients together have sent until then."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import cycle

import numpy as np
import pandas as pd
from matplotlib.figure import Figure
from rich.table import Table

from fedscale.records import files
from fedscale.records.loading import load
from fedscale.report import scores
from fedscale.report.axes import count_along, score_label
from fedscale.report.canvas import canvas, finish
from fedscale.report.layout import new_table
from fedscale.report.lines import LOOKS
from fedscale.report.report import report, show_table
from fedscale.report.tables import cell, ended, settings, varying_keys
from fedscale.report.titles import describe
from fedscale.tasks.measures import Measure

SHARE = 0.95
"""Of the final score of a setting's weakest method: what all methods of it reach."""


def progress(rounds: pd.DataFrame) -> pd.DataFrame:
    """Return the measured rounds of completed runs with `score`, and `sent`: MB since round 1."""
    done = rounds[rounds["status"] == "completed"].sort_values("round", kind="stable")
    sent = done.groupby("run_id", observed=True)["bytes_sent"].cumsum() / 1e6
    return done.assign(sent=sent, score=scores.measured(done)).dropna(subset="score")


def progress_table(rounds: pd.DataFrame, keys: Sequence[str] = ()) -> pd.DataFrame:
    """Set methods beside each other at an equal score, and at equal bytes.

    Args:
        rounds: of runs that ended, see `tables.ended`.
        keys: configuration keys that make a setting; () = there is one.

    Returns:
        One row per setting and method: the keys, method; accuracy (or the name of the task's
        score), which all methods reach, as recorded, rounds and sent (MB) until then, means over
        the seeds that reach it, and reached, their number; budget, the MB of the run that sent
        least, accuracy_then, the mean score when so much was sent, on a line between the
        measurements around it (null if a run was not measured by then); runs, also those that
        diverged or failed.
    """
    rows = []
    for values, every in settings(rounds, keys) if keys else [((), rounds)]:
        setting = progress(every)
        last = setting.groupby("run_id", observed=True).tail(1)
        name = scores.of(every)[0].name
        common = SHARE * last.groupby("method", observed=True)["score"].mean().min()
        budget = last["sent"].min()
        for method, own in setting.groupby("method", observed=True, sort=False):
            first = own[own["score"] >= common].groupby("run_id", observed=True).head(1)
            then = [
                np.interp(budget, run["sent"], run["score"], left=np.nan)
                for _, run in own.groupby("run_id", observed=True)
            ]
            rows.append(
                {
                    **dict(zip(keys, values, strict=True)),
                    "method": method,
                    name: common,
                    "rounds": first["round"].mean(),
                    "sent": first["sent"].mean(),
                    "reached": len(first),
                    "budget": budget,
                    f"{name}_then": float(np.mean(then)),
                    "runs": every.loc[every["method"] == method, "run_id"].nunique(),
                }
            )
    return pd.DataFrame(rows)


def progress_curve(
    rounds: pd.DataFrame,
    key: str = "method",
    **_: object,
) -> Figure:
    """Draw the score against the round, and against the bytes sent since round 1.

    Args:
        rounds: `fedscale.load(folder)`.
        key: each method gets a line per value of it, and of other keys that vary.

    Raises:
        ValueError: no completed run.
    """
    measured = progress(rounds)
    if measured.empty:
        raise ValueError("no completed run in the records: nothing to draw")
    score = scores.of(measured)[0]
    figure, panels = canvas(describe(measured), shared=False)
    names = list(dict.fromkeys(["method", key, *varying_keys(measured)]))
    for (color, style), (values, part) in zip(
        cycle(LOOKS), measured.groupby(names, sort=False, observed=True, dropna=False), strict=False
    ):
        means = part.groupby("round")[["score", "sent"]].mean().reset_index()
        label = ", ".join(cell(value) for value in values)
        for axes, x in zip(panels, ("round", "sent"), strict=True):
            y = score.factor * means["score"]
            axes.plot(means[x], y, color=color, linestyle=style, label=label)
            axes.set_ylabel(score_label(score))
    count_along(panels[0], "round")
    panels[1].set_xlabel("MB sent by all clients")
    totals = measured.groupby("run_id", observed=True)["sent"].max()
    if totals.min() > 0 and totals.max() > 30 * totals.min():
        panels[1].set_xscale("log")
    return finish(figure, panels[0], "mean over seeds", "")


def progress_report(results: str, sweep: str, *keys: str) -> list[str]:
    """Report methods that differ in what a round costs, as `report` does any."""
    written = report(results, sweep, keys or "method", progress_curve, over_rounds=False)
    rounds = load(files.join(results, sweep))
    if not (rounds["status"] == "completed").any():
        return written
    names = list(dict.fromkeys([*keys, *varying_keys(rounds)]))
    table = progress_table(ended(rounds, load(files.join(results, sweep), "runs")), names)
    shown = _render(table, names, scores.of(rounds)[0])
    return written + show_table(results, f"{sweep}_progress", table, shown)


def _render(table: pd.DataFrame, keys: Sequence[str], score: Measure) -> Table:
    title = scores.title(score)
    shown = new_table(
        f"at equal {score.title}, and at equal bytes",
        f"rounds and MB until a value of {score.title} that all methods reach, over the seeds that "
        f"do; {score.title} once as much is sent as the thriftiest run sends in all",
        [*keys, "method", f"to {title}", "rounds", "MB", "after MB", title],
    )
    for row in table.to_dict("records"):
        seeds = "" if row["reached"] == row["runs"] else f" ({row['reached']} of {row['runs']})"
        shown.add_row(
            *(cell(row[name]) for name in (*keys, "method")),
            scores.shown(score, row[score.name]),
            f"{cell(row['rounds'])}{seeds}",
            cell(row["sent"]),
            cell(row["budget"]),
            cell(score.factor * row[f"{score.name}_then"]),
        )
    return shown
