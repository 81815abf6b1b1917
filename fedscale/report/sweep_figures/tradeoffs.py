"""Figures that compare accuracy with communication cost, and robust aggregation with attacks.

Each public function draws one figure from `rounds`, the table from `fedscale.load` with one row per
run and round. Its dotted columns, such as `local.lr`, hold the run's settings. `key` names the
column whose values are compared. By default this is "case", the name of a scenario of the sweep.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import pandas as pd

from fedscale.report.escaping import plot_text
from fedscale.report.figures.axes import split_label
from fedscale.report.figures.canvas import PageFigure, canvas, finish
from fedscale.report.figures.lines import lines
from fedscale.report.figures.titles import describe
from fedscale.report.options import DEFAULTS, ReportOptions
from fedscale.report.summary import worst_case
from fedscale.report.tables import completed_rounds, final_rounds, format_cell, varying_keys
from fedscale.report.values import scores


def bytes_curve(
    rounds: pd.DataFrame, key: str = "case", *, options: ReportOptions = DEFAULTS, **_: object
) -> PageFigure:
    """Plot the primary metric, such as accuracy, against cumulative communication in megabytes.

    The first panel counts client uploads, and the second counts uploads plus downloads.
    """
    rounds = rounds.sort_values("round")
    megabytes = rounds.reindex(columns=["bytes_sent", "bytes_downloaded"]).astype(float) / 1e6
    cumulative = megabytes.groupby(rounds["run_id"], observed=True).cumsum()
    rounds = rounds.assign(uploaded=cumulative["bytes_sent"], both=cumulative.sum(axis=1))
    done = completed_rounds(rounds)  # the evaluated rounds of completed runs
    # `score` describes the primary metric. `score.mean` names the column with its mean over
    # clients, and `score.factor` converts it for display (100 for percentages).
    score = scores.primary_metrics(done)[0]
    # The figure has two panels with separate x axes, and a title that describes the runs.
    figure, panels = canvas(describe(done), options.page, shared=False)
    labels = {"uploaded": "MB uploaded", "both": "MB uploaded and downloaded"}
    for axes, (column, label) in zip(panels, labels.items(), strict=True):
        # `lines` groups the rows by configuration, and gives each a colour and a legend entry.
        for color, name, rows in lines(done, key):
            means = rows.groupby("round")[[column, score.mean]].mean()
            axes.plot(
                means[column], score.factor * means[score.mean], ".-", color=color, label=name
            )
        axes.set(xscale="log", xlabel=f"{label} by all clients", ylabel=split_label(score, done))
    # `finish` adds a legend with this title for the lines of the first panel.
    return finish(figure, panels[0], title="mean over seeds", note="")


def score_and_bytes(
    rounds: pd.DataFrame, key: str = "case", *, options: ReportOptions = DEFAULTS, **_: object
) -> PageFigure:
    """Plot each method's final score beside its total upload, with one colour per value of `key`.

    Each method has one row, which stays legible with more methods than `bytes_curve` has colours.
    """
    final = final_rounds(completed_rounds(rounds))  # one row per completed run
    uploads = rounds.groupby("run_id", observed=True)["bytes_sent"].sum().astype(float) / 1e6
    score = scores.primary_metrics(final)[0]
    title = describe(final)
    final["score"] = score.factor * final[score.mean]
    final["uploaded"] = uploads.loc[final["run_id"]].to_numpy()
    final["method"] = _row_names(final, "method", key)
    means = final.groupby([key, "method"], observed=True)[["score", "uploaded"]].mean()
    # The methods are sorted by their best score over all values of `key`, with the best at the top.
    methods = means["score"].groupby("method", observed=True).max().sort_values().index
    positions = range(len(methods))
    figure, panels = canvas(title, options.page, shared=False)
    labels = {"score": split_label(score, final), "uploaded": "MB uploaded by all clients"}
    for axes, (column, label) in zip(panels, labels.items(), strict=True):
        for key_value, group in means[column].groupby(key, observed=True):
            by_method = group.droplevel(key).reindex(methods)
            axes.plot(by_method.to_numpy(), positions, "o", alpha=0.8, label=format_cell(key_value))
        axes.set_yticks(positions, [plot_text(str(name)) for name in methods])
        axes.set(xlabel=label)
    panels[1].set_xscale("symlog", linthresh=0.1)  # Local-only training uploads nothing.
    panels[1].set_xlim(-0.02, 2 * max(0.1, means["uploaded"].max()))
    return finish(figure, panels[0], title="mean over seeds", note="")


def rule_table(
    rounds: pd.DataFrame,
    key: str = "case",
    order: Sequence[object] = (),
    runs: pd.DataFrame | None = None,
    options: ReportOptions = DEFAULTS,
) -> PageFigure:
    """Draw a heat map of the mean final score by aggregation rule (rows) and `key` (columns).

    If attacks ran at several strengths, each attack has one column, with each row's worst strength.
    """
    final = final_rounds(rounds)
    # `select` returns the IDs of the runs at each configuration's most harmful attack strength, or
    # none unless an attack ran at several strengths. Unlike `rounds`, the table `runs` also has the
    # runs that ended before they stored a round.
    worst_run_ids = worst_case.select(rounds, rounds if runs is None else runs, options)
    has_several_strengths = len(worst_run_ids) > 0
    if has_several_strengths:  # The attacks' names replace `key` as the columns.
        final = final[final["run_id"].isin(worst_run_ids)]
        final = final.assign(case=final["attack.name"].fillna("no attack"))
        key = "case"
    score = scores.primary_metrics(final)[0]
    table = _means_by_rule(final, score.mean, key, order)
    # The narrow second panel holds the colour bar.
    figure, (axes, bar) = canvas(describe(final), options.page, shared=False, widths=(40, 1))
    image = axes.imshow(score.factor * table.to_numpy(float), cmap="Blues", aspect="auto")
    for (row, column), value in np.ndenumerate(table.to_numpy(float)):
        text = "no result" if np.isnan(value) else scores.format_score(score, value)
        is_dark = np.asarray(image.norm(score.factor * value)) > 0.6
        color = "white" if is_dark else "black"
        axes.text(column, row, text, ha="center", va="center", color=color)
    axes.set_xticks(range(table.shape[1]), [plot_text(str(name)) for name in table.columns])
    axes.set_yticks(range(len(table)), [plot_text(name) for name in table.index])
    x_label = "attack at its worst strength" if has_several_strengths else "attack"
    axes.set_xlabel(f"{x_label} (mean over completed seeds)")
    axes.grid(visible=False)
    figure.colorbar(image, cax=bar, label=split_label(score, final))
    return figure


def _row_names(final: pd.DataFrame, row_key: str, key: str) -> list[str]:
    """Name each run's row by `row_key`, and by the settings that vary at one value of `key`.

    A cell thus never averages different configurations.
    """
    row_keys = [row_key]
    for setting in varying_keys(final):
        cells = final.groupby([key, *row_keys], observed=True, dropna=False)
        if cells[setting].nunique().max() > 1:
            row_keys.append(setting)
    rows = final[row_keys].itertuples(index=False)
    return [", ".join(map(format_cell, values)) for values in rows]


def _means_by_rule(
    final: pd.DataFrame, score_column: str, key: str, order: Sequence[object]
) -> pd.DataFrame:
    """Return the mean score with a row per aggregation rule and a column per value of `key`.

    The columns in `order` come first.
    """
    row_names = _row_names(final, "merge.name", key)
    table = final.assign(row=row_names).pivot_table(
        values=score_column, index="row", columns=key, observed=True
    )
    requested_first = dict.fromkeys([*order, *table.columns])  # without duplicates
    return table[[name for name in requested_first if name in table]]
