"""The score over cycles, and cycles to a threshold (SSD-FL's figures and tables)."""

from __future__ import annotations

import re
from collections.abc import Sequence

import numpy as np
import pandas as pd
from matplotlib.figure import Figure
from rich.table import Table

from fedscale.records import files
from fedscale.records.loading import load
from fedscale.report import scores
from fedscale.report.axes import count_along, score_label
from fedscale.report.canvas import canvas, finish, mean_band, save
from fedscale.report.layout import new_table
from fedscale.report.lines import lines
from fedscale.report.networks import network_picture
from fedscale.report.report import report, show_table
from fedscale.report.tables import at, cell, completed, ended, settings, text, varying_keys
from fedscale.report.titles import describe
from fedscale.tasks.measures import Measure

SHARES = (0.8, 0.95)
"""Thresholds, as shares of the best final score of a setting's methods."""


def cycles_to(rounds: pd.DataFrame, threshold: float) -> pd.Series:
    """Return per run the first cycle whose score is at least `threshold`.

    NaN for runs that have none, or that did not complete.

    Args:
        rounds: `fedscale.load(folder)`; rounds that were not measured are passed over.
        threshold: a score, as recorded: of an accuracy a share of the test images.
    """
    reached = rounds[(rounds["status"] == "completed") & (scores.measured(rounds) >= threshold)]
    first = reached.groupby("run_id", observed=True)["cycle"].min()
    return first.reindex(rounds["run_id"].unique())


def threshold_table(rounds: pd.DataFrame, keys: Sequence[str]) -> pd.DataFrame:
    """Set methods beside each other by the cycles they need.

    Args:
        rounds: of runs that ended, see `tables.ended`.
        keys: configuration keys that make a setting.

    Returns:
        One row per setting, threshold and method: the keys, threshold (a score, as recorded),
        method, cycles (mean over the seeds that reach it), std, reached (seeds), runs (seeds).
    """
    rows = []
    for values, setting in settings(rounds, keys):
        done = setting.assign(score=scores.measured(setting)).dropna(subset="score")
        done = done[done["status"] == "completed"]
        if done.empty:
            continue
        last = done.groupby("run_id", observed=True)["cycle"].transform("max")
        best = done[done["cycle"] == last].groupby("method")["score"].mean().max()
        for share in SHARES:
            threshold = round(float(share * best), 2)
            for method, part in setting.groupby("method"):
                cycles = cycles_to(part, threshold)
                rows.append(
                    {
                        **dict(zip(keys, values, strict=True)),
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
    """Return the cases of the completed runs, `extreme` first."""
    cases = rounds.loc[rounds["status"] == "completed", "case"].unique()
    return sorted(map(str, cases), key=lambda case: case != "extreme")


def cycles_curve(
    rounds: pd.DataFrame,
    key: str,
    *,
    case: str | None = None,
    **_: object,
) -> Figure:
    """Draw the score against the cycle, a line per method, in the smallest and largest setting.

    Args:
        rounds: `fedscale.load(folder)`.
        key: the swept key; its first and last values get a panel each.
        case: which of the cases; None = extreme if there is such, else the first.
    """
    done = completed(rounds)
    case = cases(done)[0] if case is None else case
    shown = done[done["case"] == case]
    values = list(dict.fromkeys(shown[key].dropna()))
    values = sorted(values) if not isinstance(values[0], str) else values
    ends = (values[0], values[-1])
    shown = at(shown, {key: ends})
    score = scores.of(shown)[0]
    figure, panels = canvas(" · ".join(filter(None, (describe(shown), case))))
    for axes, value in zip(panels, ends, strict=True):
        for color, name, part in lines(shown, "method", apart=key):
            grouped = at(part, {key: value}).groupby("cycle")[score.mean]
            mean_band(axes, grouped, score.factor, color=color, label=name)  # also without runs
        axes.set_title(f"{key} = {text(value)}", fontsize="medium")
        count_along(axes, "cycle")
        axes.set_ylabel(score_label(score))
    return finish(figure, panels[0], "mean and standard deviation over seeds", "")


def cycles_report(results: str, sweep: str, key: str) -> list[str]:
    """Report a sweep of SSD-FL and its baselines over a key, as `report` does any."""
    written = report(results, sweep, key, cycles_curve, over_rounds=False)
    rounds = load(files.join(results, sweep))
    if not (rounds["status"] == "completed").any():
        return written
    keys = [key, *(name for name in varying_keys(rounds) if name != key)]
    table = threshold_table(ended(rounds, load(files.join(results, sweep), "runs")), keys)
    score = scores.of(rounds)[0]
    written += show_table(results, f"{sweep}_cycles", table, _render(table, keys, score))
    for case in cases(rounds)[1:]:
        stem = files.join(
            results, "figures", f"{sweep}_{re.sub('[^a-z0-9]+', '_', case.lower()) or 'others'}"
        )
        written += save(cycles_curve(rounds, key, case=case), stem)
    stem = files.join(results, "figures", f"{sweep}_network")
    return written + save(network_picture(files.join(results, sweep)), stem)


def _render(table: pd.DataFrame, keys: Sequence[str], score: Measure) -> Table:
    methods = list(dict.fromkeys(table["method"]))
    shown = new_table(
        "cycles to a threshold",
        "mean over the seeds that reach it; (reached of runs) where some do not; the least of a "
        "row is bold",
        [*keys, scores.title(score), *methods],
    )
    for values, part in table.groupby([*keys, "threshold"], dropna=False):
        own = part.set_index("method")
        full = own[own["reached"] == own["runs"]]["cycles"]
        least = full.min() if len(full) else np.nan
        cells = []
        for method in methods:
            if method not in own.index:  # no completed run yet
                cells.append("")
                continue
            row = own.loc[method]
            shown_as = "–" if not row["reached"] else f"{row['cycles']:.1f}"
            if row["reached"] < row["runs"]:
                shown_as += f" ({row['reached']} of {row['runs']})"
            cells.append(f"[bold]{shown_as}[/bold]" if row["cycles"] == least else shown_as)
        *setting, threshold = values
        limit = f"{score.factor * float(str(threshold)):.{0 if score.percent else 2}f}"
        shown.add_row(*(cell(value) for value in setting), limit, *cells)
    return shown
