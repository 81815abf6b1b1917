"""The communication graphs that the HTML report draws, with their clusters and clients' names.

`runs` is the table from `fedscale.load` with one row per run. Its dotted columns, such as
`graph.name`, hold the run's settings.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from types import SimpleNamespace
from typing import Any

import pandas as pd

from fedscale.config.recorded import restore_component
from fedscale.report.html.values import is_missing
from fedscale.store.current import load
from fedscale.store.io import files

MAX_NODES = 200
"""Topologies with more clients than this are not drawn."""
Sites = dict[int, tuple[str, float | None]]
"""A run's sites, which are clients with names, such as hospitals: {ID: (name, final score)}."""


def topologies(
    place: files.Place, runs: pd.DataFrame, sites: Mapping[str, Sites]
) -> dict[str, dict[str, Any]]:
    """Return the edges and clusters of each run whose topology is small enough to draw.

    A run with a clustered protocol, such as SSD-FL, has stored its edges and clusters. For other
    runs, the first round's topology is rebuilt from the settings.
    """
    networks: dict[str, dict[str, Any]] = {}
    runs = runs[runs["data.clients"] <= MAX_NODES]
    # The table `clusters` has a run's candidate clusterings, and marks the one that was `chosen`.
    rows = load(place, "clusters", {"run_id": runs["run_id"]})
    rows = rows[rows["chosen"].astype(bool) & rows["links"].notna()]
    for run_id, links, clusters in rows[["run_id", "links", "clusters"]].itertuples(index=False):
        networks[run_id] = _topology(links, clusters)

    rebuilt: dict[tuple[Any, ...], dict[str, Any] | None] = {}
    graph_keys = [name for name in runs.columns if name.startswith("graph.")]
    for row in runs.to_dict("records"):
        if row["run_id"] in networks or is_missing(row.get("graph.name")):  # A server has no graph.
            continue
        names = tuple(name for name, _ in sites.get(row["run_id"], {}).values())
        # Runs with the same key have the same graph, which is built only once.
        key = (row["seed"], row["data.clients"], names, *(str(row[name]) for name in graph_keys))
        if key not in rebuilt:
            rebuilt[key] = _rebuild_topology(row["config"], names)
        if network := rebuilt[key]:
            networks[row["run_id"]] = network
    return networks


def _rebuild_topology(config: str, names: tuple[str, ...]) -> dict[str, Any] | None:
    """Rebuild a run's first-round topology from its configuration in JSON and its clients' names.

    Return None for a custom topology component, which cannot be restored.
    """
    run = json.loads(config)
    clients = run["data"]["clients"]
    # A built-in topology reads only these two of a run's settings.
    settings = SimpleNamespace(seed=run["seed"], data=SimpleNamespace(clients=clients))
    try:
        graph: Any = restore_component("graph", run["graph"])
        # The graph "edge_list" is the user's own list of edges, which may refer to clients by name.
        if graph.key == "edge_list":
            graph = graph._for_stored_run(names, str(run["data"].get("test_client", "")))
        first_round = 1
        edges = graph.network(settings, first_round).edges
        return _topology(edges, clusters=[range(clients)])  # All clients form one cluster.
    except ValueError:
        return None


def _topology(links: Iterable[Iterable[int]], clusters: Iterable[Iterable[int]]) -> dict[str, Any]:
    return {
        "links": [[int(client) for client in pair] for pair in links],
        "clusters": [[int(client) for client in cluster] for cluster in clusters],
    }
