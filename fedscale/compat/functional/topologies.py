"""Functions that build communication graphs, kept for programs written for the first release.

They wrap the current `Graph` components. `build` creates a topology, `connect` handles a
disconnected graph, and `draw` combines both to give the graph of one round.
"""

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
"""A function that returns a graph of one topology, given a random generator."""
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
    _sampler(name, n, settings)  # Creating the sampler validates the settings.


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
        # The component's `degree` cannot be fractional or 0, as it can here. It is converted to the
        # edge probability degree / (n − 1), unless the caller has given a probability too.
        degree = values.pop("degree", 0)
        values.setdefault("probability", degree / max(n - 1, 1))
        if values["probability"] == 0:
            return lambda rng: nx.empty_graph(n)
    component = make_component(cls, values)
    # A component validates itself against a run's configuration. This stand-in for one has only the
    # number of clients.
    run = SimpleNamespace(data=SimpleNamespace(clients=n))
    component.check(run)
    if name in ("ring", "grid"):
        # These two topologies are not random: `shape` builds them with their nodes in order.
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
    name = graph  # This argument is the name of a topology.
    policy = settings.pop("connect", "allow")
    sampled = build(name, clients, seed=rng, connected=policy == "resample", **settings)
    # `build` always returns the same ring or grid, so the clients get random places in it.
    if name in ("ring", "grid"):
        sampled = permuted(sampled, rng)
    # `build` has already done any resampling, which leaves the policy "bridge" to be applied.
    return connect(sampled, policy, rng)
