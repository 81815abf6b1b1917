"""Draw means and standard deviations over seeds in a panel, as learning curves or as points.

A sweep's figures and those of `fs.compare` select their own numbers and write their own labels, and
both draw them here. Lines and markers take their size from matplotlib's `rcParams`.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from matplotlib import rcParams
from matplotlib.axes import Axes
from matplotlib.lines import Line2D
from matplotlib.transforms import ScaledTranslation
from numpy.typing import ArrayLike

CROWDED = 8
"""More learning curves than this hide each other, unless the plot shows only their upper part."""
_MAX_MARKERS = 8
"""The largest number of markers on a learning curve."""
_BAND = 0.12
"""The opacity of a band of one standard deviation."""
_FAINT_BAND = 0.04
"""Its opacity for a stored baseline, and in a crowded panel."""


class Style(NamedTuple):
    """The appearance of a line, as arguments of `Axes.plot`."""

    color: Any
    linestyle: str = "-"
    marker: str = "o"
    label: str = ""


class Series(NamedTuple):
    """One line of a panel, in the units of its axes. A missing standard deviation counts as 0."""

    x: ArrayLike
    mean: ArrayLike
    std: ArrayLike
    style: Style
    is_stored: bool = False
    """Whether the results come with a benchmark, and were not trained in the sweep."""
    seeds: tuple[ArrayLike, ArrayLike] | None = None
    """The x and y coordinates of the single seeds, which `draw_points` shows as faint dots."""


def draw_curves(
    axes: Axes, curves: Sequence[Series], *, is_score: bool, is_logarithmic: bool
) -> list[Line2D]:
    """Draw learning curves with their bands, choose the y range, and return the lines."""
    has_stored = any(curve.is_stored for curve in curves)
    lines = []
    for curve in curves:
        look: dict[str, Any] = curve.style._asdict()
        look["markersize"] = 3
        look["markevery"] = math.ceil(np.size(curve.x) / _MAX_MARKERS)
        if curve.is_stored:
            look["linewidth"] = 0.8 * rcParams["lines.linewidth"]
        elif has_stored:  # The baselines must not hide the methods that the sweep has trained.
            look["linewidth"] = 2 * rcParams["lines.linewidth"]
            look["zorder"] = 3
        opacity = _FAINT_BAND if curve.is_stored else _BAND
        lines.append(draw_band(axes, curve.x, curve.mean, curve.std, opacity=opacity, **look))
    if is_score:
        _zoom_if_crowded(axes)
    if is_logarithmic:
        axes.set_yscale("log")
    low, high = axes.get_ylim()
    is_nearly_constant = high - low < 1e-4 * high
    if is_nearly_constant:  # The automatic limits would magnify rounding noise.
        axes.set_ylim(0, 1.5 * high)
    return lines


def draw_band(
    axes: Axes,
    x: ArrayLike,
    mean: ArrayLike,
    std: ArrayLike,
    *,
    opacity: float = _BAND,
    **look: Any,
) -> Line2D:
    """Draw a line inside a band of one standard deviation. `look` is passed to `axes.plot`."""
    y = np.asarray(mean, float)
    spread = _zero_if_missing(std)
    (line,) = axes.plot(x, y, **look)
    axes.fill_between(x, y - spread, y + spread, color=look["color"], alpha=opacity, linewidth=0)
    return line


def _zoom_if_crowded(axes: Axes) -> None:
    """With many curves of a score, cut off the early rounds' low values and fade the bands.

    Every curve's end stays visible, and so do the last three quarters of a typical curve.
    """
    curves = [np.asarray(line.get_ydata(), float) for line in axes.lines]
    curves = [curve for curve in curves if len(curve) > 1 and np.isfinite(curve).all()]
    if len(curves) <= CROWDED:
        return
    # This is the typical score after a quarter of the evaluations.
    early = np.median([curve[(len(curve) - 1) // 4] for curve in curves])
    low = min(early, *(curve[-1] for curve in curves))
    high = max(curve.max() for curve in curves)
    if high > low:
        margin = 0.08 * (high - low)
        axes.set_ylim(low - margin, high + margin)
    for band in axes.collections:
        band.set_alpha(_FAINT_BAND)


def draw_points(axes: Axes, all_series: Sequence[Series], *, is_categorical: bool) -> list[Line2D]:
    """Draw final values with error bars against a setting, and return the lines.

    A category's x coordinate is its index. Categories have no order, so they are not connected.
    """
    offsets = _offsets(all_series) if is_categorical else np.zeros(len(all_series))
    lines = []
    for series, offset in zip(all_series, offsets, strict=True):
        style = series.style._replace(linestyle="") if is_categorical else series.style
        bars = axes.errorbar(
            np.add(series.x, offset),
            np.asarray(series.mean, float),
            yerr=_zero_if_missing(series.std),
            capsize=rcParams["lines.markersize"] / 2,
            zorder=3,
            **style._asdict(),
        )
        lines.append(bars.lines[0])
        if series.seeds is not None:
            x, y = series.seeds
            _draw_seeds(axes, np.add(x, offset), np.asarray(y, float), style.color)
    return lines


def draw_level(axes: Axes, mean: float, std: float, style: Style) -> Line2D:
    """Draw a configuration that lacks the setting on the x axis across the whole panel."""
    line = axes.axhline(mean, color=style.color, linestyle="--", label=style.label, zorder=1)
    spread = float(_zero_if_missing(std))
    axes.axhspan(mean - spread, mean + spread, color=style.color, alpha=0.15, linewidth=0, zorder=0)
    return line


def _offsets(all_series: Sequence[Series]) -> np.ndarray:
    """Return each line's shift along x, which puts the markers of one category side by side."""
    places = [x for series in all_series for x in np.ravel(series.x)]
    markers_overlap = len({*places}) < len(places)
    # Categories are 1 apart. Neighbouring markers are 0.18 apart, or closer if that would put one
    # more than 0.3 from its category. Three lines get the shifts −0.18, 0 and 0.18.
    max_offset = min(0.3, 0.09 * (len(all_series) - 1)) if markers_overlap else 0.0
    return np.linspace(-1, 1, len(all_series)) * max_offset


def _draw_seeds(axes: Axes, x: np.ndarray, y: np.ndarray, color: Any) -> None:
    """Draw each seed's result as a faint dot, just to the right of the marker for the mean."""
    assert axes.figure is not None
    shift_right = ScaledTranslation(7 / 72, 0, axes.figure.dpi_scale_trans)  # 7 points, in inches
    # Matplotlib does not extend the axes to fit shifted points, so the y range is extended here.
    axes.update_datalim([(0.0, value) for value in y[~np.isnan(y)]], updatex=False)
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


def _zero_if_missing(std: ArrayLike) -> np.ndarray:
    values = np.asarray(std, float)
    return np.where(np.isnan(values), 0.0, values)
