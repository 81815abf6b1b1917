"""Select the lines of one panel of `rounds_curve`: a metric against the communication round.

`done` has the per-round results of completed runs. `table` is their summary from `sweep_summary`,
with one row per configuration: its `name`, its swept settings `keys`, and its number of completed
`runs`. Its last rows are the references, the baselines that the sweep declares for comparison.
"""

from __future__ import annotations

from collections.abc import Sequence

import pandas as pd
from matplotlib.axes import Axes

from fedscale.report.figures import legends
from fedscale.report.figures.axes import Panel
from fedscale.report.figures.lines import GREYS, legend_text, line_styles, names_of, records_of
from fedscale.report.figures.series import Series, Style
from fedscale.report.values import cross_validation
from fedscale.store.searches import baselines


def learning_curves(
    done: pd.DataFrame,
    table: pd.DataFrame,
    keys: Sequence[str],
    panel: Panel,
    folds: cross_validation.FoldsByDataset,
) -> list[Series]:
    """Return one metric's mean by round for each row of the summary table that has recorded it."""
    num_swept = int((~table["reference"]).sum())  # The references are the last rows.
    num_references = len(table) - num_swept
    # The labels omit the method if all swept lines have the same one and differ in their settings.
    shows_names = not keys or table["name"].iloc[:num_swept].nunique() > 1
    styles = line_styles(table[["name", *keys]].iloc[:num_swept])  # (colour, dash style) pairs
    styles += [(GREYS[index % len(GREYS)], "--") for index in range(num_references)]
    curves = []
    for row, (color, dashes) in zip(table.to_dict("records"), styles, strict=True):
        reference = bool(row["reference"])
        values = [row[name] for name in ("name", *keys)]
        line_rounds = records_of(done, reference, ["name", *keys], values)  # this line's rounds
        line_rounds = cross_validation.seed_means(line_rounds, ["round"], [panel.recorded], folds)
        if line_rounds.empty:
            continue
        label_keys = ["name", *keys] if shows_names or reference else keys
        label = legend_text([row[name] for name in label_keys], label_keys, [row["runs"]])
        by_round = line_rounds.groupby("round")[panel.recorded]
        mean = panel.factor * by_round.mean()
        std = panel.factor * by_round.std()
        style = Style(legends.color(names_of(label, values), color), dashes, label=label)
        is_stored = baselines.own_rows(line_rounds).empty
        curves.append(Series(mean.index, mean, std, style, is_stored))
    return curves


def shade_attack(axes: Axes, done: pd.DataFrame) -> None:
    """Shade the rounds of an attack that begins late or ends early, if all attacks share them."""
    # `reindex` gives null columns if no run has an attack.
    windows = done.reindex(columns=["attack.first_round", "attack.last_round"])
    windows = windows.dropna().drop_duplicates()
    if len(windows) != 1:
        return
    first, last = windows.iloc[0]
    end = done["round"].max()
    last = min(last or end, end)  # 0 means that the attack never ends.
    if first > 1 or last < end:
        axes.axvspan(first - 0.5, last + 0.5, color="0.9", zorder=0, label="rounds of the attack")
