"""Hash a graph of functions, classes and values that may contain cycles.

Each `Node` has a label and children. The hash depends only on the labels and the edges, and not on
how the nodes are numbered, so a copy of an object hashes like its original.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

Variable = tuple[int, str]
"""A variable, identified by the `id` of its owner and its name.

The owner is the object in which the name was looked up, such as a dict of globals, a module or a
class. The pair is never hashed. It only lets a later walk recognize the same variable.
"""
hashes_before_runs: dict[Variable, dict[bytes, bytes]] = {}
"""For each variable that a run modified, a map from its hash after the run to its hash before.

Running custom code must not change that code's hash. If a run raises a global counter from 0 to 5,
the module `fingerprint` therefore stores {hash of 5: hash of 0} for that variable. From then on,
`_hash_node` treats the counter's value 5 as if it were 0.
"""


@dataclass
class Node:
    """A function, class or value in the reference graph that is hashed to identify custom code."""

    value: Any
    folder: str
    """Directory of the code that refers to the object; paths are hashed relative to it."""
    location: str
    """How warnings refer to the object, such as "TABLE of my_loss" if `my_loss` reads TABLE."""
    label: bytes = b""
    """A text such as the object's type and its scalar properties, encoded as UTF-8."""
    children: list[int | bytes] = field(default_factory=list)
    """A scalar child is stored as bytes, and any other as the index of its node."""
    variables: list[Variable | None] = field(default_factory=list)
    """For each child, the variable that holds it, or None if no variable does."""
    ordered: bool = True
    """Whether the order of the children affects the hash."""


class GraphHash(NamedTuple):
    """The hash of a whole graph, and that of each variable's value in it."""

    digest: str
    variable_hashes: dict[Variable, bytes]


def hash_graph(nodes: list[Node]) -> GraphHash:
    """Return the hash of a graph of functions, classes and values whose root is `nodes[0]`.

    A node's hash is computed from the hashes of its children, so the nodes are hashed bottom-up as
    far as possible. That leaves the nodes from which a cycle can be reached, such as two functions
    that call each other.
    """
    variable_hashes: dict[Variable, bytes] = {}  # `_hash_node` fills it.
    acyclic_hashes = _hash_acyclic_nodes(nodes, variable_hashes)
    if 0 in acyclic_hashes:  # The root reaches all nodes, so the graph has no cycle.
        return GraphHash(acyclic_hashes[0].hex(), variable_hashes)
    cyclic_indices = [index for index in range(len(nodes)) if index not in acyclic_hashes]
    before, after = _refine_hashes(nodes, cyclic_indices, acyclic_hashes, variable_hashes)
    return GraphHash(_combine_hashes(cyclic_indices, before, after), variable_hashes)


def hash_subgraph(nodes: list[Node], root: int) -> str:
    """Return the hash of the nodes that `nodes[root]` reaches, as a graph with that root."""
    reached = [root]
    indices = {root: 0}
    copies = []
    for index in reached:
        children = nodes[index].children
        for child in children:
            if isinstance(child, int) and child not in indices:
                indices[child] = len(reached)
                reached.append(child)
        renumbered = [indices[child] if isinstance(child, int) else child for child in children]
        copies.append(replace(nodes[index], children=renumbered))
    return hash_graph(copies).digest


def _hash_acyclic_nodes(
    nodes: list[Node], variable_hashes: dict[Variable, bytes]
) -> dict[int, bytes]:
    """Return the hashes of the nodes that reach no cycle, by index; children are hashed first."""
    hashes: dict[int, bytes] = {}
    parents: dict[int, list[int]] = {}
    pending_children = [0] * len(nodes)
    for index, node in enumerate(nodes):
        child_indices = {child for child in node.children if isinstance(child, int)}
        pending_children[index] = len(child_indices)
        for child in child_indices:
            parents.setdefault(child, []).append(index)
    # A node is ready to be hashed once all its children are. One that reaches a cycle never is.
    ready = [index for index, count in enumerate(pending_children) if count == 0]
    while ready:
        index = ready.pop()
        hashes[index] = _hash_node(nodes[index], hashes, variable_hashes)
        for parent in parents.get(index, ()):
            pending_children[parent] -= 1
            if pending_children[parent] == 0:
                ready.append(parent)
    return hashes


def _refine_hashes(
    nodes: list[Node],
    cyclic_indices: list[int],
    acyclic_hashes: dict[int, bytes],
    variable_hashes: dict[Variable, bytes],
) -> tuple[dict[int, bytes], dict[int, bytes]]:
    """Hash the nodes that reach a cycle iteratively, as in the Weisfeiler–Lehman algorithm.

    These nodes all start with the same empty hash, whereas the others keep their final hashes.
    Each iteration rehashes them from their labels and their children's previous hashes.
    The hashes themselves never stop changing. However, once an iteration tells no more nodes apart
    than the one before, no later one can, and so the loop ends.

    Return the hashes of all nodes by index, before and after the last iteration.
    """
    before = acyclic_hashes | dict.fromkeys(cyclic_indices, b"")
    distinct_before = 0
    while True:
        after = acyclic_hashes | {
            index: _hash_node(nodes[index], before, variable_hashes) for index in cyclic_indices
        }
        distinct_after = len({after[index] for index in cyclic_indices})
        if distinct_after == distinct_before:
            return before, after
        before = after
        distinct_before = distinct_after


def _combine_hashes(
    cyclic_indices: list[int], before: dict[int, bytes], after: dict[int, bytes]
) -> str:
    """Return one hash for the whole graph from the last two iterations of `_refine_hashes`.

    The root's hash alone is not enough, because each iteration looks only one edge further. If the
    root f calls g, g calls h, and h calls f, then after two iterations the hash of f does not yet
    depend on h. The result therefore covers all nodes in `cyclic_indices`.

    The result must also cover the edges. The `after` hash of f was computed from the `before` hash
    of g. Pairing each node's two hashes records which node that `before` hash belongs to.
    """
    # The pairs are sorted, so that the numbering of the nodes does not matter.
    hash_pairs = sorted({before[index] + after[index] for index in cyclic_indices})
    root_hash = after[0]
    return hashlib.sha256(b"".join([root_hash, *hash_pairs])).hexdigest()


def _hash_node(
    node: Node, hashes: Mapping[int, bytes], variable_hashes: dict[Variable, bytes]
) -> bytes:
    """Hash a node's label and children, and record the hashes of its variables."""
    child_hashes = []
    for child, variable in zip(node.children, node.variables, strict=True):
        # A scalar's encoding serves as its hash. Any other child is given by its node's index.
        child_hash = child if isinstance(child, bytes) else hashes[child]
        if variable:
            # `fingerprint` compares these before and after a run, to find the modified variables.
            variable_hashes[variable] = child_hash
            # If a run has modified the variable, its hash from before that run is used.
            original_hashes = hashes_before_runs.get(variable, {})
            child_hash = original_hashes.get(child_hash, child_hash)
        child_hashes.append(child_hash)
    if not node.ordered:
        child_hashes.sort()
    return hashlib.sha256(b"\0".join([node.label, *child_hashes])).digest()
