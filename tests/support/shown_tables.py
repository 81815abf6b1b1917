"""Read the numbers and labels of a printed table or a Matplotlib figure, as a person would."""

import math
import re
from typing import NamedTuple

import numpy as np


def numbers(text):
    """Return the value and spread in a text such as "*−2.5 ± 0.3"; a missing one is NaN."""
    found = re.findall(r"-?\d+\.\d+", text.replace("−", "-"))
    value, spread, *_ = [*map(float, found), math.nan, math.nan]
    return value, spread


def terminal_table(printed):
    """Return the rows of the first table by their headings, and the lines below it."""
    table, below = re.split(r"└.*┘\n", printed, maxsplit=1)
    lines = table.splitlines()
    heading_lines = [line.split("┃")[1:-1] for line in lines if line.startswith("┃")]
    headings = [" ".join(" ".join(parts).split()) for parts in zip(*heading_lines, strict=True)]
    cells = [line.split("│")[1:-1] for line in lines if line.startswith("│")]
    rows = [dict(zip(headings, map(str.strip, row), strict=True)) for row in cells]
    return rows, below.partition("┏")[0].splitlines()


def page_table(table):
    """Return the rows of one of the HTML report's tables by their headings."""
    texts = [[cell["text"] for cell in row] for row in table["rows"]]
    return [dict(zip(table["headers"], row, strict=True)) for row in texts]


def footnotes(text, lines):
    """Return the caveats among `lines` to which the marks in a cell's text refer."""
    by_mark = dict(line.split(" ", 1) for line in lines if re.match("[‡§¶]+ ", line))
    return {by_mark[mark] for mark in re.findall("[‡§¶]+", text)}


class Point(NamedTuple):
    """A plotted mean."""

    label: str
    x: object
    """A number, the name of a category, or None for a level line across the panel."""
    y: float
    spread: float = math.nan


def points(axes):
    """Return the points with error bars and the level lines of a panel."""
    names = [label.get_text() for label in axes.get_xticklabels()]
    is_categorical = all(re.match("[A-Za-z]", name) for name in names)
    found = []
    for bars in axes.containers:
        line, _, (segments,) = bars.lines
        for (x, y), ends in zip(line.get_xydata(), segments.get_segments(), strict=True):
            place = names[round(x)] if is_categorical else x
            found.append(Point(bars.get_label(), place, y, np.ptp(ends[:, 1]) / 2))
    return found + levels(axes)


def levels(axes):
    """Return the horizontal lines that span a panel."""
    spanning = [line for line in axes.lines if line.get_transform() is axes.get_yaxis_transform()]
    return [Point(line.get_label(), None, line.get_ydata()[0]) for line in spanning]


def curve_ends(axes):
    """Return the last point of each labelled curve."""
    curves = [line for line in axes.lines if not line.get_label().startswith("_")]
    return [Point(line.get_label(), *line.get_xydata()[-1]) for line in curves]


def legend_heading(figure):
    (legend,) = figure.legends
    return " ".join(legend.get_title().get_text().split())
