"""Draw the results of a `fedscale.compare` table at the size in which a paper prints them.

A table has rows, such as methods, and columns, such as datasets. Each cell holds quantities, such
as the accuracy. `Plot.draw` usually draws one panel for each quantity and column, and one line in
it for each row. For example, the accuracy of FedAvg and FedProx on three datasets gives three
panels with two lines each. The x axis determines how a panel shows the rows:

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
"""The narrowest column of text in the common two-column paper styles, in inches."""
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


def _is_stored(line: Position) -> bool:
    """Return whether a method's results come with a benchmark, and were not trained in the sweep.

    The name of such a stored baseline ends in the mark `STORED`, as in "fedavg†".
    """
    return any(isinstance(setting, str) and setting.endswith(STORED) for setting in line)


class Plot:
    """A figure with one panel per quantity and column of a table.

    Args:
        summary: the table.
        panels: the quantities to draw, such as the accuracy and the loss.
        x: what the x axis shows, or "" to choose automatically.
        width: "column" for one column of a paper's text, "page", or "" to choose automatically.
    """

    def __init__(self, summary: Summary, panels: Sequence[Value], x: str, width: str) -> None:
        quantities = panels
        self.summary = summary
        # `grid` is the table's layout. Its `row_keys` and `column_keys` name settings, and each of
        # its `rows` and `columns` is a tuple of their values (a `Position`). With the row keys
        # ["method", "algorithm.mu"], the rows may be ("fedprox", 0.1) and ("fedavg", None).
        self.grid = summary.grid
        self.x = x or self._default_x(quantities)
        self._check_options(x, width)

        # A line is a row without the setting on the x axis. With μ on the x axis, the rows
        # ("fedprox", 0.1) and ("fedprox", 1.0) are two points of the line ("fedprox",). If the x
        # axis is not a row key, as for learning curves, each row is a line of its own.
        self.line_keys = [key for key in self.grid.row_keys if key != self.x]
        self.lines = [*dict.fromkeys(self._line(row) for row in self.grid.rows)]

        # Likewise, a condition is a column without the setting on the x axis. With α on the x axis,
        # the columns ("mnist", 0.1) and ("mnist", 1.0) share the panel of the condition ("mnist",).
        self.panel_keys = [key for key in self.grid.column_keys if key != self.x]

        # `samples[quantity][row, column]` is the sample of one cell, in the statistical sense. It
        # has one result per seed (`by_seed`), and the `mean` and `std` of these results.
        self.samples = {quantity: summary.samples(quantity) for quantity in quantities}
        self.panels = self._panels_with_results(quantities)  # Each is a (quantity, condition).
        self.is_wide = width == "page" or (not width and len(self.panels) > 1)

    def _check_options(self, x: str, width: str) -> None:
        """Raise ConfigError if the figure cannot have the requested x axis or width."""
        choices = [ROUND, ROWS, *self.grid.row_keys, *self.grid.column_keys, *RUNNING_TOTALS]
        if self.x not in choices:
            raise ConfigError(f"x {x}: this cannot be the x axis; choose from {', '.join(choices)}")
        if width not in ("", "column", "page"):
            raise ConfigError(f"width={width!r}: unknown; choose column or page")

    def _without_x(self, keys: Sequence[str], position: Position) -> Position:
        return tuple(entry for key, entry in zip(keys, position, strict=True) if key != self.x)

    def _line(self, row: Position) -> Position:
        """Return the line to which a row belongs."""
        return self._without_x(self.grid.row_keys, row)

    def _condition(self, column: Position) -> Position:
        """Return the condition to which a column belongs."""
        return self._without_x(self.grid.column_keys, column)

    def _panel_samples(self, quantity: Value, condition: Position) -> Samples:
        """Return the samples that one panel shows, by (row, column)."""
        return {
            (row, column): sample
            for (row, column), sample in self.samples[quantity].items()
            if self._condition(column) == condition
        }

    def _panels_with_results(self, quantities: Sequence[Value]) -> list[tuple[Value, Position]]:
        """Return the (quantity, condition) of each panel, leaving out those that would be empty."""
        conditions = dict.fromkeys(map(self._condition, self.grid.columns))
        return [
            (quantity, condition)
            for quantity in quantities
            for condition in conditions
            if any(sample.by_seed for sample in self._panel_samples(quantity, condition).values())
        ]

    @property
    def _rounds(self) -> pd.DataFrame:
        """The loaded results of the compared sweeps, with one record per run and round."""
        return self.grid.sweeps.rounds  # `grid.sweeps` holds the data behind the table.

    @property
    def _user_colors(self) -> Mapping[str, str]:
        """The colours that the user has chosen, by name, as in {"fedavg": "black"}."""
        return self.grid.sweeps.legend.colors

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
        if any(
            quantity.is_cost and quantity.column not in RUNNING_TOTALS for quantity in quantities
        ):
            return False
        num_rows = len(self.grid.rows)
        num_panels = len(quantities) * len(self.grid.columns)
        # More than `_CROWDED` curves would hide each other, so dots are drawn if they fit the page.
        if num_rows > canvas._CROWDED and num_panels * _dots_height(num_rows) <= MAX_HEIGHT:
            return False
        # A curve needs two points, so some run must have recorded each quantity more than once.
        # `by_round` returns a quantity's value in each record, or NaN if it was not recorded.
        rounds = self._rounds
        curve_lengths = [
            values.by_round(quantity, rounds).groupby(rounds["run_id"]).count().max()
            for quantity in quantities
        ]
        return min(curve_lengths) > 1

    @property
    def _draws_curves(self) -> bool:
        return self.x in (ROUND, *RUNNING_TOTALS)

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
        for index, (quantity, condition) in enumerate(self.panels):
            axes = figure.add_subplot(down, across, index + 1)
            if self.x == ROWS:
                is_leftmost = index % across == 0
                self._dots(axes, quantity, condition, labels if is_leftmost else [])
            elif self._draws_curves:
                handles |= self._curves(axes, quantity, condition)
            else:
                handles |= self._points(axes, quantity, condition)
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
        # Stored baselines are sorted last, so that the sweep's own methods get the first styles,
        # which are solid.
        index = sorted(self.lines, key=_is_stored).index(line)
        default_color, style = COLORS_AND_STYLES[index % len(COLORS_AND_STYLES)]
        for name in self._color_names(line):
            if name in self._user_colors:
                return {"color": self._user_colors[name], "linestyle": style}
        return {"color": default_color, "linestyle": style}

    def _color_names(self, line: Position) -> list[str]:
        """Return the names by which the user can choose a line's colour, in order of priority.

        The line ("fedavg",) has two: its setting's value "fedavg", and the printed title "FedAvg".
        """
        raw_names = [str(setting).removesuffix(STORED) for setting in line]
        titles = [
            markup.to_text(self.grid.value_title(key, setting))
            for key, setting in zip(self.line_keys, line, strict=True)
        ]
        return raw_names + titles

    def _curves(self, axes: Axes, quantity: Value, condition: Position) -> dict[Position, Artist]:
        """Draw each row's mean and standard deviation over training; return the legend handles.

        The x axis is not a setting here, so every row of the table is a line of its own.
        """
        # `overall` has the x and y of each record in `_rounds` in which both were measured.
        x = self._progress()
        overall = pd.DataFrame({"x": x, "y": values.by_round(quantity, self._rounds)}).dropna()
        # `heading` chooses a unit, such as MB. It returns the number by which to divide the values,
        # and an axis title that names the unit. All curves of the panel use these units.
        y_unit, y_title = self.summary.heading(quantity, [overall["y"].max()])
        x_unit, x_title = self._progress_heading(overall["x"])

        handles: dict[Position, Artist] = {}
        plotted = overall
        for row, column in self._panel_samples(quantity, condition):
            runs = self.grid.cells[row, column]  # A cell has one run per seed.
            # In a table of results by client, a curve shows the values of its cell's client instead
            # of the overall ones. In any other table, `client` is None.
            client = runs[0].client
            if client is not None:
                plotted = overall.assign(y=self._client_values(quantity, client))
            mean, std = _over_seeds(plotted, self._rounds, _completed_run_ids(runs))
            if len(mean):
                handles[row] = self._curve(
                    axes, line=row, x=mean["x"] / x_unit, y=mean["y"] / y_unit, std=std / y_unit
                )

        # If the curves show different clients, the last client's values decide the y scale.
        self._scale_curve_axes(axes, quantity, plotted["y"])
        axes.set(xlabel=markup.to_plot(x_title), ylabel=_wrapped(y_title))
        return handles

    def _progress(self) -> pd.Series:
        """Return the x coordinate of each record in `_rounds`: its round or a running total."""
        if self.x == ROUND:
            return self._rounds["round"]
        total = values.parse(self.x, self._rounds)  # This looks up a quantity by its name.
        return values.by_round(total, self._rounds)

    def _progress_heading(self, x: pd.Series) -> tuple[float, str]:
        """Return the unit and the title of the curves' x axis, whose coordinates are `x`."""
        if self.x == ROUND:
            return 1.0, self.grid.label(ROUND, default="Round")  # The user may have renamed it.
        total = values.parse(self.x, self._rounds)
        return self.summary.heading(total, [x.max()])

    def _client_values(self, quantity: Value, client: str) -> pd.Series:
        """Return one client's own value of a quantity for each record in `_rounds`."""
        client_rounds = self.grid.sweeps.rounds_of(client, quantity.column)
        return values.by_round(quantity, client_rounds)

    def _scale_curve_axes(self, axes: Axes, quantity: Value, y: pd.Series) -> None:
        """Choose the limits, ticks and scale of a panel of curves with the y coordinates `y`."""
        if quantity.is_score:
            canvas._zoom_if_crowded(axes)  # With many curves, this cuts off the low early scores.
        if self.x == ROUND:
            axes.xaxis.set_major_locator(MaxNLocator(5, integer=True, steps=[1, 2, 5, 10]))
        # Other quantities, such as the loss, get a logarithmic axis if they span a wide range.
        if not (quantity.is_score or quantity.is_cost) and scales.is_wide(y):
            axes.set_yscale("log")

    def _curve(
        self, axes: Axes, line: Position, x: pd.Series, y: pd.Series, std: pd.Series
    ) -> Artist:
        """Draw one line's curve and its band, and return the curve for the legend."""
        look = self._look(line) | {
            "linewidth": _LINE_WIDTH,
            "marker": _MARKERS[self.lines.index(line) % len(_MARKERS)],
            "markersize": 3,
            "markevery": math.ceil(len(x) / 8),  # at most eight markers
        }
        # Beside stored baselines, the sweep's own methods are drawn thicker and on top.
        if any(map(_is_stored, self.lines)):
            look |= canvas._emphasis(is_own=not _is_stored(line), width=_LINE_WIDTH)
        (curve,) = axes.plot(x, y, **look)
        alpha = canvas._FAINT if _is_stored(line) else 0.13
        axes.fill_between(x, y - std, y + std, linewidth=0, color=look["color"], alpha=alpha)
        return curve

    def _points(self, axes: Axes, quantity: Value, condition: Position) -> dict[Position, Artist]:
        """Draw the final values against the setting on the x axis; return the legend handles.

        A line that lacks the setting is drawn as a horizontal level. With μ on the x axis, FedProx
        is a series of points and FedAvg is a level.
        """
        all_samples = self._panel_samples(quantity, condition)
        samples = {cell: sample for cell, sample in all_samples.items() if sample.by_seed}
        unit, title = self.summary.heading(quantity, [sample.mean for sample in samples.values()])
        level_by_line, point_samples = self._levels_and_points(samples)

        # The x coordinate of a number is the number itself, and that of a category is its index.
        settings = dict.fromkeys(self._x_setting(row, column) for row, column in point_samples)
        is_numeric = all(type(setting) in (int, float) for setting in settings)
        places = {
            setting: float(setting if is_numeric else index)
            for index, setting in enumerate(settings)
        }

        handles: dict[Position, Artist] = {}
        for line in self.lines:
            if line in level_by_line:
                level = level_by_line[line] / unit
                color = self._look(line)["color"]
                handles[line] = axes.axhline(level, linewidth=1, color=color, linestyle="--")
            by_setting = {
                self._x_setting(row, column): sample
                for (row, column), sample in point_samples.items()
                if self._line(row) == line
            }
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

    def _levels_and_points(self, samples: Samples) -> tuple[dict[Position, float], Samples]:
        """Return the mean of each line that is drawn as a level, and the samples of all others."""
        if self.x not in self.grid.row_keys:  # The setting varies by column, so no row lacks it.
            return {}, samples
        level_by_line = {}
        point_samples = {}
        for (row, column), sample in samples.items():
            if self._x_setting(row, column) is None:
                level_by_line[self._line(row)] = sample.mean
            else:
                point_samples[row, column] = sample
        if not point_samples:  # All rows lack the setting, and become the points of one category.
            return {}, samples
        return level_by_line, point_samples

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

    def _dots(
        self, axes: Axes, quantity: Value, condition: Position, labels: Sequence[str]
    ) -> None:
        """Draw each row's mean, standard deviation and seeds beside its name."""
        panel_samples = self._panel_samples(quantity, condition)
        samples = {row: sample for (row, _), sample in panel_samples.items()}
        unit, title = self.summary.heading(quantity, [sample.mean for sample in samples.values()])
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
        if self._user_colors:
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


def _completed_run_ids(runs: Sequence[sweeps.Run]) -> list[str]:
    # The attribute `row` holds a run's stored record, and is unrelated to the rows of the figure.
    return [run.row["run_id"] for run in runs if run.is_completed]


def _over_seeds(
    points: pd.DataFrame, rounds: pd.DataFrame, run_ids: Sequence[str]
) -> tuple[pd.DataFrame, pd.Series]:
    """Return the mean of "x" and "y" and the standard deviation of "y" over runs, by round.

    The two frames share their index: `points.loc[7]` was computed from the record `rounds.loc[7]`,
    which has that point's run ID and round. `points` may lack some of the records.
    """
    record_is_selected = rounds["run_id"].isin(run_ids)
    selected_points = points[record_is_selected[points.index]]
    by_round = selected_points.groupby(rounds["round"])  # pandas matches the two by their index.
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


def _wrapped(title: str, width: int = 28) -> str:
    """Return a title for matplotlib, broken into lines unless it contains a formula."""
    text = markup.to_plot(title)
    # The export's markup encloses each formula in control characters. `markup.plain` replaces all
    # control characters by spaces, so a title that it changes may have a formula.
    may_have_formula = markup.plain(title) != title
    if may_have_formula:
        return text
    return textwrap.fill(text, max(width, 1), break_long_words=False)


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
