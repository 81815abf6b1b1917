"""Draw one panel of `figures.sweep_curve`: a metric's final values against a swept setting.

`table` is the summary from `sweep_summary`. It has one row per configuration, with its `name`, its
swept settings, its number of completed `runs`, and each metric's mean and `*_std`. The column
`reference` marks the baselines that the sweep declares for comparison. A `Panel` names the metric.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import cycle, product
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
from matplotlib.axes import Axes
from matplotlib.transforms import ScaledTranslation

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
from fedscale.report.results import cross_validation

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
        with_markers = [index for index, line in enumerate(self.lines) if not line.is_band]
        markers_overlap = self.is_categorical and bool(x_values.duplicated().any())
        offsets = _line_offsets(len(with_markers), markers_overlap)
        self.offset_by_line = dict(zip(with_markers, offsets, strict=True))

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
                _horizontal_band(axes, mean.iloc[0], std.iloc[0], color, label)
                continue
            offset = self.offset_by_line[index]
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
                line_runs = line_runs[line_runs[self.x_key].isin(line.rows[self.x_key])]
                line_runs = cross_validation.seed_means(
                    line_runs, [self.x_key], [panel.recorded], self.folds
                )
                x = self._x(line_runs, offset)
                _faint_dots(axes, x, panel.factor * line_runs[panel.recorded], color)

    def _x(self, rows: pd.DataFrame, offset: float) -> list[float]:
        return [self.x_by_value[value] + offset for value in rows[self.x_key]]

    def _line_style(self, is_reference: bool) -> str:
        if self.is_categorical:
            return ""  # Categories have no order, so they are not connected.
        return "--" if is_reference else "-"


def _line_offsets(num_lines: int, markers_overlap: bool) -> np.ndarray:
    """Return each line's shift along x, which puts the markers of one category side by side."""
    # Categories are 1 apart. Neighbouring markers are 0.18 apart, or closer if that would put one
    # more than 0.3 from its category. Three lines get the shifts −0.18, 0 and 0.18.
    max_offset = min(0.3, 0.09 * (num_lines - 1)) if markers_overlap else 0.0
    return np.linspace(-1, 1, num_lines) * max_offset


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
