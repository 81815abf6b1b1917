"""Figures that compare accuracy with communication cost, and robust aggregation with attacks.

`rounds` is the table from `fedscale.load`, with one row per run and round. Its dotted columns, such
as `local.lr`, hold the run's settings. A case is a named scenario of the sweep, and `merge.name` is
the aggregation rule. A `score` describes the task's primary metric: `score.mean` names its column
of means over clients, and `score.factor` converts it for display (100 for percentages).

`canvas` creates a figure with two panels, titled by `describe`, and `finish` adds the legend.
`lines` groups rows by configuration and yields (colour, name, rows).
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import pandas as pd
from matplotlib.figure import Figure

from fedscale.report import _worst_case, scores
from fedscale.report.axes import split_label
from fedscale.report.canvas import canvas, finish
from fedscale.report.escaping import plot_text
from fedscale.report.lines import lines
from fedscale.report.tables import completed_rounds, final_rounds, format_cell, varying_keys
from fedscale.report.titles import describe


def bytes_curve(rounds: pd.DataFrame, key: str = "case", **_: object) -> Figure:
    """Plot the primary metric, such as accuracy, against cumulative communication in megabytes.

    The first panel counts client uploads, and the second counts uploads plus downloads.
    """
    rounds = rounds.sort_values("round")
    traffic = rounds.reindex(columns=["bytes_sent", "bytes_downloaded"]).astype(float) / 1e6
    totals = traffic.groupby(rounds["run_id"], observed=True).cumsum()
    done = completed_rounds(rounds.assign(uploaded=totals["bytes_sent"], both=totals.sum(axis=1)))
    score = scores.primary_metrics(done)[0]
    figure, panels = canvas(describe(done), shared=False)
    labels = {"uploaded": "MB uploaded", "both": "MB uploaded and downloaded"}
    for axes, (column, label) in zip(panels, labels.items(), strict=True):
        for color, name, part in lines(done, key):
            means = part.groupby("round")[[column, score.mean]].mean()
            axes.plot(
                means[column], score.factor * means[score.mean], ".-", color=color, label=name
            )
        axes.set(xscale="log", xlabel=f"{label} by all clients", ylabel=split_label(score, done))
    return finish(figure, panels[0], "mean over seeds", "")


def score_and_bytes(rounds: pd.DataFrame, key: str = "case", **_: object) -> Figure:
    """Plot each method's final score beside its total upload, with one colour per value of `key`.

    Each method has one row, which stays legible with more methods than `bytes_curve` has colours.
    """
    final = final_rounds(completed_rounds(rounds))
    uploads = rounds.groupby("run_id", observed=True)["bytes_sent"].sum().astype(float) / 1e6
    score = scores.primary_metrics(final)[0]
    final["score"] = score.factor * final[score.mean]
    final["uploaded"] = uploads.loc[final["run_id"]].to_numpy()
    means = final.groupby([key, "method"], observed=True)[["score", "uploaded"]].mean()
    order = means["score"].groupby("method", observed=True).max().sort_values().index
    figure, panels = canvas(describe(final), shared=False)
    labels = split_label(score, final), "MB uploaded by all clients"
    # Iterating over `means` gives its two columns, one for each panel.
    for axes, column, label in zip(panels, means, labels, strict=True):
        for value, part in means[column].groupby(key, observed=True):
            values = part.droplevel(key).reindex(order)
            axes.plot(
                values.to_numpy(), range(len(order)), "o", alpha=0.8, label=format_cell(value)
            )
        axes.set_yticks(range(len(order)), [plot_text(str(name)) for name in order])
        axes.set(xlabel=label)
    panels[1].set_xscale("symlog", linthresh=0.1)  # Local-only training uploads nothing.
    panels[1].set_xlim(-0.02, 2 * max(0.1, means["uploaded"].max()))
    return finish(figure, panels[0], "mean over seeds", "")


def rule_table(
    rounds: pd.DataFrame,
    key: str = "case",
    order: Sequence[object] = (),
    runs: pd.DataFrame | None = None,
    **_: object,
) -> Figure:
    """Draw a heat map of the mean final score by aggregation rule (rows) and `key` (columns).

    If attacks ran at several strengths, each attack has one column, with each row's worst strength.
    """
    final = final_rounds(rounds)
    # The selection is empty unless some attack ran at several strengths.
    worst_run_ids = _worst_case.select(rounds, rounds if runs is None else runs)
    if len(worst_run_ids):
        final = final[final["run_id"].isin(worst_run_ids)]
        final = final.assign(case=final["attack.name"].fillna("no attack"))
        key = "case"
    score = scores.primary_metrics(final)[0]
    table = _means_by_rule(final, score.mean, key, order)
    # The narrow second panel holds the colour bar.
    figure, (axes, bar) = canvas(describe(final), shared=False, widths=(40, 1))
    image = axes.imshow(score.factor * table.to_numpy(float), cmap="Blues", aspect="auto")
    for (row, column), value in np.ndenumerate(table.to_numpy(float)):
        text = "no result" if np.isnan(value) else scores.format_score(score, value)
        is_dark = np.asarray(image.norm(score.factor * value)) > 0.6
        color = "white" if is_dark else "black"
        axes.text(column, row, text, ha="center", va="center", color=color)
    axes.set_xticks(range(table.shape[1]), [plot_text(str(name)) for name in table.columns])
    axes.set_yticks(range(len(table)), [plot_text(name) for name in table.index])
    strength = " at its worst strength" if len(worst_run_ids) else ""
    axes.set_xlabel(f"attack{strength} (mean over completed seeds)")
    axes.grid(visible=False)
    figure.colorbar(image, cax=bar, label=split_label(score, final))
    return figure


def _means_by_rule(
    final: pd.DataFrame, score_column: str, key: str, order: Sequence[object]
) -> pd.DataFrame:
    """Return the mean score with a row per aggregation rule and a column per value of `key`.

    The columns in `order` come first.
    """
    # A cell must not average different configurations, so a setting that varies within a cell
    # becomes part of the row's name.
    row_keys = ["merge.name"]
    for name in varying_keys(final):
        cells = final.groupby([key, *row_keys], observed=True, dropna=False)
        if cells[name].nunique().max() > 1:
            row_keys.append(name)
    rows = [", ".join(map(format_cell, row)) for row in final[row_keys].itertuples(index=False)]
    table = final.assign(row=rows).pivot_table(
        values=score_column, index="row", columns=key, observed=True
    )
    return table[[name for name in dict.fromkeys([*order, *table]) if name in table]]
