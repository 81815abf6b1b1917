"""Plot sweep results with matplotlib: learning curves, and final metrics against a setting.

`sweep_curve` plots final results against a swept setting, and switches to `configuration_scatter`
if there would be too many lines. `rounds_curve` plots learning curves. Every figure has two panels,
which usually show two different metrics.

The figures start from the summary table that `sweep_table` returns. It has one row per
configuration, averaged over seeds, and these columns in this order:

    name        the method, or the label of a reference
    reference   whether the row is a reference, a baseline that the sweep declares for comparison
    local.lr    one such column for each swept setting
    runs        the number of completed seeds
    accuracy    one such column for each metric, with its standard deviation in `accuracy_std`
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import cycle, product
from typing import Any, NamedTuple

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
"""The name of an extra column with a copy of the metric that the user chose with the argument `y`.

`sweep_table` takes this column for a custom metric, and therefore averages it over seeds.
"""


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
    finals = summarize_runs(rounds)  # one row per completed run, with its final metrics
    if finals.empty:
        raise ValueError(_NOTHING_TO_DRAW)
    swept_keys = varying_keys(rounds if runs is None else runs)
    others = _line_keys(table, key, swept_keys)
    num_lines = len(table[["name", *others]].drop_duplicates())
    title = describe(finals)  # It names the methods, the data and the number of clients.
    if num_lines > MAX_LINES:
        return configuration_scatter(table, [key, *others], title, y)

    curve = _Curve(table, finals, key, others)
    figure, all_axes = canvas(title)  # a figure with two panels
    # `panels` chooses two metrics, usually the primary metric and `beside`. For each, it returns a
    # `Panel` with the metric's column names, its axis label and its factor for display.
    shown_panels = _with_chosen(panels(finals, beside), y)
    for axes, panel in zip(all_axes, shown_panels, strict=True):
        curve.draw(axes, panel)
        axes.set_ylabel(panel.label)
        axes.set_xlabel(axis_label(key))
        set_x_scale(axes, list(curve.position.items()))
        if not panel.is_score:  # The metric is a diagnostic or a cost, such as the bytes sent.
            _set_diagnostic_scale(axes, table, panel)
    has_several_seeds = table["runs"].max() > 1
    caption = "mean ± standard deviation; faint dots: single runs" if has_several_seeds else ""
    # `finish` adds a legend for the lines of one panel, headed by the caption and the note.
    note = _not_completed(table, [key, *others])
    return finish(figure, _legend_axes(all_axes, y), caption, note)


def _with_chosen(default: list[Panel], y: str) -> list[Panel]:
    """Return the default panels, or a panel for the column `y` followed by the primary metric's."""
    if not y:
        return default
    chosen = Panel(column=_CHOSEN, recorded=_CHOSEN, factor=1.0, label=plot_text(y))
    return [chosen, default[0]]


def _legend_axes(all_axes: Sequence[Axes], y: str) -> Axes:
    """Return the panel whose lines the legend lists, which is that of the primary metric.

    It is the second panel if the first one shows `y`, which some methods may not have recorded.
    """
    return all_axes[1] if y else all_axes[0]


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
    return [name for name in others if not _is_implied(table, x_key, name)]


def _is_implied(table: pd.DataFrame, x_key: str, setting: str) -> bool:
    """Return whether the component that the x axis selects determines its own `setting`.

    For example, the x axis `graph.name` may show "ring", which has no `graph.degree`, and
    "regular", which always has the degree 4. The degree then differs between the runs, but it must
    not split a line in two.
    """
    if not x_key.endswith(".name"):
        return False
    prefix = x_key.removesuffix("name")  # such as "graph."
    if not setting.startswith(prefix):
        return False
    values_per_component = table.groupby(x_key, dropna=False)[setting].nunique(dropna=False)
    return bool(values_per_component.max() == 1)


class _Line(NamedTuple):
    """The configurations that `_Curve` draws with one colour and one legend entry.

    Attributes:
        is_reference: Whether they are a reference.
        values: Their name, followed by their values of the swept settings that are not on the axis.
        rows: Their rows of the summary table, without those that have no completed run.
        is_band: Whether they lack the setting on the x axis, and so become a horizontal band.
    """

    is_reference: bool
    values: list[Any]
    rows: pd.DataFrame
    is_band: bool


class _Curve:
    """Plots a metric against one swept setting.

    `key` is that setting, and `others` are the other swept settings. There is a separate line for
    each method and each combination of values of `others`. `table` has one row per configuration,
    and `finals` one per completed run.
    """

    def __init__(
        self, table: pd.DataFrame, finals: pd.DataFrame, key: str, others: Sequence[str]
    ) -> None:
        self.finals = finals
        self.key = key
        self.line_keys = ["name", *others]
        # `position` maps each value of the setting to its x coordinate. A number is its own
        # coordinate, whereas a category's coordinate is its index.
        self.position = x_positions(table.loc[table["runs"] > 0, key].dropna())
        self.categorical = any(value != x for value, x in self.position.items())
        self.lines = self._group_into_lines(table)
        # `offsets` maps the index of each line with markers to its shift along x.
        with_markers = [index for index, line in enumerate(self.lines) if not line.is_band]
        self.offsets = dict(zip(with_markers, self._line_offsets(table), strict=False))

    def _group_into_lines(self, table: pd.DataFrame) -> list[_Line]:
        """Return the lines that have at least one completed run."""
        lines = []
        groups = table.groupby(["reference", *self.line_keys], dropna=False)
        for (reference, *values), all_rows in groups:
            rows = all_rows[all_rows["runs"] > 0]
            if not rows.empty:
                is_band = bool(rows[self.key].isna().all())
                lines.append(_Line(bool(reference), values, rows, is_band))
        return lines

    def _line_offsets(self, table: pd.DataFrame) -> np.ndarray:
        """Return each line's shift along x, which puts the markers of one category side by side."""
        # Horizontal bands need no shift, so their rows are left out.
        points = table[table[self.key].notna() & (table["runs"] > 0)]
        num_lines = len(points.drop_duplicates(["reference", *self.line_keys]))
        markers_overlap = self.categorical and points[self.key].duplicated().any()
        # Categories are 1 apart. Neighbouring markers are 0.18 apart, or closer if that would put
        # one more than 0.3 from its category. Three lines get the shifts −0.18, 0 and 0.18.
        max_offset = min(0.3, 0.09 * (num_lines - 1)) if markers_overlap else 0.0
        return np.linspace(-1, 1, num_lines) * max_offset

    def draw(self, axes: Axes, panel: Panel) -> None:
        """Plot the metric that `panel` names: its mean over seeds, and a faint dot for each run."""
        swept_looks = cycle(product(MARKERS, COLORS))
        reference_looks = cycle(product(MARKERS, GREYS))
        for index, line in enumerate(self.lines):
            marker, default_color = next(reference_looks if line.is_reference else swept_looks)
            # The label is a text such as "fedavg, graph.name=ring (3 runs)".
            label = legend_text(line.values, self.line_keys, line.rows["runs"].tolist())
            # The user may have chosen a colour for the line's label or for one of its values.
            color = legends.color(names_of(label, line.values), default_color)
            mean, std = _mean_and_std(line.rows, panel)
            if line.is_band:
                _horizontal_band(axes, mean.iloc[0], std.iloc[0], color, label)
                continue
            offset = self.offsets[index]
            axes.errorbar(
                self._x(line.rows, offset),
                mean,
                yerr=std,
                marker=marker,
                capsize=3,
                label=label,
                zorder=3,
                color=color,
                linestyle=self._line_style(line.is_reference),
            )
            if line.rows["runs"].max() > 1:
                # `records_of` selects the runs that belong to this line. A metric's column in these
                # results is `panel.recorded` ("accuracy_mean"), whereas its column in the summary
                # table is `panel.column` ("accuracy").
                line_runs = records_of(self.finals, line.is_reference, self.line_keys, line.values)
                x = self._x(line_runs, offset)
                _faint_dots(axes, x, panel.factor * line_runs[panel.recorded], color)

    def _x(self, rows: pd.DataFrame, offset: float) -> list[float]:
        return [self.position[value] + offset for value in rows[self.key]]

    def _line_style(self, is_reference: bool) -> str:
        if self.categorical:
            return ""  # Categories have no order, so they are not connected.
        return "--" if is_reference else "-"


def _mean_and_std(rows: pd.DataFrame, panel: Panel) -> tuple[pd.Series, pd.Series]:
    """Return the mean and standard deviation of a panel's metric, in the units of its axis.

    The standard deviation is 0 where it is missing, as it is for a single seed or for a cost.
    """
    mean = panel.factor * rows[panel.column]
    zeros = 0 * rows[panel.column]
    std = panel.factor * rows.get(f"{panel.column}_std", zeros)
    return mean, std.fillna(0.0)


def _horizontal_band(axes: Axes, mean: float, std: float, color: str, label: str) -> None:
    """Draw a configuration that lacks the setting on the x axis across the whole panel."""
    axes.axhline(mean, color=color, linestyle="--", label=label, zorder=1)
    axes.axhspan(mean - std, mean + std, color=color, alpha=0.15, linewidth=0, zorder=0)


def _faint_dots(axes: Axes, x: Sequence[float], y: pd.Series, color: str) -> None:
    """Draw each seed's result as a faint dot, just to the right of the marker for the mean."""
    assert axes.figure is not None
    shift_right = ScaledTranslation(7 / 72, 0, axes.figure.dpi_scale_trans)  # 7 points, in inches
    # Matplotlib does not extend the axes to fit shifted points, so the y range is extended here.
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
        transform=axes.transData + shift_right,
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
    figure, all_axes = canvas(title, shared=False)  # The panels have different x axes.
    score = _primary_metric(table)
    if y:
        column = _CHOSEN
        factor = 1.0
        best_word = "highest"  # It is unknown whether a higher `y` is better.
    else:
        column = score.name
        factor = score.factor
        best_word = "best"
    done = table[table["runs"] > 0]
    x_keys = [*keys, *keys][:2]  # A single setting is drawn in both panels.
    for axes, key in zip(all_axes, x_keys, strict=True):
        position = x_positions(done[key].dropna())  # each value's x coordinate
        colors = cycle(COLORS)
        for (reference, name), rows in done.groupby(["reference", "name"]):
            label = f"{format_value(name)} ({len(rows)} configurations)"
            # A reference, or a method that lacks this setting, is drawn as a horizontal line.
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
    caption = "one point per configuration: mean ± standard deviation over seeds"
    return finish(figure, all_axes[0], caption, _not_completed(table, keys))


def _primary_metric(table: pd.DataFrame) -> measures.Measure:
    """Return the name, title and factor for display of a summary table's primary metric."""
    name = table.attrs["scores"][0]  # `sweep_table` lists the primary metrics' names here.
    # `measures.score` describes the primary metric of a run, given the run's settings. It reads
    # only `task.measures`, the setting that names the metrics.
    return measures.score({"task.measures": name})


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
    keys = _swept_columns(table)
    done = completed_rounds(rounds)  # the evaluated rounds of the completed runs
    captions = []
    num_swept = int((~table["reference"]).sum())
    if num_swept > MAX_LINES:
        table = _best_and_references(table)
        num_best = int((~table["reference"]).sum())
        captions.append(f"the best {num_best} of {num_swept:,} configurations")
    if table["runs"].max() > 1:
        captions.append("mean and standard deviation over seeds")

    figure, all_axes = canvas(describe(done))
    for axes, panel in zip(all_axes, _with_chosen(panels(done), y), strict=True):
        plotted_rounds = _rounds_with_metric(rounds, y) if panel.column == _CHOSEN else done
        _draw_rounds(axes, plotted_rounds, table, keys, panel)
        _shade_attack(axes, done)
        if panel.is_score:
            _zoom_if_crowded(axes)  # With many curves, this cuts off the early rounds' low scores.
        set_integer_axis(axes, "communication round")
        axes.set_ylabel(panel.label)
        if panel.column == "consensus_error" and is_wide(done[panel.recorded]):
            axes.set_yscale("log")
        low, high = axes.get_ylim()
        is_nearly_constant = high - low < 1e-4 * high
        if is_nearly_constant:  # The automatic limits would magnify rounding noise.
            axes.set_ylim(0, 1.5 * high)
    note = _not_completed(table, keys)
    return finish(figure, _legend_axes(all_axes, y), "; ".join(captions), note)


def _swept_columns(table: pd.DataFrame) -> list[str]:
    """Return a summary table's swept settings, its columns between "reference" and "runs"."""
    columns = list(table.columns)
    return columns[columns.index("reference") + 1 : columns.index("runs")]


def _best_and_references(table: pd.DataFrame) -> pd.DataFrame:
    """Return the best swept rows of a summary table, followed by all its references."""
    is_reference = table["reference"]
    quality = _objective.ranking(table)  # one number per row, which is higher for better rows
    best = quality[~is_reference].nlargest(MAX_LINES // 2)
    return table.loc[[*best.index, *table.index[is_reference]]]


def _rounds_with_metric(rounds: pd.DataFrame, y: str) -> pd.DataFrame:
    """Return the rounds of completed runs that recorded `y`, with its values in `_CHOSEN`.

    These may include rounds without an evaluation.
    """
    rows = rounds.assign(**{_CHOSEN: rounds[y]})
    return rows[rows["status"].eq("completed") & rows[y].notna()]


def _shade_attack(axes: Axes, done: pd.DataFrame) -> None:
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


def _draw_rounds(
    axes: Axes,
    done: pd.DataFrame,
    table: pd.DataFrame,
    keys: Sequence[str],
    panel: Panel,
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
        if line_rounds.empty:
            continue
        label_keys = ["name", *keys] if shows_names or reference else keys
        label = legend_text([row[name] for name in label_keys], label_keys, [row["runs"]])
        is_trained = _count_trained(line_rounds) > 0
        # `_emphasis` returns plot options that draw trained runs thicker than stored results.
        usual_width = rcParams["lines.linewidth"]
        emphasis = _emphasis(is_trained, usual_width) if shows_stored_results else {}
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
    return len(_baselines.own_rows(rounds))


def _not_completed(table: pd.DataFrame, keys: Sequence[str]) -> str:
    """Return the legend's note on the runs that did not complete, or "" if all did.

    The note lists up to three configurations, each like "2 diverged (fedavg, local.lr=10)".
    """
    parts = []
    for row in table.to_dict("records"):
        # The table counts the incomplete runs in one column per status, such as "failed".
        counts = [f"{row[status]} {status}" for status in schemas.STATUSES if row.get(status)]
        if not counts:
            continue
        # `format_value` returns "" for a setting that the configuration lacks.
        settings = [f"{key}={format_value(row[key])}" for key in keys if format_value(row[key])]
        parts.append(f"{', '.join(counts)} ({', '.join([row['name'], *settings])})")
    if not parts:
        return ""
    if len(parts) > 3:
        parts[3:] = [f"{len(parts) - 3} more"]
    return f"not completed, not drawn: {'; '.join(parts)}"
