"""Draw the results of a `fedscale.compare` table at the size in which a paper prints them.

`Plot.draw` lays out one panel for each quantity, such as the accuracy, and each column of the
table. The x axis determines how a panel shows the table's rows:

- "round" or a running total: a learning curve for each row (`_curves`);
- a setting of the table: the final values against that setting (`_points`);
- "rows": a labelled point for each row (`_dots`).
"""

from __future__ import annotations

import math
import re
import textwrap
from collections.abc import Mapping, Sequence
from typing import Any, Literal

import numpy as np
import pandas as pd
from matplotlib.artist import Artist
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator

from fedscale.config import ConfigError
from fedscale.report import axes as scales
from fedscale.report import canvas
from fedscale.report._export import markup, sweeps, values
from fedscale.report._export.arrangement import STORED, Position
from fedscale.report._export.summary import Samples, Summary
from fedscale.report._export.values import Value
from fedscale.report.lines import COLORS_AND_STYLES, GREYS

COLUMN = 3.25
"""The narrowest column of the common two-column styles, in inches."""
PAGE = 6.75
"""The narrowest text width of these styles, in inches."""
MAX_HEIGHT = 7.5
"""The height in inches that leaves room for a caption on the page."""
ROUND = "round"
ROWS = "rows"
"""The value of `x` that draws one labelled point per row."""
RUNNING_TOTALS = (*(f"total_{name}" for name in values.COUNTERS), "sim_seconds")
"""The cumulative costs, such as bytes or simulated time, that can replace the round as x axis."""
_FONT_SIZE = 8
_LINE_HEIGHT = 0.16
"""The height of a line of text in inches."""
_PANEL_HEIGHT = 2.0
_LINE_WIDTH = 1.1
_LEGEND_CHARACTERS_PER_INCH = 17
_MARKERS = "osD^v<>P"


class Plot:
    """A figure with one panel per quantity and column of a table.

    The arguments are the table (`summary`), the quantities to draw (`panels`), the x axis, and the
    `width` "column" or "page". An empty `x` or `width` is chosen automatically.
    """

    def __init__(self, summary: Summary, panels: Sequence[Value], x: str, width: str) -> None:
        self.summary = summary
        # `grid` is the table's layout. Its `row_keys` and `column_keys` name settings, and each of
        # its `rows` and `columns` is a tuple of their values (a `Position`). With the row keys
        # ["method", "algorithm.mu"], the rows may be ("fedprox", 0.1) and ("fedavg", None).
        self.grid = summary.grid
        self.x = x or self._default_x(panels)
        choices = [ROUND, ROWS, *self.grid.row_keys, *self.grid.column_keys, *RUNNING_TOTALS]
        if self.x not in choices:
            raise ConfigError(f"x {x}: this cannot be the x axis; choose from {', '.join(choices)}")
        if width not in ("", "column", "page"):
            raise ConfigError(f"width={width!r}: unknown; choose column or page")

        # Rows that differ only in the setting on the x axis form one line of the plot. With μ on
        # the x axis, ("fedprox", 0.1) and ("fedprox", 1.0) form the line ("fedprox",). If the x
        # axis is not a row key, as for learning curves, then the lines are the rows themselves.
        self.line_keys = [key for key in self.grid.row_keys if key != self.x]
        self.lines = [*dict.fromkeys(self._line(row) for row in self.grid.rows)]
        # In the same way, columns that differ only in that setting form one condition.
        self.panel_keys = [key for key in self.grid.column_keys if key != self.x]
        # `samples[value][row, column]` holds a cell's results for the quantity `value`. Such a
        # sample has one number per seed (`by_seed`), and their `mean` and `std`.
        self.samples = {value: summary.samples(value) for value in panels}
        # Each pair of a quantity and a condition gets a panel if it has any results.
        self.panels = [
            (value, condition)
            for value in panels
            for condition in dict.fromkeys(map(self._condition, self.grid.columns))
            if any(sample.by_seed for sample in self._panel_samples(value, condition).values())
        ]
        self.is_wide = width == "page" or (not width and len(self.panels) > 1)

    def _default_x(self, quantities: Sequence[Value]) -> str:
        """Choose the x axis that suits the table."""
        # If the table has a column per client or per held-out client, the clients form the x axis.
        for key in (sweeps.CLIENT, "data.test_client"):
            if key in self.grid.column_keys:
                return key

        setting_keys = [key for key in self.grid.row_keys if key != "method"]
        if len(setting_keys) == 1 and self._is_numeric_ablation(setting_keys[0]):
            return setting_keys[0]
        if setting_keys:
            return ROWS
        # The rows are methods.
        return ROUND if self._suits_curves(quantities) else ROWS

    def _is_numeric_ablation(self, key: str) -> bool:
        """Return whether the rows have at least three values of a setting, all of them numbers."""
        index = self.grid.row_keys.index(key)
        swept = {row[index] for row in self.grid.rows} - {None}
        return len(swept) > 2 and all(type(setting) in (int, float) for setting in swept)

    def _suits_curves(self, quantities: Sequence[Value]) -> bool:
        """Return whether learning curves show the quantities better than one point per row does."""
        # A cost, such as time or traffic, is drawn as a curve only if it is a running total.
        if any(value.is_cost and value.column not in RUNNING_TOTALS for value in quantities):
            return False
        num_rows = len(self.grid.rows)
        num_panels = len(quantities) * len(self.grid.columns)
        # More than `_CROWDED` curves would hide each other, so dots are drawn if they fit the page.
        if num_rows > canvas._CROWDED and num_panels * _dots_height(num_rows) <= MAX_HEIGHT:
            return False
        # A curve needs two points, so some run must have recorded each quantity more than once.
        rounds = self.grid.sweeps.rounds  # a table with one row per run and round
        curve_lengths = [
            values.by_round(value, rounds).groupby(rounds["run_id"]).count().max()
            for value in quantities
        ]
        return min(curve_lengths) > 1

    @property
    def _draws_curves(self) -> bool:
        return self.x in (ROUND, *RUNNING_TOTALS)

    def _without_x(self, keys: Sequence[str], position: Position) -> Position:
        return tuple(entry for key, entry in zip(keys, position, strict=True) if key != self.x)

    def _line(self, row: Position) -> Position:
        """Return the line to which a row belongs."""
        return self._without_x(self.grid.row_keys, row)

    def _condition(self, column: Position) -> Position:
        """Return the condition to which a column belongs."""
        return self._without_x(self.grid.column_keys, column)

    def _panel_samples(self, value: Value, condition: Position) -> Samples:
        """Return the samples that one panel shows, by (row, column)."""
        return {
            (row, column): sample
            for (row, column), sample in self.samples[value].items()
            if self._condition(column) == condition
        }

    def _panels_across(self) -> int:
        """Return the number of panels that are placed side by side."""
        if not self.is_wide or not self.panels:
            return 1
        if len(self.panels) == 4 and self.x != ROWS:
            return 2  # Two by two leaves no gap.
        return min(len(self.panels), 3)

    def draw(self) -> Figure:
        """Return the figure. Raise ConfigError if it is empty or too large for a page."""
        width = PAGE if self.is_wide else COLUMN
        across = self._panels_across()
        down = math.ceil(len(self.panels) / across)
        # A label beside the y axis has room for fewer characters than one in the legend.
        max_characters = 24 if self.x == ROWS else 45
        labels = [self._label(line, max_characters) for line in self.lines]

        # The figure's height is that of the panels plus that of the legend below them.
        text_lines = max(label.count("\n") + 1 for label in labels)  # of the tallest label
        panel_height = _dots_height(text_lines * len(labels)) if self.x == ROWS else _PANEL_HEIGHT
        height = down * panel_height
        has_legend = self.x != ROWS and bool(self.line_keys)
        legend_columns = _legend_columns(labels, width)
        if has_legend:
            legend_rows = math.ceil(len(labels) / legend_columns)
            height += _LINE_HEIGHT * text_lines * legend_rows
        has_too_many_lines = has_legend and len(labels) > len(COLORS_AND_STYLES)
        if not self.panels or height > MAX_HEIGHT or has_too_many_lines:
            raise ConfigError(
                f"a figure cannot show {len(labels)} rows in {len(self.panels)} panels; choose "
                "others with --where or --panels"
            )

        canvas._show_in_notebooks()  # This lets a notebook display figures without pyplot.
        figure = Figure(figsize=(width, height), layout="constrained")
        handles = self._draw_panels(figure, down, across, labels)
        if has_legend:
            named = zip(self.lines, labels, strict=True)
            entries = [(handles[line], label) for line, label in named if line in handles]
            _add_legend(figure, entries, legend_columns)
        return figure

    def _draw_panels(
        self, figure: Figure, down: int, across: int, labels: Sequence[str]
    ) -> dict[Position, Artist]:
        """Add all panels to the figure, and return the legend handle of each line that is drawn."""
        handles: dict[Position, Artist] = {}
        for index, (value, condition) in enumerate(self.panels):
            axes = figure.add_subplot(down, across, index + 1)
            if self.x == ROWS:
                is_leftmost = index % across == 0
                self._dots(axes, value, condition, labels if is_leftmost else [])
            elif self._draws_curves:
                handles |= self._curves(axes, value, condition)
            else:
                handles |= self._points(axes, value, condition)
            # `grid.title` returns a name such as "α = 0.1". Names are written in the export's own
            # markup, which `to_plot` converts for matplotlib and `to_text` to plain text.
            title = markup.to_plot(self.grid.title(self.panel_keys, condition))
            _style_panel(axes, title, gridlines="x" if self.x == ROWS else "both")
        return handles

    def _label(self, line: Position, max_characters: int) -> str:
        """Return a name such as "FedProx, μ = 0.1". A long name is broken after each setting."""
        terms = self.grid.title(self.line_keys, line, separator="\n").split("\n")
        joined = ", ".join(terms)
        if len(joined) <= max_characters:
            return _wrapped(joined, max_characters)
        return "\n".join(_wrapped(term, max_characters) for term in terms)

    def _look(self, line: Position) -> dict[str, Any]:
        """Return a line's colour and dash pattern, as keyword arguments for matplotlib."""
        # A benchmark's stored baselines were not trained in this sweep. They are sorted last, so
        # that the sweep's own methods get the first styles, which are solid.
        index = sorted(self.lines, key=_is_stored).index(line)
        default_color, style = COLORS_AND_STYLES[index % len(COLORS_AND_STYLES)]
        # The user may choose a colour by a setting's value, "fedavg", or by its title, "FedAvg".
        # `STORED` is the mark "†" after the name of a stored baseline.
        names = [str(setting).removesuffix(STORED) for setting in line]
        names += map(markup.to_text, map(self.grid.value_title, self.line_keys, line))
        user_colors = self.grid.sweeps.legend.colors
        color = next((user_colors[name] for name in names if name in user_colors), default_color)
        return {"color": color, "linestyle": style}

    def _curves(self, axes: Axes, value: Value, condition: Position) -> dict[Position, Artist]:
        """Draw each row's mean and standard deviation over training; return the legend handles."""
        rounds = self.grid.sweeps.rounds  # a table with one row per run and round
        # The x axis shows the round or a `cost`, such as the total of the bytes sent. `parse` looks
        # up a quantity by name, and `by_round` returns its value in each row of `rounds`.
        cost = None if self.x == ROUND else values.parse(self.x, rounds)
        x = rounds["round"] if cost is None else values.by_round(cost, rounds)
        points = pd.DataFrame({"x": x, "y": values.by_round(value, rounds)}).dropna()
        # `heading` chooses a unit, such as MB. It returns the number by which to divide the values,
        # and an axis title that names the unit.
        y_unit, y_title = self.summary.heading(value, [points["y"].max()])
        if cost is None:
            x_unit = 1.0
            x_title = self.grid.label(ROUND, default="Round")  # The user may have renamed it.
        else:
            x_unit, x_title = self.summary.heading(cost, [points["x"].max()])

        handles: dict[Position, Artist] = {}
        for row, column in self._panel_samples(value, condition):
            runs = self.grid.cells[row, column]  # one run per seed
            # In a table of single clients, the cell's client supplies the y values instead.
            if runs[0].client is not None:
                client_rounds = self.grid.sweeps.rounds_of(runs[0].client, value.column)
                points = points.assign(y=values.by_round(value, client_rounds))
            # `run.row` is the run's record in the sweep's results.
            run_ids = [run.row["run_id"] for run in runs if run.is_completed]
            mean, std = _over_seeds(points, rounds, run_ids)
            if len(mean):
                handles[row] = self._curve(
                    axes, row, x=mean["x"] / x_unit, y=mean["y"] / y_unit, std=std / y_unit
                )

        if value.is_score:
            canvas._zoom_if_crowded(axes)  # With many curves, this cuts off the low early scores.
        if cost is None:
            axes.xaxis.set_major_locator(MaxNLocator(5, integer=True, steps=[1, 2, 5, 10]))
        # Other quantities, such as the loss, get a logarithmic axis if they span a wide range.
        if not (value.is_score or value.is_cost) and scales.is_wide(points["y"]):
            axes.set_yscale("log")
        axes.set(xlabel=markup.to_plot(x_title), ylabel=_wrapped(y_title))
        return handles

    def _curve(
        self, axes: Axes, row: Position, x: pd.Series, y: pd.Series, std: pd.Series
    ) -> Artist:
        """Draw one row's curve and its band, and return the curve for the legend."""
        look = self._look(row) | {
            "linewidth": _LINE_WIDTH,
            "marker": _MARKERS[self.lines.index(row) % len(_MARKERS)],
            "markersize": 3,
            "markevery": math.ceil(len(x) / 8),  # at most eight markers
        }
        # Beside stored baselines, the sweep's own methods are drawn thicker and on top.
        if any(map(_is_stored, self.lines)):
            look |= canvas._emphasis(is_own=not _is_stored(row), width=_LINE_WIDTH)
        (curve,) = axes.plot(x, y, **look)
        alpha = canvas._FAINT if _is_stored(row) else 0.13
        axes.fill_between(x, y - std, y + std, linewidth=0, color=look["color"], alpha=alpha)
        return curve

    def _points(self, axes: Axes, value: Value, condition: Position) -> dict[Position, Artist]:
        """Draw the final values against the setting on the x axis; return the legend handles.

        A row that lacks the setting has None as its value, and is drawn as a horizontal level.
        With μ on the x axis, FedProx is a series of points and FedAvg is a level.
        """
        all_samples = self._panel_samples(value, condition)
        samples = {cell: sample for cell, sample in all_samples.items() if sample.by_seed}
        unit, title = self.summary.heading(value, [sample.mean for sample in samples.values()])

        # Place the setting's values on the x axis. If levels are drawn, None needs no place.
        settings = list(dict.fromkeys(self._x_setting(row, column) for row, column in samples))
        some_row_has_setting = settings != [None]
        draws_levels = some_row_has_setting and self.x in self.grid.row_keys
        if draws_levels:
            settings = [setting for setting in settings if setting is not None]
        is_numeric = all(type(setting) in (int, float) for setting in settings)
        # The x coordinate of a number is the number itself, and that of a category is its index.
        places = {
            setting: float(setting if is_numeric else index)
            for index, setting in enumerate(settings)
        }

        handles: dict[Position, Artist] = {}
        for line in self.lines:
            by_setting = {
                self._x_setting(row, column): sample
                for (row, column), sample in samples.items()
                if self._line(row) == line
            }
            if draws_levels and None in by_setting:
                level = by_setting.pop(None).mean / unit
                color = self._look(line)["color"]
                handles[line] = axes.axhline(level, linewidth=1, color=color, linestyle="--")
            if by_setting:
                handles[line] = self._error_bars(
                    axes,
                    line,
                    x=[places[setting] for setting in by_setting],
                    mean=np.array([sample.mean for sample in by_setting.values()]) / unit,
                    std=np.array([sample.std for sample in by_setting.values()]) / unit,
                    is_numeric=is_numeric,
                )

        if is_numeric:
            scales.set_x_scale(axes, list(places.items()))
        else:
            self._label_categories(axes, places)
        x_title = self.grid.key_title(self.x, heading=True)
        axes.set(xlabel=markup.to_plot(x_title), ylabel=_wrapped(title))
        return handles

    def _x_setting(self, row: Position, column: Position) -> Any:
        """Return a cell's value of the setting on the x axis, which is a row or a column key."""
        keys = [*self.grid.row_keys, *self.grid.column_keys]
        return (row + column)[keys.index(self.x)]

    def _error_bars(
        self,
        axes: Axes,
        line: Position,
        x: Sequence[float],
        mean: np.ndarray,
        std: np.ndarray,
        is_numeric: bool,
    ) -> Artist:
        """Draw one line's points with their error bars, and return the points for the legend."""
        index = self.lines.index(line)
        look = self._look(line)
        shift = 0.0
        if not is_numeric:
            # The markers of a category are not connected to the next one's. They stand side by
            # side in a band of width 0.5: two lines are shifted by −0.125 and +0.125.
            look["linestyle"] = ""
            shift = 0.5 * ((index + 0.5) / len(self.lines) - 0.5)
        bars = axes.errorbar(
            [place + shift for place in x],
            mean,
            yerr=np.nan_to_num(std),
            marker=_MARKERS[index % len(_MARKERS)],
            markersize=3.5,
            linewidth=_LINE_WIDTH,
            capsize=2,
            **look,
        )
        return bars.lines[0]

    def _label_categories(self, axes: Axes, places: Mapping[Any, float]) -> None:
        """Write the name of each category at its place on the x axis."""
        titles = [self.grid.value_title(self.x, setting) for setting in places]
        # The names share a width of 36 characters. Wrapping does not break long words, so the names
        # may need more. Beyond 48 characters they would overlap, and are rotated.
        names = [_wrapped(title, width=36 // len(places)) for title in titles]
        axes.set_xticks(list(places.values()), names)
        if max(map(_length, names)) * len(places) > 48:
            rotated_names = [_wrapped(title, width=18) for title in titles]
            axes.set_xticklabels(rotated_names, rotation=35, ha="right", rotation_mode="anchor")
        axes.set_xlim(-0.5, len(places) - 0.5)

    def _dots(self, axes: Axes, value: Value, condition: Position, labels: Sequence[str]) -> None:
        """Draw each row's mean, standard deviation and seeds beside its name."""
        panel_samples = self._panel_samples(value, condition)
        samples = {row: sample for (row, _), sample in panel_samples.items()}
        unit, title = self.summary.heading(value, [sample.mean for sample in samples.values()])
        for row, sample in samples.items():
            y = self.lines.index(row)
            color = self._dot_color(row)
            if not sample.by_seed:  # `missing` gives the reason, such as "diverged".
                at_left_edge = axes.get_yaxis_transform()  # x is a fraction of the panel's width.
                axes.text(
                    0.02,
                    y,
                    sample.missing,
                    transform=at_left_edge,
                    va="center",
                    size=_FONT_SIZE - 1,
                )
                continue
            seeds = np.array(list(sample.by_seed.values())) / unit
            below_mean = [y + 0.22] * len(seeds)  # The y axis points downwards.
            axes.plot(seeds, below_mean, ".", color=color, markersize=3, alpha=0.45)
            axes.errorbar(
                sample.mean / unit,
                y,
                xerr=np.nan_to_num(sample.std) / unit,
                fmt="o",
                color=color,
                markersize=3.5,
                capsize=2,
                linewidth=_LINE_WIDTH,
            )
        axes.set_yticks(range(len(self.lines)), labels or [""] * len(self.lines))
        axes.xaxis.set_major_locator(MaxNLocator(4))
        # The limits are reversed, so that the first row is at the top.
        axes.set(ylim=(len(self.lines) - 0.4, -0.6), xlabel=_wrapped(title))

    def _dot_color(self, row: Position) -> Any:
        """Return the colour of a row's dots, which is uniform unless the user has set colours."""
        if self.grid.sweeps.legend.colors:
            return self._look(row)["color"]
        return GREYS[0] if _is_stored(row) else canvas.COLORS[0]

    def caption(self) -> str:
        """Return a caption, in `markup`."""
        # `about_runs` describes the experiment; `final` says that the figure shows final values.
        sentences = list(self.summary.about_runs(final=not self._draws_curves))
        if self.x == ROWS and self.summary.seeds > 1:
            sentences.append("Small dots show the seeds.")
        if lost := sum(not run.is_completed for run in self.grid.runs):
            sentences.append(f"Runs that did not complete are left out ({lost}).")
        return " ".join(sentences)


def _over_seeds(
    points: pd.DataFrame, rounds: pd.DataFrame, run_ids: Sequence[str]
) -> tuple[pd.DataFrame, pd.Series]:
    """Return the mean of "x" and "y" and the standard deviation of "y" over runs, by round.

    `points` has some of the rows of `rounds`, under the same index.
    """
    is_selected = rounds["run_id"].isin(run_ids)[points.index]
    by_round = points[is_selected].groupby(rounds["round"])
    # A mean over fewer seeds in some rounds would bend the curve, so those rounds are left out.
    has_all_seeds = by_round["y"].count() == len(run_ids)
    return by_round.mean()[has_all_seeds], by_round["y"].std()[has_all_seeds].fillna(0)


def _dots_height(text_lines: int) -> float:
    """Return the height in inches of a panel with one labelled point per row."""
    return 0.7 + 1.1 * _LINE_HEIGHT * text_lines  # The title and the x axis take 0.7 inches.


def _legend_columns(labels: Sequence[str], width: float) -> int:
    """Return the number of columns that fills the fewest rows of a legend evenly."""
    entry_length = max(map(_length, labels)) + 7  # The handle and the gaps take 7 characters.
    max_columns = max(1, int(_LEGEND_CHARACTERS_PER_INCH * width / entry_length))
    # If 4 columns fit, 5 labels need 2 rows, and 3 columns fill those rows more evenly.
    rows = math.ceil(len(labels) / max_columns)
    return math.ceil(len(labels) / rows)


def _is_stored(line: Position) -> bool:
    """Return whether a line shows a stored baseline, whose method name ends in `STORED`."""
    return any(isinstance(setting, str) and setting.endswith(STORED) for setting in line)


def _wrapped(title: str, width: int = 28) -> str:
    """Return a title for matplotlib, broken into lines unless it contains a formula."""
    text = markup.to_plot(title)
    is_plain = markup.plain(title) == title
    return textwrap.fill(text, max(width, 1), break_long_words=False) if is_plain else text


def _length(label: str) -> int:
    """Estimate the number of characters in a label's longest line, as matplotlib draws it."""
    # LaTeX commands and the characters that structure a formula are not counted.
    return max(len(re.sub(r"\\[a-z]+|[${}^_]", "", line)) for line in label.split("\n"))


def _style_panel(axes: Axes, title: str, gridlines: Literal["x", "both"]) -> None:
    axes.set_title(title, size=_FONT_SIZE)
    axes.tick_params(which="both", labelsize=_FONT_SIZE - 1, length=2, pad=2)
    for axis in (axes.xaxis, axes.yaxis):
        axis.label.set_fontsize(_FONT_SIZE)
        axis.get_offset_text().set_fontsize(_FONT_SIZE - 1)
    axes.grid(axis=gridlines, color="#e5e5e5", linewidth=0.6)
    axes.set_axisbelow(True)
    axes.spines[["top", "right"]].set_visible(False)


def _add_legend(figure: Figure, entries: Sequence[tuple[Artist, str]], columns: int) -> None:
    handles = [handle for handle, _ in entries]
    # `legend` would drop a label that starts with an underscore, so it gets placeholders, and the
    # real labels are set afterwards.
    legend = figure.legend(
        handles,
        ["label"] * len(handles),
        loc="outside lower center",
        ncols=columns,
        fontsize=_FONT_SIZE - 1,
        frameon=False,
        columnspacing=1.2,
    )
    for text, (_, label) in zip(legend.get_texts(), entries, strict=True):
        text.set_text(label)
