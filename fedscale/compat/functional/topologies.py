"""Functions that build communication graphs, kept for programs written for the first release."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import networkx as nx
import numpy as np

from fedscale.config.settings import find_component_class, make_component
from fedscale.graphs.base import CONNECT_DRAWS, Graph
from fedscale.graphs.topology import NotConnectedError, bridged, build_graph

Seed = int | np.random.Generator
Sampler = Callable[[np.random.Generator], nx.Graph]
TOPOLOGIES = (
    "ring",
    "grid",
    "erdos_renyi",
    "regular",
    "complete",
    "barabasi_albert",
    "random_geometric",
    "watts_strogatz",
)
_SETTINGS = {"degree", "probability", "attachments", "radius", "neighbours", "rewiring"}


def check(name: str, n: int, **settings: Any) -> None:
    """Raise a ValueError if the named graph topology cannot be built on `n` nodes."""
    _sampler(name, n, settings)


def build(name: str, n: int, *, seed: Seed, connected: bool = False, **settings: Any) -> nx.Graph:
    """Build a topology on the nodes 0 to n − 1.

    Args:
        name: one of `TOPOLOGIES`.
        n: number of nodes.
        seed: seed or generator for the random topologies.
        connected: resample until the graph is connected.
        settings: `graph.*` settings. Those that belong to other topologies are ignored.
    """
    sample = _sampler(name, n, settings)
    rng = np.random.default_rng(seed)
    return connect(sample(rng), "resample" if connected else "allow", rng, sample)


def _sampler(name: str, n: int, settings: dict[str, Any]) -> Sampler:
    """Validate a topology's settings, and return a function that draws such a graph."""
    if unknown := settings.keys() - _SETTINGS:
        raise TypeError(
            f"unexpected keyword argument {min(unknown)!r}; "
            "it is not a graph topology setting, so remove it or check its spelling"
        )
    if n < 1:
        raise ValueError(f"data.clients={n}: a graph needs at least 1 client")
    cls = find_component_class(Graph, name)  # a Pydantic model whose fields are its settings
    values = {k: v for k, v in settings.items() if k in cls.model_fields and v is not None}
    if name in ("regular", "erdos_renyi") and not values:
        raise ValueError(
            f"graph.name={name}: this topology needs the number of neighbours per client; "
            "pass a degree, such as degree=4"
        )
    if name == "erdos_renyi":
        # The expected degree may be fractional or 0 here, so it is passed on as a probability.
        degree = values.pop("degree", 0)
        values.setdefault("probability", degree / max(n - 1, 1))
        if values["probability"] == 0:
            return lambda rng: nx.empty_graph(n)
    component = make_component(cls, values)
    # `check` expects a run's configuration, of which only the number of clients is provided.
    component.check(SimpleNamespace(data=SimpleNamespace(clients=n)))
    if name in ("ring", "grid"):
        # `shape` builds the graph with its nodes in order. This module's `draw` permutes them.
        return lambda rng: component.shape(n)
    return lambda rng: component.draw(n, rng)


def small_world(n: int, neighbours: int, rewiring: float, *, seed: Seed) -> nx.Graph:
    """Sample a Watts–Strogatz graph. The number of neighbours may be odd."""
    return build("watts_strogatz", n, seed=seed, neighbours=neighbours, rewiring=rewiring)


def connect(graph: nx.Graph, policy: str, seed: Seed, draw: Sampler | None = None) -> nx.Graph:
    """Handle a disconnected graph: keep it ("allow"), add edges ("bridge") or "resample" it.

    With "resample", `draw` samples the replacement graphs.
    """
    if policy not in ("allow", "bridge", "resample"):
        raise ValueError(
            f"graph.connect={policy}: unknown policy for disconnected graphs; use allow, bridge or "
            "resample"
        )
    if policy == "allow" or len(graph) < 2 or nx.is_connected(graph):
        return graph
    rng = np.random.default_rng(seed)
    if policy == "bridge":
        return bridged(graph, rng)
    if draw is None:
        raise ValueError(
            "graph.connect=resample: the graph is disconnected and cannot be resampled; pass "
            "`draw`, a function that samples a new graph"
        )
    for _ in range(CONNECT_DRAWS):
        if nx.is_connected(candidate := draw(rng)):
            return candidate
    raise NotConnectedError(
        f"graph.connect=resample: none of {CONNECT_DRAWS} sampled graphs was connected; use a "
        "denser topology or graph.connect=bridge"
    )


def permuted(graph: nx.Graph, seed: Seed) -> nx.Graph:
    """Relabel the nodes with a uniformly random permutation."""
    label = np.random.default_rng(seed).permutation(len(graph)).tolist()
    return build_graph(len(graph), ((label[u], label[v]) for u, v in graph.edges))


def draw(graph: str, clients: int, *, rng: np.random.Generator, **settings: Any) -> nx.Graph:
    """Sample the communication graph for one round.

    `settings` takes the topology options of `build`, and `connect`, which says how to handle a
    disconnected graph.
    """
    policy = settings.pop("connect", "allow")
    sampled = build(graph, clients, seed=rng, connected=policy == "resample", **settings)
    if graph in ("ring", "grid"):  # Here, `graph` is the topology's name.
        sampled = permuted(sampled, rng)
    return connect(sampled, policy, rng)
