"""Draw one panel of `figures.rounds_curve`: a metric against the communication round.

`done` has the per-round results of completed runs. `table` is their summary from `sweep_summary`,
with one row per configuration: its `name`, its swept settings `keys`, and its number of completed
`runs`. Its last rows are the references, the baselines that the sweep declares for comparison.
"""

from __future__ import annotations

from collections.abc import Sequence

import pandas as pd
from matplotlib import rcParams
from matplotlib.axes import Axes

from fedscale.report.figures import legends
from fedscale.report.figures.axes import Panel
from fedscale.report.figures.canvas import emphasis_options, mean_band
from fedscale.report.figures.lines import GREYS, legend_text, line_styles, names_of, records_of
from fedscale.report.results import cross_validation
from fedscale.store.searches import baselines


def draw_learning_curves(
    axes: Axes,
    done: pd.DataFrame,
    table: pd.DataFrame,
    keys: Sequence[str],
    panel: Panel,
    folds: cross_validation.FoldsByDataset,
) -> None:
    """Plot one metric against the round, with one line per row of the summary table."""
    num_swept = int((~table["reference"]).sum())  # The references are the last rows.
    num_references = len(table) - num_swept
    # The labels omit the method if all swept lines have the same one and differ in their settings.
    shows_names = not keys or table["name"].iloc[:num_swept].nunique() > 1
    styles = line_styles(table[["name", *keys]].iloc[:num_swept])  # (colour, dash style) pairs
    styles += [(GREYS[index % len(GREYS)], "--") for index in range(num_references)]
    # A benchmark comes with stored results, which a figure may show beside those of the runs that
    # the sweep has trained.
    shows_stored_results = _count_trained(done) < len(done)
    for row, (color, style) in zip(table.to_dict("records"), styles, strict=True):
        reference = bool(row["reference"])
        values = [row[name] for name in ("name", *keys)]
        line_rounds = records_of(done, reference, ["name", *keys], values)  # this line's rounds
        line_rounds = cross_validation.seed_means(line_rounds, ["round"], [panel.recorded], folds)
        if line_rounds.empty:
            continue
        label_keys = ["name", *keys] if shows_names or reference else keys
        label = legend_text([row[name] for name in label_keys], label_keys, [row["runs"]])
        is_trained = _count_trained(line_rounds) > 0
        # `emphasis_options` returns plot options that draw trained runs thicker than stored
        # results.
        usual_width = rcParams["lines.linewidth"]
        emphasis = emphasis_options(is_trained, usual_width) if shows_stored_results else {}
        # `mean_band` draws the mean over seeds, with a band of one standard deviation.
        mean_band(
            axes,
            line_rounds.groupby("round")[panel.recorded],
            panel.factor,
            color=legends.color(names_of(label, values), color),
            linestyle=style,
            marker="o",
            markersize=3,
            label=label,
            _faint=not is_trained,  # The band of a stored result is almost transparent.
            **emphasis,
        )


def _count_trained(rounds: pd.DataFrame) -> int:
    """Return the number of rows that do not come from a benchmark's stored results."""
    return len(baselines.own_rows(rounds))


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
