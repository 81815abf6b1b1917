"""Draw a panel of final values against one of the table's settings.

`FigureData` has the figure's lines and their styles, and a `Panel` names the quantity to draw.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from matplotlib.artist import Artist
from matplotlib.axes import Axes

from fedscale.report.compare.arrangement import Position
from fedscale.report.compare.figure_data import (
    FigureData,
    Panel,
    drawn_length,
    wrapped,
)
from fedscale.report.compare.samples import Samples
from fedscale.report.figures import axes as scales
from fedscale.report.figures.series import Series, draw_level, draw_points
from fedscale.report.table import markup
from fedscale.report.table.samples import Sample


def draw(data: FigureData, axes: Axes, panel: Panel) -> dict[Position, Artist]:
    """Draw the final values against the setting on the x axis; return the legend handles.

    A line that lacks the setting is drawn as a horizontal level. With μ on the x axis, FedProx
    is a series of points and FedAvg is a level.
    """
    all_samples = data.panel_samples(panel)
    samples = {cell: sample for cell, sample in all_samples.items() if sample.by_seed}
    divisor, y_title = data.summary.heading(
        panel.quantity, [sample.mean for sample in samples.values()]
    )
    level_by_line, point_samples = _levels_and_points(data, samples)

    # The x coordinate of a number is the number itself, and that of a category is its index.
    x_settings = dict.fromkeys(_x_setting(data, row, column) for row, column in point_samples)
    is_numeric = all(type(setting) in (int, float) for setting in x_settings)
    x_by_setting = {
        setting: float(setting if is_numeric else index) for index, setting in enumerate(x_settings)
    }

    handles: dict[Position, Artist] = {}
    series_by_line = {}
    for line in data.lines:
        style = data.style_of(line)
        if line in level_by_line:
            level = level_by_line[line]
            handles[line] = draw_level(axes, level.mean / divisor, level.std / divisor, style)
        cells = [(row, column) for row, column in point_samples if data.line_of(row) == line]
        if cells:
            x = [x_by_setting[_x_setting(data, *cell)] for cell in cells]
            mean = [point_samples[cell].mean / divisor for cell in cells]
            std = [point_samples[cell].std / divisor for cell in cells]
            series_by_line[line] = Series(x, mean, std, style)
    lines = draw_points(axes, [*series_by_line.values()], is_categorical=not is_numeric)
    handles.update(zip(series_by_line, lines, strict=True))

    if is_numeric:
        scales.set_x_scale(axes, list(x_by_setting.items()))
    else:
        _label_categories(data, axes, x_by_setting)
    x_title = data.grid.titles.of_key(data.x, heading=True)
    axes.set(xlabel=markup.to_plot(x_title), ylabel=wrapped(y_title))
    return handles


def _levels_and_points(
    data: FigureData, samples: Samples
) -> tuple[dict[Position, Sample], Samples]:
    """Return the sample of each line that is drawn as a level, and the samples of all others."""
    # A line that also has points keeps a column without the setting as a category of its own.
    rows_with_points = {row for row, column in samples if _x_setting(data, row, column) is not None}
    level_by_line = {}
    point_samples = {}
    for (row, column), sample in samples.items():
        if row not in rows_with_points:
            level_by_line[data.line_of(row)] = sample
        else:
            point_samples[row, column] = sample
    if not point_samples:  # All rows lack the setting, and become the points of one category.
        return {}, samples
    return level_by_line, point_samples


def _x_setting(data: FigureData, row: Position, column: Position) -> Any:
    """Return a cell's value of the setting on the x axis, which is a row or a column key."""
    return data.grid.settings_at((row, column))[data.x]


def _label_categories(data: FigureData, axes: Axes, x_by_setting: Mapping[Any, float]) -> None:
    """Write the name of each category at its place on the x axis."""
    titles = [data.grid.titles.of_value(data.x, setting) for setting in x_by_setting]
    # The names share a width of 36 characters. Wrapping does not break long words, so the names
    # may need more. Beyond 48 characters they would overlap, and are rotated.
    names = [wrapped(title, width=36 // len(x_by_setting)) for title in titles]
    axes.set_xticks(list(x_by_setting.values()), names)
    if max(map(drawn_length, names)) * len(x_by_setting) > 48:
        rotated_names = [wrapped(title, width=18) for title in titles]
        axes.set_xticklabels(rotated_names, rotation=35, ha="right", rotation_mode="anchor")
    axes.set_xlim(-0.5, len(x_by_setting) - 0.5)
