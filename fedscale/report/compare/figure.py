"""Draw the results of a `fedscale.compare` table at the size in which a paper prints them.

A table has rows, such as methods, and columns, such as datasets. Each cell holds quantities, such
as the accuracy. `Plot.draw` usually draws one panel for each quantity and column, and one line in
it for each row. For example, the accuracy of FedAvg and FedProx on three datasets gives three
panels with two lines each. The x axis determines how a panel shows the rows:

- "round" or a running total: a learning curve for each row (`curves`);
- a setting of the table: the final values against that setting (`points`);
- "rows": a labelled point for each row (`dots`).
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from typing import Literal

from matplotlib import rc_context
from matplotlib.artist import Artist
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from fedscale.config import ConfigError
from fedscale.report import tables
from fedscale.report.compare import curves, dots, points, values
from fedscale.report.compare.arrangement import Arrangement, Position
from fedscale.report.compare.figure_data import FONT_SIZE, ROUND, FigureData, drawn_length, wrapped
from fedscale.report.compare.run import CLIENT
from fedscale.report.compare.summary import Summary
from fedscale.report.compare.titles import capitalize
from fedscale.report.compare.values import Quantity
from fedscale.report.figures import canvas
from fedscale.report.figures.lines import COLORS_AND_STYLES
from fedscale.report.figures.series import CROWDED
from fedscale.report.notes import lost_runs
from fedscale.report.summary.numbers import status_text
from fedscale.report.table import markup
from fedscale.report.values import finals

COLUMN = 3.25
"""The narrowest column of text in the common two-column paper styles, in inches."""
PAGE = 6.75
"""The narrowest text width of these styles, in inches."""
MAX_HEIGHT = 7.5
"""The height in inches that leaves room for a caption on the page."""
ROWS = "rows"
"""The value of `x` that draws one labelled point per row."""
RUNNING_TOTALS = (*finals.TOTALS, "sim_seconds")
"""The cumulative costs, such as bytes or simulated time, that can replace the round as x axis."""
_LINE_HEIGHT = 0.16
"""The height of a line of text in inches."""
_PANEL_HEIGHT = 2.0
_LEGEND_CHARACTERS_PER_INCH = 17


class Plot:
    """A figure with one panel per quantity and column of a table.

    Args:
        summary: the table.
        quantities: what to draw, such as the accuracy and the loss.
        x: what the x axis shows, or "" to choose automatically.
        width: "column" for one column of a paper's text, "page", or "" to choose automatically.
    """

    def __init__(
        self, summary: Summary, quantities: Sequence[Quantity], x: str, width: str
    ) -> None:
        self.summary = summary
        self.grid = summary.grid
        self.x = x or self._default_x(quantities)
        self._check_options(x, width)

        self.data = FigureData(summary, quantities, self.x)
        self.panels = self.data.panels
        self.is_wide = width == "page" or (not width and len(self.panels) > 1)

    def draw(self) -> Figure:
        """Return the figure. Raise ConfigError if it is empty or too large for a page."""
        width = PAGE if self.is_wide else COLUMN
        panels_per_row = self._panels_across()
        panel_rows = math.ceil(len(self.panels) / panels_per_row)
        # A label beside the y axis has room for fewer characters than one in the legend.
        max_characters = 24 if self.x == ROWS else 45
        labels = [self._label(line, max_characters) for line in self.data.lines]

        # The figure's height is that of the panels plus that of the legend below them.
        tallest_label_lines = max(label.count("\n") + 1 for label in labels)
        panel_height = (
            _dots_height(tallest_label_lines * len(labels)) if self.x == ROWS else _PANEL_HEIGHT
        )
        height = panel_rows * panel_height
        has_legend = self.x != ROWS and bool(self.data.line_keys)
        legend_columns = _legend_columns(labels, width)
        if has_legend:
            legend_rows = math.ceil(len(labels) / legend_columns)
            height += _LINE_HEIGHT * tallest_label_lines * legend_rows
        has_too_many_lines = has_legend and len(labels) > len(COLORS_AND_STYLES)
        if not self.panels or height > MAX_HEIGHT or has_too_many_lines:
            raise ConfigError(
                f"a figure cannot show {len(labels)} rows in {len(self.panels)} panels; choose "
                "others with --where or --panels"
            )

        canvas.show_in_notebooks()  # This lets a notebook display figures without pyplot.
        figure = Figure(figsize=(width, height), layout="constrained")
        with rc_context({"lines.linewidth": 1.1, "lines.markersize": 3.5}):
            handles = self._draw_panels(figure, panel_rows, panels_per_row, labels)
        if has_legend:
            named = zip(self.data.lines, labels, strict=True)
            entries = [(handles[line], label) for line, label in named if line in handles]
            canvas.legend_of(
                figure,
                entries,
                loc="outside lower center",
                ncols=legend_columns,
                fontsize=FONT_SIZE - 1,
                frameon=False,
                columnspacing=1.2,
            )
        return figure

    def _panels_across(self) -> int:
        """Return the number of panels that are placed side by side."""
        if not self.is_wide or not self.panels:
            return 1
        if len(self.panels) == 4 and self.x != ROWS:
            return 2  # Two by two leaves no gap.
        return min(len(self.panels), 3)

    def _label(self, line: Position, max_characters: int) -> str:
        """Return a name such as "FedProx, μ = 0.1". A long name is broken after each setting."""
        terms = self.grid.titles.of_position(self.data.line_keys, line, separator="\n").split("\n")
        joined = ", ".join(terms)
        if len(joined) <= max_characters:
            return wrapped(joined, max_characters)
        return "\n".join(wrapped(term, max_characters) for term in terms)

    def _draw_panels(
        self, figure: Figure, panel_rows: int, panels_per_row: int, labels: Sequence[str]
    ) -> dict[Position, Artist]:
        """Add all panels to the figure, and return the legend handle of each line that is drawn."""
        handles: dict[Position, Artist] = {}
        for index, panel in enumerate(self.panels):
            axes = figure.add_subplot(panel_rows, panels_per_row, index + 1)
            if self.x == ROWS:
                is_leftmost = index % panels_per_row == 0
                dots.draw(self.data, axes, panel, labels if is_leftmost else [])
            elif self._draws_curves:
                handles |= curves.draw(self.data, axes, panel)
            else:
                handles |= points.draw(self.data, axes, panel)
            title = self.grid.titles.of_position(self.data.panel_keys, panel.condition)
            runs = [run for cell in self.data.panel_samples(panel) for run in self.grid.cells[cell]]
            title = ", ".join(filter(None, [title, self.grid.split_title(runs)]))
            _style_panel(axes, markup.to_plot(title), gridlines="x" if self.x == ROWS else "both")
        return handles

    @property
    def _draws_curves(self) -> bool:
        return self.x in (ROUND, *RUNNING_TOTALS)

    def caption(self) -> str:
        """Return a caption, in `markup`."""
        # `about_runs` describes the experiment; `final` says that the figure shows final values.
        sentences = list(self.summary.about_runs(final=not self._draws_curves))
        sentences += self.summary.about_other_seeds()
        if self.x == ROWS and self.summary.seeds > 1:
            sentences.append("Small dots show the seeds.")
        whole = self.grid.without_clients()
        if lost := lost_runs.listed(_lost_entries(whole)):
            sentences.append(f"{capitalize(lost)}.")
        for text, titles in whole.titles_by_note(whole.caveats).items():
            if wording := whole.paper_wording.get(text, text):
                sentences.append(f"{'; '.join(titles)}: {wording}")
        return " ".join(sentences)

    def _default_x(self, quantities: Sequence[Quantity]) -> str:
        """Choose the x axis that suits the table."""
        # If the table has a column per client or per held-out client, the clients form the x axis.
        for key in (CLIENT, "data.test_client"):
            if key in self.grid.column_keys:
                return key

        setting_keys = tables.setting_keys(self.grid.row_keys)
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

    def _suits_curves(self, quantities: Sequence[Quantity]) -> bool:
        """Return whether learning curves show the quantities better than one point per row does."""
        # A cost, such as time or traffic, is drawn as a curve only if it is a running total.
        if any(
            quantity.is_cost and quantity.column not in RUNNING_TOTALS for quantity in quantities
        ):
            return False
        num_rows = len(self.grid.rows)
        num_panels = len(quantities) * len(self.grid.columns)
        # More than `CROWDED` curves would hide each other, so dots are drawn if they fit the page.
        if num_rows > CROWDED and num_panels * _dots_height(num_rows) <= MAX_HEIGHT:
            return False
        # A curve needs two points, so some run must have recorded each quantity more than once.
        # `by_round` returns a quantity's value in each record, or NaN if it was not recorded.
        rounds = self.grid.sweeps.rounds
        curve_lengths = [
            values.by_round(quantity, rounds).groupby(rounds["run_id"]).count().max()
            for quantity in quantities
        ]
        return min(curve_lengths) > 1

    def _check_options(self, x: str, width: str) -> None:
        """Raise ConfigError if the figure cannot have the requested x axis or width."""
        choices = [ROUND, ROWS, *self.grid.keys, *RUNNING_TOTALS]
        if self.x not in choices:
            raise ConfigError(f"x {x}: this cannot be the x axis; choose from {', '.join(choices)}")
        if width not in ("", "column", "page"):
            raise ConfigError(f"width={width!r}: unknown; choose column or page")


def _lost_entries(grid: Arrangement) -> list[str]:
    """Return a text such as "2 diverged (FedAvg)" per cell, first for those that are drawn."""
    drawn: list[str] = []
    empty: list[str] = []
    for place, runs in grid.cells.items():
        statuses = Counter(run.row["status"] for run in runs if not run.is_completed)
        if statuses:
            entries = drawn if statuses.total() < len(runs) else empty
            entries.append(f"{status_text(statuses)} ({grid.title_at(place, grid.keys)})")
    return drawn + empty


def _dots_height(text_lines: int) -> float:
    """Return the height in inches of a panel with one labelled point per row."""
    return 0.7 + 1.1 * _LINE_HEIGHT * text_lines  # The title and the x axis take 0.7 inches.


def _legend_columns(labels: Sequence[str], width: float) -> int:
    """Return the number of columns that fills the fewest rows of a legend evenly."""
    entry_length = max(map(drawn_length, labels)) + 7  # The handle and the gaps take 7 characters.
    max_columns = max(1, int(_LEGEND_CHARACTERS_PER_INCH * width / entry_length))
    # If 4 columns fit, 5 labels need 2 rows, and 3 columns fill those rows more evenly.
    rows = math.ceil(len(labels) / max_columns)
    return math.ceil(len(labels) / rows)


def _style_panel(axes: Axes, title: str, gridlines: Literal["x", "both"]) -> None:
    axes.set_title(title, size=FONT_SIZE)
    axes.tick_params(which="both", labelsize=FONT_SIZE - 1, length=2, pad=2)
    for axis in (axes.xaxis, axes.yaxis):
        axis.label.set_fontsize(FONT_SIZE)
        axis.get_offset_text().set_fontsize(FONT_SIZE - 1)
    canvas.style_panel(axes, gridlines, linewidth=0.6)
