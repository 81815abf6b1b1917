"""Compare the values of a setting after equal training and after equal traffic.

SSD-FL's periods change the cost of a cycle, so final scores favour the longest period. `done` has
one row per completed run and round, and a column `score` that is NaN without an evaluation.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import pandas as pd

from fedscale.report.figures.axes import split_label
from fedscale.report.figures.canvas import PageFigure, canvas, finish
from fedscale.report.figures.lines import lines
from fedscale.report.page import SCREEN, Page
from fedscale.report.table.cells import Style, format_column
from fedscale.report.table.model import Cell, TextTable
from fedscale.report.table.samples import Sample
from fedscale.report.tables import format_cell, method_title
from fedscale.report.values import scores
from fedscale.report.values.finals import running_total
from fedscale.tasks.measures import Measure

COSTS = {"gradient_steps": "steps", "bytes_sent": "bytes"}


def _evaluations(done: pd.DataFrame) -> pd.DataFrame:
    """Return the evaluated rounds, with the costs so far in place of each round's costs."""
    done = done.sort_values("round", kind="stable")
    # Stored runs may lack the count of steps.
    totals = {cost: running_total(done, cost) if cost in done else np.nan for cost in COSTS}
    return done.assign(**totals).dropna(subset="score")


def scores_at_equal_cost(done: pd.DataFrame, key: str, row_keys: Sequence[str]) -> pd.DataFrame:
    """Return each run's interpolated score at each budget, or NaN before its first evaluation.

    A budget is the smallest total of the runs that differ only in `key`. It is taken per seed,
    because the seed draws the graph. A seed that lacks a value of `key` is left out.
    """
    rows = []
    for _, compared in _evaluations(done).groupby([*row_keys], dropna=False, observed=True):
        for _, of_seed in compared.groupby("seed"):
            if of_seed[key].nunique() < max(2, compared[key].nunique()):
                continue
            runs = of_seed.groupby("run_id", observed=True)
            for cost in COSTS:
                budget = runs[cost].max().min(skipna=False)
                for _, run in runs:
                    score = np.interp(budget, run[cost], run["score"], left=np.nan)
                    names = run[[*row_keys, key, "seed"]].iloc[0].to_dict()
                    rows.append({**names, "cost": cost, "budget": budget, "score": score})
    return pd.DataFrame(rows)


def table(values: pd.DataFrame, key: str, row_keys: Sequence[str], measure: Measure) -> TextTable:
    """Lay out `scores_at_equal_cost`, with one column per cost and value of `key`.

    The last of `row_keys` is "method".
    """
    levels = sorted(values[key].unique())
    style = Style(best="max", decimals=scores.decimals(measure.percent))
    body = []
    for names, of_row in values.groupby([*row_keys], dropna=False):
        *settings, method = names
        cells = [*(Cell(format_cell(value)) for value in settings), Cell(method_title(method))]
        for cost in COSTS:
            known = of_row[of_row["cost"] == cost].dropna(subset="score")
            samples = {}
            for level in levels:
                runs = known[known[key] == level]
                shown = measure.factor * runs["score"]
                samples[level] = Sample(dict(zip(runs["seed"], shown, strict=True)))
            cells += format_column(samples, style, seeds=values["seed"].nunique()).values()
        body.append(cells)
    short_key = key.rpartition(".")[2]
    return TextTable(
        stubs=[*row_keys],
        headings=[
            (f"equal {unit}", f"{short_key}={format_cell(level)}")
            for unit in COSTS.values()
            for level in levels
        ],
        rows=body,
        caption="Scores are interpolated at the total cost of the row's cheapest run with the same "
        "seed. A dash means that a run had no evaluation yet, or did not record the cost. A seed "
        "is left out of a row unless all of its runs there completed.",
        title=f"At equal cost: {scores.title(measure)}",
        data=values,
    ).literal()


def figure(
    done: pd.DataFrame, key: str, measure: Measure, title: str, page: Page = SCREEN
) -> PageFigure:
    """Plot the score against the steps and against the bytes, with one line per value of `key`."""
    drawing, panels = canvas(title, page, shared=False)
    for color, name, rows in lines(_evaluations(done), key):
        means = rows.groupby("round")[["score", *COSTS]].mean()
        for axes, (cost, unit) in zip(panels, COSTS.items(), strict=True):
            axes.plot(means[cost], measure.factor * means["score"], color=color, label=name)
            axes.set_xlabel(f"{unit} of all clients")
    panels[0].set_ylabel(split_label(measure, done))
    return finish(drawing, panels[0], f"{key} (mean over seeds)", note="")
