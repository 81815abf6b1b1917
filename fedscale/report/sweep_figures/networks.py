"""Figures and tables that show how SSD-FL clustered the clients and chose the cluster count.

SSD-FL is a decentralized method that partitions the graph of its clients (devices) into S clusters.
The stored `clusters` table has one row per run and candidate S. Its `score` is a convergence bound,
for which lower is better. A candidate is `feasible` if its clusters' `conductances`, which measure
how well each is connected, reach their `thresholds`, and one candidate per run is `chosen`.
Equation and figure numbers are those of the SSD-FL paper.

A case is a named scenario of the sweep. `canvas` creates a figure with two panels, titled by
`describe`, and `finish` adds the legend.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import networkx as nx
import numpy as np
import pandas as pd
from matplotlib import colormaps
from matplotlib.axes import Axes
from matplotlib.lines import Line2D

from fedscale.report.figures.axes import set_integer_axis
from fedscale.report.figures.canvas import COLORS, PageFigure, canvas
from fedscale.report.options import DEFAULTS, ReportOptions
from fedscale.report.scales import load
from fedscale.store.parquet import store

_MARKERS = {"sgd": "o", "prox": "s", "momentum": "^"}
_OPTIMIZER_LABELS = {"sgd": "SGD", "prox": "proximal SGD", "momentum": "SGD with momentum"}
"""Legend entries for the optimizers of `optimizer.name=mixed`. Others are drawn as diamonds."""
_MAX_NUMBERED = 40
"""A graph with more devices has small markers without numbers."""


def topology_figure(
    place: store.Place, run_id: str = "", options: ReportOptions = DEFAULTS
) -> PageFigure:
    """Plot a run's communication graph and show why SSD-FL chose its number of clusters.

    The left panel shows devices, coloured by cluster and shaped by optimizer. The right panel shows
    the worst cluster's conductance and its threshold against the number of clusters.

    Args:
        place: The sweep's folder or URI.
        run_id: The run to plot; by default the first completed SSD-FL run, or else the first
            completed run with clusters.
        options: The report's options.

    Raises:
        ValueError: No matching run has clusters.
    """
    # Unlike `load`, `store.load` also returns runs that a rerun has replaced.
    table = store.load(place, "clusters") if run_id else load(place, options, "clusters")
    chosen = table[table["chosen"]]  # one row per run
    run_id = run_id or _default_run_id(chosen)
    if run_id not in set(chosen["run_id"]):
        raise ValueError(
            f"run_id={run_id!r}: this run has no clusters in {place}; choose a run of a method "
            "that clusters its clients, such as SSD-FL"
        )
    run = chosen[chosen["run_id"] == run_id].iloc[0]
    members = run["clusters"]
    optimizers = list(run["optimizers"])
    graph = nx.empty_graph(len(optimizers))
    graph.add_edges_from(tuple(link) for link in run["links"])
    candidates = table[table["run_id"] == run_id].sort_values("S")
    figure, (left, right) = canvas(
        f"{run['method']} · {len(optimizers)} devices on {run['graph.name']} · "
        f"{len(members)} clusters · seed {run['seed']}",
        options.page,
        shared=False,
        widths=(3, 2),
    )
    _draw_graph(left, graph, members, optimizers)
    _draw_conductances(right, candidates)
    return figure


def _default_run_id(chosen: pd.DataFrame) -> str:
    """Return the first completed SSD-FL run in `chosen`, or else the first completed run."""
    completed = chosen[chosen["status"] == "completed"]
    # Only SSD-FL records conductances; the other methods have fixed clusters.
    ssdfl_runs = completed[completed["conductances"].notna()]
    if completed.empty:
        raise ValueError(
            "no completed run has clusters, so there is nothing to draw; this figure needs a "
            "method that clusters its clients, such as SSD-FL"
        )
    preferred = ssdfl_runs if len(ssdfl_runs) else completed
    run_id: str = preferred["run_id"].iloc[0]
    return run_id


def _draw_graph(
    axes: Axes, graph: nx.Graph, members: Sequence[Sequence[int]], optimizers: Sequence[str]
) -> None:
    """Draw the devices, given each cluster's `members` and each device's optimizer."""
    cluster_of = {device: index for index, cluster in enumerate(members) for device in cluster}
    inner_links = [(u, v) for u, v in graph.edges if cluster_of[u] == cluster_of[v]]
    links_across = [(u, v) for u, v in graph.edges if cluster_of[u] != cluster_of[v]]

    # Links inside clusters pull harder, so that clusters lie together.
    weighted = graph.copy()
    weighted.add_edges_from(inner_links, weight=2.0)
    weighted.add_edges_from(links_across, weight=0.5)
    positions = nx.spring_layout(weighted, seed=0, k=1.6 / np.sqrt(len(graph)), iterations=200)

    nx.draw_networkx_edges(graph, positions, inner_links, ax=axes, edge_color="#555555")
    nx.draw_networkx_edges(
        graph, positions, links_across, ax=axes, edge_color="#bbbbbb", style="dashed"
    )

    num_clusters = len(members)
    colors = (
        COLORS
        if num_clusters <= len(COLORS)
        else colormaps["turbo"](np.linspace(0.05, 0.95, num_clusters))
    )
    markers = _MARKERS | {optimizer: "D" for optimizer in optimizers if optimizer not in _MARKERS}
    for optimizer, marker in markers.items():
        nodes = [device for device in graph if optimizers[device] == optimizer]
        nx.draw_networkx_nodes(
            graph,
            positions,
            nodes,
            ax=axes,
            node_color=[colors[cluster_of[device]] for device in nodes],
            node_shape=marker,
            node_size=260 if len(graph) <= _MAX_NUMBERED else 60,
            edgecolors="white",
        )
    if len(graph) <= _MAX_NUMBERED:
        nx.draw_networkx_labels(graph, positions, ax=axes, font_size=8, font_color="white")
    axes.set_axis_off()
    _draw_graph_legend(axes, markers, optimizers, has_links_across=bool(links_across))


def _draw_graph_legend(
    axes: Axes, markers: Mapping[str, str], optimizers: Sequence[str], has_links_across: bool
) -> None:
    """Explain the markers of the `optimizers`, and the two styles of links."""
    handles: list[Line2D] = [
        Line2D(
            [],
            [],
            color="#777777",
            marker=marker,
            linestyle="",
            label=_OPTIMIZER_LABELS.get(optimizer, optimizer),
        )
        for optimizer, marker in markers.items()
        if optimizer in optimizers
    ]
    handles.append(Line2D([], [], color="#555555", label="link inside a cluster"))
    if has_links_across:
        handles.append(
            Line2D([], [], color="#bbbbbb", linestyle="--", label="link between clusters")
        )
    axes.legend(
        handles=handles,
        frameon=False,
        fontsize="small",
        loc="upper center",
        bbox_to_anchor=(0.5, 0.0),
        ncols=3,
        title="colour: cluster",
        title_fontsize="small",
    )


def _draw_conductances(axes: Axes, candidates: pd.DataFrame) -> None:
    """Plot, for each candidate clustering, the cluster that exceeds its threshold by the least."""
    if candidates["conductances"].isna().all():
        axes.set_axis_off()
        axes.text(0.5, 0.5, "clusters are fixed by the method", ha="center")
        return
    worst_conductances = []
    worst_thresholds = []
    for conductances, thresholds in zip(
        candidates["conductances"], candidates["thresholds"], strict=True
    ):
        worst = int(np.argmin(np.subtract(conductances, thresholds)))
        worst_conductances.append(conductances[worst])
        worst_thresholds.append(thresholds[worst])
    axes.plot(
        candidates["S"],
        worst_conductances,
        color=COLORS[0],
        marker="o",
        label="conductance Φ, worst cluster",
    )
    axes.plot(
        candidates["S"],
        worst_thresholds,
        color=COLORS[1],
        linestyle="--",
        label="threshold, eq. (37)",
    )
    is_chosen = candidates["chosen"].to_numpy()
    axes.plot(
        candidates["S"][is_chosen],
        np.array(worst_conductances)[is_chosen],
        color="#000000",
        marker="o",
        markersize=12,
        markerfacecolor="none",
        linestyle="",
        label="chosen",
    )
    set_integer_axis(axes, "number of clusters S")
    axes.set_ylabel("conductance")
    axes.set_ylim(bottom=0)
    axes.legend(frameon=False, fontsize="small")
