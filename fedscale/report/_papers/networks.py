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
from matplotlib.figure import Figure
from matplotlib.lines import Line2D

from fedscale.records import store
from fedscale.report._scales import load
from fedscale.report._table.model import Cell, TextTable
from fedscale.report.axes import set_integer_axis
from fedscale.report.build import _save_figure, _show, draw_figure, report
from fedscale.report.canvas import COLORS, canvas, finish, mean_line
from fedscale.report.lines import lines
from fedscale.report.tables import format_cell, varying_keys
from fedscale.report.titles import describe

_MARKERS = {"sgd": "o", "prox": "s", "momentum": "^"}
_OPTIMIZER_LABELS = {"sgd": "SGD", "prox": "proximal SGD", "momentum": "SGD with momentum"}
"""Legend entries for the optimizers of `optimizer.name=mixed`. Others are drawn as diamonds."""
_MAX_NUMBERED = 40
"""A graph with more devices has small markers without numbers."""


def topology_figure(place: store.Place, run_id: str = "") -> Figure:
    """Plot a run's communication graph and show why SSD-FL chose its number of clusters.

    The left panel shows devices, coloured by cluster and shaped by optimizer. The right panel shows
    the worst cluster's conductance and its threshold against the number of clusters.

    Args:
        place: The sweep's folder or URI.
        run_id: The run to plot; by default the first completed SSD-FL run, or else the first
            completed run with clusters.

    Raises:
        ValueError: No matching run has clusters.
    """
    # Unlike `load`, `store.load` also returns runs that a rerun has replaced.
    table = store.load(place, "clusters") if run_id else load(place, "clusters")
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


def score_table(clusters: pd.DataFrame, keys: Sequence[str]) -> pd.DataFrame:
    """Compare the cluster count that SSD-FL selected with the one minimizing its objective.

    Args:
        clusters: The candidate clusterings, from `fedscale.load(folder, "clusters")`.
        keys: The names of the settings that distinguish configurations.

    Returns:
        One row per configuration, with means over its `runs`: `chosen` (selected number of
        clusters), `lowest` (number with the lowest finite score, feasible or not) and `feasible`
        (number of feasible clusterings). `unbounded` counts runs with only infinite scores.
    """
    scored = clusters[clusters["score"].notna()]
    rows = []
    for setting_values, candidates in scored.groupby(list(keys), dropna=False):
        runs = [run for _, run in candidates.groupby("run_id", observed=True)]
        best_first = candidates[np.isfinite(candidates["score"])].sort_values(
            "score", kind="stable"
        )
        # This has one S per run, and omits the runs without a finite score.
        lowest = best_first.groupby("run_id", observed=True)["S"].first()
        rows.append(
            {
                **dict(zip(keys, setting_values, strict=True)),
                "chosen": np.mean([run.loc[run["chosen"], "S"].iloc[0] for run in runs]),
                "lowest": lowest.mean(),
                "feasible": np.mean([run["feasible"].sum() for run in runs]),
                "runs": len(runs),
                "unbounded": len(runs) - len(lowest),
            }
        )
    return pd.DataFrame(rows)


def score_curve(clusters: pd.DataFrame, key: str = "regime.tau_a") -> Figure:
    """Plot SSD-FL's clustering objective against the number of clusters.

    The panels show two objectives, the convergence bounds in Eqs. 28 and 33 of the paper. Values
    are divided by each run's minimum and averaged over seeds. Only one scenario is drawn: the one
    named "mild" (mildly non-IID, as in the paper's Fig. 13A), or else the first.

    Args:
        clusters: The candidate clusterings, from `fedscale.load(folder, "clusters")`.
        key: The setting whose values get one line each.

    Raises:
        ValueError: No run has a finite score.
    """
    scored = clusters[np.isfinite(clusters["score"].astype(float))]
    if scored.empty:
        raise ValueError(
            "no clustering has a finite score, so there is nothing to draw; the score is SSD-FL's "
            "convergence bound, which a lower local.lr can make finite"
        )
    case = "mild" if "mild" in set(scored["case"]) else scored["case"].iloc[0]
    scored = scored[scored["case"] == case]
    lowest_score = scored.groupby("run_id", observed=True)["score"].transform("min")
    scored = scored.assign(share=scored["score"] / lowest_score)  # 1 at each run's best S
    # These runs do not train, so the title omits the number of rounds.
    title = " · ".join(text for text in describe(scored).split(" · ") if "rounds" not in text)
    figure, panels = canvas(f"{title} · {case}" if case else title)
    # The keys are the values of `regime.clustering`, the rule that scores a clustering.
    titles = {"paper": "bound (28), mean over clusters", "cycle": "bound (33) of a cycle"}
    for axes, rule in zip(panels, titles, strict=True):
        # `lines` groups the rows by configuration, but not by the setting `apart`.
        for color, name, line_rows in lines(scored, key, apart="regime.clustering"):
            rule_rows = line_rows[line_rows["regime.clustering"] == rule]
            mean_line(axes, rule_rows.groupby("S")["share"], color, f"{key} = {name}")
        axes.set_title(titles[rule], fontsize="medium")
        set_integer_axis(axes, "number of clusters S")
        axes.set_ylabel("score relative to the run's minimum")
        axes.set_yscale("log")
    return finish(figure, panels[0], "mean ± standard deviation over seeds", "")


def score_report(results: str, sweep: str, key: str = "regime.tau_a") -> list[str]:
    """Write tables and figures for a sweep that only runs SSD-FL's clustering; return the paths."""
    place = store.join(results, sweep)
    clusters = load(place, "clusters")
    clusters = clusters[clusters["status"] == "completed"]
    if clusters.empty:
        return report(results, sweep, key)
    keys = list(dict.fromkeys(["case", "regime.clustering", key, *varying_keys(clusters)]))
    table = score_table(clusters, keys)
    body = []
    for *setting_values, chosen, lowest, feasible, runs, unbounded in table.itertuples(index=False):
        cells = ["–" if pd.isna(number) else f"{number:.2f}" for number in (chosen, lowest)]
        counts = (f"{feasible:.2f}", str(runs), str(unbounded))
        body.append([*map(Cell, [*map(format_cell, setting_values), *cells, *counts])])
    headings = ["chosen S", "lowest score at S", "feasible", "runs", "unbounded"]
    shown = TextTable(
        stubs=keys,
        headings=[(heading,) for heading in headings],
        rows=body,
        caption="Chosen: the feasible clustering that the rule selects. Lowest score: the minimum "
        "over all candidates. Unbounded: runs without a finite score. In the paper's figure 13, "
        "the best S falls from 4 to 2 as τ_a rises from 1 to 5.",
        title=f"{sweep}: number of clusters, mean over seeds",
        data=table,
    )
    paths = _show(results, sweep, shown.literal(), clusters)
    paths += draw_figure(results, sweep, lambda: score_curve(clusters, key))
    return paths + _save_figure(results, f"{sweep}_network", topology_figure(place))
