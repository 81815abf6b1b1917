"""Group runs into plot lines and choose their colours, styles and legend entries.

There are two ways to draw lines. `lines` does everything at once: it groups the runs by a setting,
and names and colours each group. A figure that forms its own groups instead uses `line_styles`,
`records_of`, `legend_text` and `names_of` for the separate steps.

The argument `records` is a table from `fedscale.load` in which every row also has the settings of
its run, in columns such as `local.lr`.

The user can rename and recolour lines with `--label` and `--color`. `legends.name(text)` and
`legends.color(names, default)` return that choice, or else the text or the default colour.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import pandas as pd
from matplotlib import colormaps

from fedscale.report.figures import legends
from fedscale.report.figures.canvas import COLORS
from fedscale.report.tables import format_value, setting_cell, varying_keys, with_method
from fedscale.report.values import components

GREYS = ("#555555", "#999999", "#bbbbbb")
"""Colours of reference runs, which are drawn dashed."""
STYLES = ("-", ":", "-.")
COLORS_AND_STYLES = tuple((color, style) for style in STYLES for color in COLORS)
"""(colour, line style) pairs for categories. The style changes when the colours repeat."""


def line_style_indices(
    names: Sequence[object], order: Sequence[str] = (), limit: int = len(COLORS_AND_STYLES)
) -> list[int]:
    """Return the index of each line's colour and style, given the lines' methods.

    A method has its index in `order`, which is by default the sweep's, in every figure. The lines
    are numbered in turn if they would otherwise repeat a colour needlessly, or reach the `limit`.
    """
    order = order or legends.current_legend.get().color_order
    indices = [order.index(name) for name in dict.fromkeys(names) if name in order[:limit]]
    num_colors = len({index % len(COLORS) for index in indices})
    if len(indices) == len(names) and num_colors == min(len(names), len(COLORS)):
        return indices
    return [*range(len(names))]


def line_colors(names: Sequence[object], order: Sequence[str] = ()) -> list[str]:
    """Return the colours of `line_style_indices`, for a figure that needs no further styles."""
    return [COLORS[index % len(COLORS)] for index in line_style_indices(names, order, len(COLORS))]


def lines(records: pd.DataFrame, key: str, apart: str = "") -> list[tuple[str, str, pd.DataFrame]]:
    """Group result rows into plot lines; return (colour, legend name, rows) for each.

    Runs with different settings never share a line.

    Args:
        records: Any table that `fedscale.load` returns.
        key: The setting whose values get one line each.
        apart: A setting that the caller separates itself, for example into panels.
    """
    other_keys = _other_keys(records, key, apart)
    plot_lines = []
    groups = records.groupby([key, *other_keys], sort=False, dropna=False, observed=True)
    colors = line_colors([rows["method"].iloc[0] for _, rows in groups])
    for default_color, (values, rows) in zip(colors, groups, strict=True):
        value, *other_values = values
        # A legend entry looks like "0.1, graph.name=ring". For a setting that the line's runs lack,
        # `format_cell` gives "–", and `format_value` gives "".
        parts = [setting_cell(key, value)]
        for other_key, other_value in zip(other_keys, other_values, strict=True):
            if text := format_value(components.shown_value(other_key, other_value)):
                parts.append(f"{other_key}={text}")
        legend = ", ".join(parts)
        aliases = (legend, parts[0], str(value))  # `--color` may use any of these names.
        plot_lines.append((legends.color(aliases, default_color), legends.name(legend), rows))
    return plot_lines


def _other_keys(records: pd.DataFrame, key: str, apart: str = "") -> list[str]:
    """Return the columns besides `key` and `apart` in which the runs' configurations differ."""
    varying = varying_keys(records)  # These are the swept settings, which never include "method".
    if records["method"].nunique() > 1:
        varying.insert(0, "method")
    other_keys = [name for name in varying if name not in (key, apart, "case")]
    if "case" in varying and _cases_share_a_line(records, [key, apart, *other_keys]):
        other_keys.append("case")
    return other_keys


def _cases_share_a_line(records: pd.DataFrame, keys: Sequence[str]) -> bool:
    """Return whether grouping the runs by `keys` would put two cases on the same line.

    A case is a named scenario of a sweep, with settings of its own. Its name is in the column
    "case", and the legend shows it only if the `keys` do not already tell the cases apart.
    """
    columns = [name for name in dict.fromkeys(keys) if name]  # This drops repeated and empty keys.
    cases_per_line = records.groupby(columns, dropna=False, observed=True)["case"].nunique()
    return bool(cases_per_line.max() > 1)


def line_styles(told_apart: pd.DataFrame) -> list[tuple[Any, str]]:
    """Choose a (colour, dash style) pair for each line of a plot.

    `told_apart` has one row per line, with the settings that distinguish the lines. If several
    settings vary, the one with the fewest values determines the dash style, provided that there are
    enough styles. Otherwise, the lines get their colours in turn.
    """
    # For example, with 2 methods and 4 learning rates, each method gets a dash style and each rate
    # a colour. `counts` has the number of values of each setting, here 2 and 4.
    counts = {name: told_apart[name].nunique(dropna=False) for name in told_apart}
    varying = [name for name, count in counts.items() if count > 1]
    if len(varying) > 1:
        dash_key = min(varying, key=lambda name: (counts[name], name == "name"))
        if counts[dash_key] <= len(STYLES):
            color_keys = [name for name in varying if name != dash_key]
            return _styles_by_setting(told_apart, color_keys, dash_key)
    # A colour map shows the order of a numeric setting, and suffices for any number of lines.
    is_numeric = len(varying) == 1 and told_apart[varying[0]].dtype.kind in "if"
    if is_numeric or len(told_apart) > len(COLORS_AND_STYLES):
        return [(color, "-") for color in _shades(len(told_apart))]
    names = [*told_apart.get("name", told_apart.index)]
    return [COLORS_AND_STYLES[index] for index in line_style_indices(names)]


def _styles_by_setting(
    line_settings: pd.DataFrame, color_keys: list[Any], dash_key: Any
) -> list[tuple[Any, str]]:
    """Return a colour per combination of `color_keys`, and a dash style per value of `dash_key`."""
    color_indices = line_settings.groupby(color_keys, sort=False, dropna=False).ngroup()
    num_colors = color_indices.max() + 1
    colors = COLORS if num_colors <= len(COLORS) else _shades(num_colors)
    if color_keys == ["name"] and num_colors <= len(COLORS):
        colors = line_colors([*line_settings["name"].unique()])
    style_indices = pd.factorize(line_settings[dash_key], use_na_sentinel=False)[0]
    pairs = zip(color_indices, style_indices, strict=True)
    return [(colors[color_index], STYLES[style_index]) for color_index, style_index in pairs]


def _shades(count: int) -> Sequence[Any]:
    """Return colours from viridis, without its yellow end, which is hard to see on white."""
    return list(colormaps["viridis"](np.linspace(0.0, 0.85, max(count, 2))))[:count]


def records_of(
    records: pd.DataFrame, reference: bool, names: Sequence[str], values: Sequence[Any]
) -> pd.DataFrame:
    """Select the result rows of one plot line: those whose columns `names` equal `values`.

    If `reference` is true, select among the references, and otherwise among the swept runs. One of
    the `names` may be "name", which stands for a reference's label or a swept run's method.
    """
    # A reference is a baseline that a sweep runs besides its grid. Only references have a label.
    is_reference = records["label"] != ""
    mask = is_reference == reference
    # For example, names=["name", "local.lr"] and values=["fedavg", 0.1] select the swept runs of
    # FedAvg with that learning rate. Each pair narrows the mask.
    for key, value in zip(names, values, strict=True):
        if key != "name":
            mask = _narrow(mask, records[key], value)
        elif reference:
            mask &= _is_reference_named(records, value)
        else:
            mask = _narrow(mask, records["method"], value)
    return records[mask]


def _is_reference_named(records: pd.DataFrame, line_name: str) -> pd.Series:
    """Return a mask of the rows that belong to the reference line with this name."""
    # A line is normally named by its label. If references with different methods share a label,
    # their lines are named "label (method)", which `with_method` returns for every row.
    return (records["label"] == line_name) | (with_method(records) == line_name)


def _narrow(mask: pd.Series, column: pd.Series, value: Any) -> pd.Series:
    """Restrict `mask`, in place, to the rows with a line's `value`, and return it."""
    if pd.notna(value):
        mask &= column == value
        return mask
    # The line has no value for this setting, for one of two reasons. If some of the chosen runs
    # lack the setting, the line consists of those. Otherwise, it is a reference that does not vary
    # in this setting, and all its rows are kept.
    some_lack_setting = column[mask].isna().any()
    if some_lack_setting:
        mask &= column.isna()
    return mask


def legend_text(values: Sequence[Any], keys: Sequence[str], runs: Sequence[int]) -> str:
    """Return a legend entry such as `dfrost, graph.name=ring (3 runs)`.

    Args:
        values: The line's value for each of the `keys`.
        keys: Settings, or "name" for the line's method or label, which is shown without a key.
        runs: The number of runs at each point of the line. A range is shown if they differ.
    """
    parts = []
    for key, value in zip(keys, values, strict=True):
        text = format_value(value)  # It is "" if the line's runs lack the setting.
        repeats_name = key == "method" and "name" in keys
        if text and not repeats_name:
            parts.append(text if key == "name" else f"{legends.name(key)}={text}")
    line = legends.name(", ".join(parts))  # The user may also have renamed the entry as a whole.
    low = min(runs)
    high = max(runs)
    count = f"{low}" if low == high else f"{low}–{high}"
    return f"{line} ({count} run{'s' if high != 1 else ''})"


def names_of(label: str, values: Sequence[Any]) -> list[str]:
    """Return the names by which to look up a plot line's colour in the user's `--color` options.

    `label` is the result of `legend_text` for the line's `values`. The names are that text without
    its run count, then each value as it is stored, and then each value as the legend shows it.
    """
    # For example, "local.lr=0.1235 (3 runs)" with the value 0.123456 gives the three names
    # "local.lr=0.1235", "0.123456" and "0.1235".
    without_run_count = label.rpartition(" (")[0]
    as_stored = [str(value) for value in values if format_value(value)]  # without missing values
    as_shown = [format_value(value) for value in values]
    return [without_run_count, *as_stored, *as_shown]
