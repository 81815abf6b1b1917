"""Plot sweep results with matplotlib: learning curves, and final metrics against a setting.

`rounds` and `runs` are the tables from `fedscale.load`, with one row per round and per run. Their
dotted columns, such as `local.lr`, hold the run's settings. `table` is their summary from
`sweep_table`, with one row per configuration: its `name` (the method or label), its settings, its
number of completed `runs`, and each metric's mean and `*_std`. `reference` marks the baselines that
the sweep declares. `finals` has one row per completed run.

A `Panel` describes a plotted metric: its `column` in `table`, its column `recorded` in `rounds`,
and the `factor` that converts it for display. `canvas` creates a figure with two panels, titled by
`describe`, and `finish` adds a legend of the lines in one of them. `records_of` selects the rows
that belong to one line, and `legends.color` replaces a default colour by the user's, if any.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import cycle, product
from typing import Any

import numpy as np
import pandas as pd
from matplotlib import rcParams
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.transforms import ScaledTranslation

from fedscale.records import _baselines, schemas
from fedscale.report import _objective, legends
from fedscale.report.axes import (
    Panel,
    axis_label,
    is_wide,
    panels,
    score_label,
    set_integer_axis,
    set_x_scale,
    x_positions,
)
from fedscale.report.canvas import COLORS, _emphasis, _zoom_if_crowded, canvas, finish, mean_band
from fedscale.report.escaping import plot_text
from fedscale.report.lines import GREYS, legend_text, line_styles, names_of, records_of
from fedscale.report.tables import (
    _NOTHING_TO_DRAW,
    completed_rounds,
    format_value,
    summarize_runs,
    sweep_table,
    varying_keys,
)
from fedscale.report.titles import describe
from fedscale.tasks import measures

MARKERS = "osD"
"""Marker shapes. The next one is used when the colours repeat."""
MAX_LINES = 24
"""Maximum number of lines in a figure. Larger sweeps use a scatter plot or show only the best."""
_CHOSEN = "_chosen"
"""A copy of the column that `y` selects, which the summary table treats as an extra metric."""


def epsilon_curve(
    rounds: pd.DataFrame,
    key: str = "merge.epsilon",
    *,
    runs: pd.DataFrame | None = None,
    order: Sequence[Any] = (),
) -> Figure:
    """Plot final results against ε, the entropy regularization of optimal transport aggregation.

    The panels show the primary metric, such as accuracy, and how far apart a client's prompts are.
    The arguments are those of `sweep_curve`.
    """
    return sweep_curve(rounds, key, runs=runs, order=order, beside="prompt_spread")


def sweep_curve(
    rounds: pd.DataFrame,
    key: str,
    *,
    runs: pd.DataFrame | None = None,
    order: Sequence[Any] = (),
    beside: str = "consensus_error",
    y: str = "",
) -> Figure:
    """Plot the final primary metric (such as accuracy) and a second one against a swept setting.

    Lines show mean ± standard deviation over seeds, faint dots show single runs, and baselines are
    horizontal bands. Every value of another varying key gets a separate line; with too many lines,
    the figure becomes a scatter plot. Categorical values are not connected.

    Args:
        rounds: The per-round results, from `fedscale.load(folder)`.
        key: The configuration key on the x axis.
        runs: `fedscale.load(folder, "runs")`, to also count runs that stored no round.
        order: Categorical values from left to right; sorted by default.
        beside: The second panel's metric: "consensus_error", "prompt_spread" or "bytes_sent". If it
            is missing or constant, the fallbacks are consensus error, prompt spread and the local
            score. A `metric` component takes priority.
        y: A column of `rounds` whose last recorded value is plotted in the first panel.

    Raises:
        ValueError: The key is unknown or no run has completed.
    """
    if y:  # Filling forward puts each run's last recorded value into its final round.
        rounds = rounds.assign(**{_CHOSEN: rounds.groupby("run_id")[y].ffill()})
    table = sweep_table(rounds, key, runs=runs, order=order)
    finals = summarize_runs(rounds)
    if finals.empty:
        raise ValueError(_NOTHING_TO_DRAW)
    others = _line_keys(table, key, varying_keys(rounds if runs is None else runs))
    if len(table[["name", *others]].drop_duplicates()) > MAX_LINES:
        return configuration_scatter(table, [key, *others], describe(finals), y)
    curve = _Curve(table, finals, key, others)
    figure, all_axes = canvas(describe(finals))
    for axes, panel in zip(all_axes, _with_chosen(panels(finals, beside), y), strict=True):
        curve.draw(axes, panel)
        axes.set_ylabel(panel.label)
        axes.set_xlabel(axis_label(key))
        set_x_scale(axes, list(curve.position.items()))
        if not panel.is_score:
            _set_diagnostic_scale(axes, table, panel)
    legend = "mean ± standard deviation; faint dots: single runs" if table["runs"].max() > 1 else ""
    score_axes = all_axes[1 if y else 0]  # A method may lack `y`, but every method has a score.
    return finish(figure, score_axes, legend, _not_completed(table, [key, *others]))


def _set_diagnostic_scale(axes: Axes, table: pd.DataFrame, panel: Panel) -> None:
    """Make the y axis logarithmic for a wide range, or else start it at 0 if that hides nothing."""
    if is_wide(panel.factor * table[panel.column]):
        axes.set_yscale("log")
        return
    has_negatives = table[panel.column].min() < 0
    if not has_negatives:
        axes.set_ylim(0, 1.04 * axes.get_ylim()[1])  # Leave a margin above the data.


def _line_keys(table: pd.DataFrame, x_key: str, varying: Sequence[str]) -> list[str]:
    """Return the varying settings, other than the x axis, whose values get separate lines."""
    others = [name for name in varying if name != x_key]
    if not x_key.endswith(".name"):
        return others
    # The x axis selects a component, as `graph.name` does. A setting of it, such as `graph.degree`,
    # that has only one value per component is implied by the x axis and must not split a line.
    by_component = table.groupby(x_key, dropna=False)
    settings = [name for name in others if name.startswith(x_key.removesuffix("name"))]
    implied = [name for name in settings if by_component[name].nunique(dropna=False).max() == 1]
    return [name for name in others if name not in implied]


def _with_chosen(default: list[Panel], y: str) -> list[Panel]:
    """Return the default panels, or a panel for the column `y` beside the primary metric."""
    return [Panel(_CHOSEN, _CHOSEN, 1.0, plot_text(y)), default[0]] if y else default


class _Curve:
    """Plots a metric against one swept setting.

    `key` is that setting, and `others` are the other swept settings. Each combination of a method
    and their values gets a separate line.
    """

    def __init__(
        self, table: pd.DataFrame, finals: pd.DataFrame, key: str, others: Sequence[str]
    ) -> None:
        self.finals = finals
        self.key = key
        self.line_keys = ["name", *others]
        self.position = x_positions(table.loc[table["runs"] > 0, key].dropna())
        # A number is its own x coordinate, whereas a category's is its index.
        self.categorical = any(value != where for value, where in self.position.items())
        self.lines = table.groupby(["reference", *self.line_keys], dropna=False)
        self.offsets = self._line_offsets(table)

    def _line_offsets(self, table: pd.DataFrame) -> np.ndarray:
        """Return each line's shift along x, which puts the markers of one category side by side."""
        # Rows that lack the setting become horizontal bands, which need no shift.
        points = table[table[self.key].notna() & (table["runs"] > 0)]
        num_lines = len(points.drop_duplicates(["reference", *self.line_keys]))
        max_offset = 0.0
        if self.categorical and points[self.key].duplicated().any():
            max_offset = min(0.3, 0.09 * (num_lines - 1))  # Categories are 1 apart.
        return np.linspace(-1, 1, num_lines) * max_offset

    def draw(self, axes: Axes, panel: Panel) -> None:
        """Plot the metric that `panel` names: its mean over seeds, and a faint dot for each run."""
        swept_looks = cycle(product(MARKERS, COLORS))
        reference_looks = cycle(product(MARKERS, GREYS))
        offsets = iter(self.offsets)
        for (reference, *values), all_rows in self.lines:
            rows = all_rows[all_rows["runs"] > 0]
            if rows.empty:
                continue
            marker, color = next(reference_looks if reference else swept_looks)
            name = legend_text(values, self.line_keys, rows["runs"].tolist())
            color = legends.color(names_of(name, values), color)
            mean = panel.factor * rows[panel.column]
            # Costs have no column with a standard deviation.
            zeros = 0 * rows[panel.column]
            std = panel.factor * rows.get(f"{panel.column}_std", zeros)
            std = std.fillna(0.0)
            if rows[self.key].isna().all():
                _horizontal_band(axes, mean.iloc[0], std.iloc[0], color, name)
                continue
            offset = next(offsets)
            axes.errorbar(
                self._x(rows, offset),
                mean,
                yerr=std,
                marker=marker,
                capsize=3,
                label=name,
                zorder=3,
                color=color,
                linestyle=self._line_style(bool(reference)),
            )
            if rows["runs"].max() > 1:
                runs = records_of(self.finals, bool(reference), self.line_keys, values)
                _faint_dots(axes, self._x(runs, offset), panel.factor * runs[panel.recorded], color)

    def _x(self, rows: pd.DataFrame, offset: float) -> list[float]:
        return [self.position[value] + offset for value in rows[self.key]]

    def _line_style(self, is_reference: bool) -> str:
        if self.categorical:
            return ""  # Categories have no order, so they are not connected.
        return "--" if is_reference else "-"


def _horizontal_band(axes: Axes, mean: float, std: float, color: str, label: str) -> None:
    """Draw a configuration that lacks the setting on the x axis across the whole panel."""
    axes.axhline(mean, color=color, linestyle="--", label=label, zorder=1)
    axes.axhspan(mean - std, mean + std, color=color, alpha=0.15, linewidth=0, zorder=0)


def _faint_dots(axes: Axes, x: Sequence[float], y: pd.Series, color: str) -> None:
    """Draw each seed's result as a faint dot, just to the right of the marker for the mean."""
    assert axes.figure is not None
    right = ScaledTranslation(7 / 72, 0, axes.figure.dpi_scale_trans)  # 7 points, in inches
    # Matplotlib does not extend the axis for a plot with such a transform.
    axes.update_datalim([(0.0, float(value)) for value in y.dropna()], updatex=False)
    axes.plot(
        x,
        y,
        color=color,
        linestyle="",
        marker="o",
        markersize=4,
        markeredgewidth=0,
        alpha=0.4,
        transform=axes.transData + right,
    )


def configuration_scatter(
    table: pd.DataFrame, keys: Sequence[str], title: str, y: str = ""
) -> Figure:
    """Scatter-plot each configuration's primary metric against the first two swept settings.

    Args:
        table: The output of `sweep_table`.
        keys: The table's configuration keys.
        title: The figure's title.
        y: The name of the column that `sweep_curve` plots instead of the primary metric.
    """
    figure, all_axes = canvas(title, shared=False)
    # `measures.score` takes a run's settings, and gives the metric's name, title and factor.
    first_score_name = table.attrs["scores"][0]
    score = measures.score({"task.measures": first_score_name})
    column = _CHOSEN if y else score.name
    factor = 1.0 if y else score.factor
    best_word = "highest" if y else "best"  # It is unknown whether a higher `y` is better.
    done = table[table["runs"] > 0]
    x_keys = [*keys, *keys][:2]  # A single setting is drawn in both panels.
    for axes, key in zip(all_axes, x_keys, strict=True):
        position = x_positions(done[key].dropna())
        colors = cycle(COLORS)
        for (reference, name), rows in done.groupby(["reference", "name"]):
            label = f"{format_value(name)} ({len(rows)} configurations)"
            if reference or rows[key].isna().all():
                best = factor * rows[column].max()
                axes.axhline(best, color=next(colors), linestyle="--", label=f"{best_word} {label}")
                continue
            points = rows[rows[key].notna()]
            axes.errorbar(
                points[key].map(position),
                factor * points[column],
                yerr=factor * points[f"{column}_std"].fillna(0.0),
                linestyle="",
                marker="o",
                markersize=4,
                alpha=0.6,
                color=next(colors),
                label=label,
            )
        axes.set_xlabel(axis_label(key))
        split = table.attrs.get("split", "test")
        axes.set_ylabel(plot_text(y) or score_label(score, f"on the {split} set"))
        set_x_scale(axes, list(position.items()))
    note = "one point per configuration: mean ± standard deviation over seeds"
    return finish(figure, all_axes[0], note, _not_completed(table, keys))


def rounds_curve(
    rounds: pd.DataFrame,
    key: str | Sequence[str] = (),
    *,
    runs: pd.DataFrame | None = None,
    y: str = "",
) -> Figure:
    """Plot learning curves of the primary metric and one other, with a line per configuration.

    Lines show mean ± standard deviation over completed seeds, and baselines are dashed. For large
    sweeps, only the best configurations are drawn.

    Args:
        rounds: The per-round results, from `fedscale.load(folder)`.
        key: The swept setting or settings; by default, all that vary.
        runs: `fedscale.load(folder, "runs")`, to also count runs that stored no round.
        y: A column of `rounds` to plot in the first panel, for every round that recorded it.

    Raises:
        ValueError: A key is unknown or no run has completed.
    """
    table = sweep_table(rounds, key, runs=runs)
    columns = list(table.columns)
    # The swept settings are the columns between these two.
    keys = columns[columns.index("reference") + 1 : columns.index("runs")]
    done = completed_rounds(rounds)
    captions = []
    num_swept = int((~table["reference"]).sum())
    if num_swept > MAX_LINES:
        best = _objective.ranking(table)[~table["reference"]].nlargest(MAX_LINES // 2)
        table = table.loc[[*best.index, *table.index[table["reference"]]]]
        captions.append(f"the best {len(best)} of {num_swept:,} configurations")
    if table["runs"].max() > 1:
        captions.append("mean and standard deviation over seeds")
    figure, all_axes = canvas(describe(done))
    for axes, panel in zip(all_axes, _with_chosen(panels(done), y), strict=True):
        rows = done
        if panel.column == _CHOSEN:  # Plot every round of a completed run that has recorded `y`.
            rows = rounds.assign(**{_CHOSEN: rounds[y]})
            rows = rows[rows["status"].eq("completed") & rows[y].notna()]
        _draw_rounds(axes, rows, table, keys, panel)
        _shade_attack(axes, done)
        if panel.is_score:
            _zoom_if_crowded(axes)
        set_integer_axis(axes, "communication round")
        axes.set_ylabel(panel.label)
        if panel.column == "consensus_error" and is_wide(done[panel.recorded]):
            axes.set_yscale("log")
        low, high = axes.get_ylim()
        if high - low < 1e-4 * high:  # Do not magnify rounding noise.
            axes.set_ylim(0, 1.5 * high)
    score_axes = all_axes[1 if y else 0]
    return finish(figure, score_axes, "; ".join(captions), _not_completed(table, keys))


def _shade_attack(axes: Axes, done: pd.DataFrame) -> None:
    """Shade the rounds of an attack that begins late or ends early, if all attacks share them."""
    windows = done.reindex(columns=["attack.first_round", "attack.last_round"])
    windows = windows.dropna().drop_duplicates()
    if len(windows) != 1:
        return
    first, last = windows.iloc[0]
    end = done["round"].max()
    last = min(last or end, end)  # 0 means that the attack never ends.
    if first > 1 or last < end:
        axes.axvspan(first - 0.5, last + 0.5, color="0.9", zorder=0, label="rounds of the attack")


def _draw_rounds(
    axes: Axes,
    done: pd.DataFrame,
    table: pd.DataFrame,
    keys: Sequence[str],
    panel: Panel,
) -> None:
    """Plot one metric against the round, with one line per row of the summary table."""
    num_swept = int((~table["reference"]).sum())  # The references are the last rows.
    shows_names = not keys or table["name"].iloc[:num_swept].nunique() > 1
    styles = line_styles(table[["name", *keys]].iloc[:num_swept])
    styles += [(GREYS[index % len(GREYS)], "--") for index in range(len(table) - num_swept)]
    # A benchmark's stored baselines were not trained in this sweep, and are drawn more faintly.
    # `own_rows` selects the other rows, which the sweep has trained itself.
    has_stored = len(_baselines.own_rows(done)) < len(done)
    for row, (color, style) in zip(table.to_dict("records"), styles, strict=True):
        reference = bool(row["reference"])
        values = [row[name] for name in ("name", *keys)]
        line_rounds = records_of(done, reference, ["name", *keys], values)
        if line_rounds.empty:
            continue
        label_keys = ["name", *keys] if shows_names or reference else keys
        label = legend_text([row[name] for name in label_keys], label_keys, [row["runs"]])
        is_own = len(_baselines.own_rows(line_rounds)) > 0
        emphasis = _emphasis(is_own, rcParams["lines.linewidth"]) if has_stored else {}
        mean_band(
            axes,
            line_rounds.groupby("round")[panel.recorded],
            panel.factor,
            color=legends.color(names_of(label, values), color),
            linestyle=style,
            marker="o",
            markersize=3,
            label=label,
            _faint=not is_own,
            **emphasis,
        )


def _not_completed(table: pd.DataFrame, keys: Sequence[str]) -> str:
    """Return the legend's note on the first three rows with runs that did not complete, or ""."""
    parts = []
    for row in table.to_dict("records"):
        counts = [f"{row[status]} {status}" for status in schemas.STATUSES if row.get(status)]
        if counts:
            where = [f"{key}={format_value(row[key])}" for key in keys if format_value(row[key])]
            parts.append(f"{', '.join(counts)} ({', '.join([row['name'], *where])})")
    if not parts:
        return ""
    if len(parts) > 3:
        parts[3:] = [f"{len(parts) - 3} more"]
    return f"not completed, not drawn: {'; '.join(parts)}"
