"""Draw one panel of `sweep_curve`: a metric's final values against a swept setting.

`table` is the summary from `sweep_summary`. It has one row per configuration, with its `name`, its
swept settings, its number of completed `runs`, and each metric's mean and `*_std`. The column
`reference` marks the baselines that the sweep declares for comparison. A `Panel` names the metric.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import cycle, product
from typing import Any, NamedTuple

import pandas as pd
from matplotlib.axes import Axes

from fedscale.report.figures import legends
from fedscale.report.figures.axes import Panel, x_positions
from fedscale.report.figures.canvas import COLORS
from fedscale.report.figures.lines import (
    GREYS,
    legend_text,
    line_style_indices,
    names_of,
    records_of,
)
from fedscale.report.figures.series import Series, Style, draw_level, draw_points
from fedscale.report.values import cross_validation

MARKERS = "osD"
"""Marker shapes. The next one is used when the colours repeat."""


class _Line(NamedTuple):
    """The configurations that `SettingCurve` draws with one colour and one legend entry.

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


class SettingCurve:
    """Plots a metric against one swept setting.

    `x_key` is that setting, and `other_keys` are the other swept settings. There is a separate line
    for each method and each combination of their values. `finals` has one row per completed run.
    """

    def __init__(
        self,
        table: pd.DataFrame,
        finals: pd.DataFrame,
        x_key: str,
        other_keys: Sequence[str],
        folds: cross_validation.FoldsByDataset,
    ) -> None:
        self.folds = folds
        self.finals = finals
        self.x_key = x_key
        self.line_keys = ["name", *other_keys]
        # A number is its own x coordinate, whereas a category's coordinate is its index.
        x_values = table.loc[table["runs"] > 0, x_key].dropna()
        if x_key == "method":
            positions = x_values.map(legends.name).map(legends.position)
            x_values = x_values.loc[positions.sort_values(kind="stable").index]
        self.x_by_value = x_positions(x_values)
        self.is_categorical = any(value != x for value, x in self.x_by_value.items())
        self.lines = self._group_into_lines(table)

    def _group_into_lines(self, table: pd.DataFrame) -> list[_Line]:
        """Return the lines that have at least one completed run."""
        lines = []
        groups = table.groupby(["reference", *self.line_keys], dropna=False)
        for (reference, *values), all_rows in groups:
            rows = all_rows[all_rows["runs"] > 0]
            # A sweep may also switch off the component whose setting is on the x axis.
            for is_band, own_rows in rows.groupby(rows[self.x_key].isna()):
                lines.append(_Line(bool(reference), values, own_rows, bool(is_band)))
        return lines

    def draw(self, axes: Axes, panel: Panel) -> None:
        """Plot the metric that `panel` names: its mean over seeds, and a faint dot for each run."""
        styles = [*product(MARKERS, COLORS)]
        names = [line.values[0] for line in self.lines if not line.is_reference]
        swept_styles = (styles[index % len(styles)] for index in line_style_indices(names))
        reference_styles = cycle(product(MARKERS, GREYS))
        all_series = []
        for index, line in enumerate(self.lines):
            marker, default_color = next(reference_styles if line.is_reference else swept_styles)
            # The label is a text such as "fedavg, graph.name=ring (3 runs)".
            label = legend_text(line.values, self.line_keys, line.rows["runs"].tolist())
            # The user may have chosen a colour for the line's label or for one of its values.
            color = legends.color(names_of(label, line.values), default_color)
            mean, std = _mean_and_std(line.rows, panel)
            if line.is_band:
                shares_label = index > 0 and self.lines[index - 1].values is line.values
                if shares_label or (line.is_reference and self.x_key.startswith("data.")):
                    label += f", without {self.x_key}"
                if shares_label:
                    color = GREYS[0] if len(self.lines) == 2 else color
                draw_level(axes, mean.iloc[0], std.iloc[0], Style(color, label=label))
            else:
                style = Style(color, "--" if line.is_reference else "-", marker, label)
                seeds = self._seeds(line, panel) if line.rows["runs"].max() > 1 else None
                all_series.append(Series(self._x(line.rows), mean, std, style, seeds=seeds))
        draw_points(axes, all_series, is_categorical=self.is_categorical)

    def _seeds(self, line: _Line, panel: Panel) -> tuple[list[float], pd.Series]:
        """Return the coordinates of each seed's result on a line."""
        # A metric's column in the runs' results is `panel.recorded` ("accuracy_mean"), whereas its
        # column in the summary table is `panel.column` ("accuracy").
        runs = records_of(self.finals, line.is_reference, self.line_keys, line.values)
        runs = runs[runs[self.x_key].isin(line.rows[self.x_key])]
        seeds = cross_validation.seed_means(runs, [self.x_key], [panel.recorded], self.folds)
        return self._x(seeds), panel.factor * seeds[panel.recorded]

    def _x(self, rows: pd.DataFrame) -> list[float]:
        return [self.x_by_value[value] for value in rows[self.x_key]]


def _mean_and_std(rows: pd.DataFrame, panel: Panel) -> tuple[pd.Series, pd.Series]:
    """Return the mean and standard deviation of a panel's metric, in the units of its axis.

    A cost has no standard deviation in the summary, and gets 0.
    """
    mean = panel.factor * rows[panel.column]
    zeros = 0 * rows[panel.column]
    std = panel.factor * rows.get(f"{panel.column}_std", zeros)
    return mean, std
