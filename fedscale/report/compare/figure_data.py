"""Divide the cells of a `fedscale.compare` table into the lines and panels of a figure.

The table's `grid` has `row_keys` and `column_keys`, which name settings. Each of its `rows` and
`columns` is a tuple of their values, a `Position`. With the row keys ["method", "algorithm.mu"],
the rows may be ("fedprox", 0.1) and ("fedavg", None).

The module also has the sizes and text helpers that all kinds of panel share.
"""

from __future__ import annotations

import re
import textwrap
from collections.abc import Sequence
from typing import NamedTuple

from fedscale.report.compare.arrangement import Position
from fedscale.report.compare.samples import Samples
from fedscale.report.compare.summary import Summary
from fedscale.report.compare.titles import STORED
from fedscale.report.compare.values import Quantity
from fedscale.report.figures.lines import COLORS_AND_STYLES, line_style_indices
from fedscale.report.figures.series import Style
from fedscale.report.table import markup

ROUND = "round"
"""The value of `x` that draws learning curves against the round."""
FONT_SIZE = 8
_MARKERS = "osD^v<>P"


class Panel(NamedTuple):
    """One panel of a figure, such as the accuracy on MNIST."""

    quantity: Quantity
    condition: Position


class FigureData:
    """The lines and panels of a figure whose x axis shows `x`, and the style of each line."""

    def __init__(self, summary: Summary, quantities: Sequence[Quantity], x: str) -> None:
        self.summary = summary
        self.grid = summary.grid
        self.x = x
        self.user_colors = self.grid.sweeps.legend.colors  # such as {"fedavg": "black"}

        # A line is a row without the setting on the x axis. With μ on the x axis, the rows
        # ("fedprox", 0.1) and ("fedprox", 1.0) are two points of the line ("fedprox",). If the x
        # axis is not a row key, as for learning curves, each row is a line of its own.
        self.line_keys = [key for key in self.grid.row_keys if key != self.x]
        self.lines = [*dict.fromkeys(self.line_of(row) for row in self.grid.rows)]

        # Likewise, a condition is a column without the setting on the x axis. With α on the x axis,
        # the columns ("mnist", 0.1) and ("mnist", 1.0) share the panel of the condition ("mnist",).
        self.panel_keys = [key for key in self.grid.column_keys if key != self.x]

        # `samples[quantity][row, column]` is the sample of one cell, in the statistical sense. It
        # has one result per seed (`by_seed`), and the `mean` and `std` of these results.
        self.samples = {quantity: summary.samples(quantity) for quantity in quantities}
        self.panels = self._panels_with_results(quantities)

    def _panels_with_results(self, quantities: Sequence[Quantity]) -> list[Panel]:
        """Return a panel per quantity and condition, leaving out those that would be empty."""
        conditions = dict.fromkeys(map(self._condition_of, self.grid.columns))
        panels = [Panel(quantity, condition) for quantity in quantities for condition in conditions]
        return [
            panel
            for panel in panels
            if any(sample.by_seed for sample in self.panel_samples(panel).values())
        ]

    def panel_samples(self, panel: Panel) -> Samples:
        """Return the samples that one panel shows, by (row, column)."""
        return {
            (row, column): sample
            for (row, column), sample in self.samples[panel.quantity].items()
            if self._condition_of(column) == panel.condition
        }

    def line_of(self, row: Position) -> Position:
        """Return the line to which a row belongs."""
        return self._without_x(self.grid.row_keys, row)

    def _condition_of(self, column: Position) -> Position:
        """Return the condition to which a column belongs."""
        return self._without_x(self.grid.column_keys, column)

    def _without_x(self, keys: Sequence[str], position: Position) -> Position:
        return tuple(entry for key, entry in zip(keys, position, strict=True) if key != self.x)

    def style_of(self, line: Position) -> Style:
        """Return a line's colour, dash pattern and marker."""
        # Stored baselines are sorted last, so that the sweep's own methods get the first styles,
        # which are solid.
        lines = sorted(self.lines, key=is_stored)
        names = [str(each[0]).removesuffix(STORED) if each else "" for each in lines]
        index = line_style_indices(names, self.grid.sweeps.legend.color_order)[lines.index(line)]
        color, dashes = COLORS_AND_STYLES[index % len(COLORS_AND_STYLES)]
        chosen_names = [name for name in self._color_names(line) if name in self.user_colors]
        if chosen_names:
            color = self.user_colors[chosen_names[0]]
        return Style(color, dashes, _MARKERS[self.lines.index(line) % len(_MARKERS)])

    def _color_names(self, line: Position) -> list[str]:
        """Return the names by which the user can choose a line's colour, in order of priority.

        The line ("fedavg",) has two: its setting's value "fedavg", and the printed title "FedAvg".
        """
        raw_names = [str(setting).removesuffix(STORED) for setting in line]
        titles = [
            markup.to_text(self.grid.titles.of_value(key, setting))
            for key, setting in zip(self.line_keys, line, strict=True)
        ]
        return raw_names + titles


def is_stored(line: Position) -> bool:
    """Return whether a method's results come with a benchmark, and were not trained in the sweep.

    The name of such a stored baseline ends in the mark `STORED`, as in "fedavg†".
    """
    return any(isinstance(setting, str) and setting.endswith(STORED) for setting in line)


def wrapped(title: str, width: int = 28) -> str:
    """Return a title for matplotlib, broken into lines unless it contains a formula."""
    text = markup.to_plot(title)
    # The export's markup encloses each formula in control characters. `markup.plain` replaces all
    # control characters by spaces, so a title that it changes may have a formula.
    may_have_formula = markup.plain(title) != title
    if may_have_formula:
        return text
    return textwrap.fill(text, max(width, 1), break_long_words=False)


def drawn_length(label: str) -> int:
    """Estimate the number of characters in a label's longest line, as matplotlib draws it."""
    # LaTeX commands and the characters that structure a formula are not counted.
    return max(len(re.sub(r"\\[a-z]+|[${}^_]", "", line)) for line in label.split("\n"))
