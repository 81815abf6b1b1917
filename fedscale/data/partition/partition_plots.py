"""Draw the parts of the figure of `fedscale data show`, which has a column for each client.

`counts` is the number of training samples per client and class, (clients, classes).
"""

from __future__ import annotations

from typing import Any

import numpy as np


def draw_bubbles(figure: Any, axes: Any, counts: np.ndarray, max_inches: float) -> None:
    """Draw a bubble for each client and class, with an area proportional to its sample count."""
    from matplotlib.ticker import MaxNLocator

    clients, classes = counts.shape
    client, label = np.nonzero(counts)
    largest = int(counts.max())
    # The labels and the legend take about 1.8 inches of the width and 1 inch of the height.
    column_inches = (figure.get_figwidth() - 1.8) / clients
    row_inches = (figure.get_figheight() - 1) / classes
    largest_diameter = min(column_inches, row_inches, max_inches)
    # Matplotlib takes a marker's size as its squared diameter in points, with 72 points per inch.
    largest_area = (72 * largest_diameter) ** 2
    drawn = axes.scatter(
        client,
        label,
        s=largest_area * counts[client, label] / largest,
        color="#0072b2",
        linewidths=0,
    )
    axes.set_xlim(-0.7, clients - 0.3)
    axes.set_ylim(-0.7, classes - 0.3)
    axes.xaxis.set_major_locator(MaxNLocator(integer=True))
    axes.grid(linewidth=0.3, color="#dddddd")
    axes.set_axisbelow(True)
    # The legend shows two reference bubbles, which come from scatter plots without any points.
    sizes = sorted({largest, max(1, largest // 4)}, reverse=True)
    handles = [
        axes.scatter(
            [], [], s=largest_area * size / largest, color=drawn.get_facecolor()[0], linewidths=0
        )
        for size in sizes
    ]
    axes.legend(
        handles, [f"{size:,}" for size in sizes], title="samples", loc="upper left",
        bbox_to_anchor=(1, 1), frameon=False, fontsize="small", title_fontsize="small",
        labelspacing=0.8,
    )  # fmt: skip


def draw_heat_map(figure: Any, axes: Any, counts: np.ndarray, max_columns: int) -> None:
    """Draw the sample counts on a logarithmic colour scale, leaving zero counts blank."""
    from matplotlib.colors import LogNorm

    clients, classes = counts.shape
    evenly_spaced = np.linspace(0, clients - 1, min(clients, max_columns)).round().astype(int)
    counts = counts[evenly_spaced]
    shown = np.ma.masked_equal(counts.T, 0)
    scale = LogNorm(1, max(2, int(counts.max())))
    image = axes.imshow(
        shown,
        aspect="auto",
        origin="lower",
        interpolation="nearest",
        cmap="Blues",
        norm=scale,
        extent=(-0.5, clients - 0.5, -0.5, classes - 0.5),
    )
    axes.xaxis.set_major_formatter("{x:,.0f}")
    figure.colorbar(image, ax=axes, label="samples")


def label_groups(axes: Any, groups: np.ndarray) -> None:
    """Put a tick at the centre of each group of clients, and a line between adjacent groups."""
    present, sizes = np.unique(groups, return_counts=True)
    # Column i spans i − 0.5 to i + 0.5. A first group of 4 clients thus ends at 3.5, and its centre
    # is at 1.5.
    right_edges = sizes.cumsum() - 0.5
    axes.set_xticks(right_edges - sizes / 2, present.astype(str))
    axes.set_xlabel("clients, by group")
    for edge in right_edges[:-1]:
        axes.axvline(edge, color="#555555", linewidth=0.8)


def label_clients(figure: Any, axes: Any, clients: int, names: list[str]) -> None:
    """Write the clients' names below the x axis, and make the figure taller to fit them."""
    # Long names are shortened in the middle, because names often differ only at their ends.
    ticks = [name if len(name) <= 20 else f"{name[:9]}…{name[-10:]}" for name in names]
    axes.set_xticks(
        range(clients), ticks, rotation=45, ha="right", rotation_mode="anchor", parse_math=False
    )
    figure.set_figheight(figure.get_figheight() + 0.06 * max(map(len, ticks)))
