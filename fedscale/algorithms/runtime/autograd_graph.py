"""Read an autograd graph whose nodes may be tagged with the module call that created them."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import BackwardCFunction
from torch.autograd.graph import Node

CALL = "fedscale.call"
"""The key under which an autograd node's metadata has the module call that created the node."""
_INPUT_POSITIONS = {"AddmmBackward0": 1, "MmBackward0": 0, "ConvolutionBackward0": 0}
"""The autograd nodes of linear and convolutional layers, and which operand is a layer's input."""
_ANY_LAYER = re.compile("mmBackward|convolution|embedding|rnn|linear", re.IGNORECASE)
"""The names of the autograd nodes that may apply weights to a batch."""


def nodes_at(values: Iterable[object]) -> list[Node]:
    """Return the autograd nodes that have computed the tensors among `values`."""
    nodes = []
    for value in values:
        tensor = value
        while isinstance(tensor, Tensor):
            if (node := tensor.grad_fn) is not None:
                nodes.append(node)
            # Each transform of `torch.func` wraps the tensor, and may have a graph of its own.
            inner = torch.func.debug_unwrap(tensor, recurse=False)
            tensor = None if inner is tensor else inner
    return nodes


def metadata_of(node: Node) -> dict[str, Any]:
    """Return the metadata of a node, which PyTorch wrongly annotates as a method."""
    return node.metadata  # type: ignore[return-value]


def split_graph(roots: Iterable[Node | None]) -> tuple[set[Node], set[Any]]:
    """Follow a graph as far as module calls; return the nodes on the way, and the calls."""
    pending = list(roots)
    nodes: set[Node] = set()
    calls: set[Any] = set()
    for node in pending:  # The list grows by each node's predecessors.
        if node is None or node in nodes:
            continue
        if call := metadata_of(node).get(CALL):
            calls.add(call)
            continue
        nodes.add(node)
        for earlier, _ in node.next_functions:
            pending.append(earlier)
    return nodes, calls


def may_be_layer(node: Node) -> bool:
    """Return whether a node may apply weights to a batch, as any custom function may."""
    return isinstance(node, BackwardCFunction) or bool(_ANY_LAYER.search(node.name()))


def first_layers(nodes: set[Node]) -> Iterator[Node]:
    """Yield the nodes of the linear and convolutional operators that apply weights to data."""
    for node in nodes:
        position = _INPUT_POSITIONS.get(node.name())
        # Data needs no gradient, and so has None in place of the node that has computed it.
        if position is None or node.next_functions[position][0] is not None:
            continue
        if node.name() == "MmBackward0":
            # A product such as `one_hot.T @ features` has activations in the place of weights.
            operand_nodes, calls = split_graph([node.next_functions[1][0]])
            if calls or any(map(may_be_layer, operand_nodes)):
                continue
        # A linear layer multiplies a matrix (batch · tokens, width), and then restores the shape.
        views = (view for view in nodes if "ViewBackward" in view.name())
        yield next((view for view in views if view.next_functions[0][0] is node), node)


def roots_of(outputs: Iterable[object]) -> list[Node | None]:
    """Return the nodes at which a backward pass from `outputs` starts."""
    return [getattr(output, "grad_fn", None) for output in outputs]


def leaves_of(outputs: Iterable[object]) -> Iterator[Tensor]:
    """Yield the tensors that require gradients at the start of the outputs' autograd graph."""
    return leaves_before(roots_of(outputs))


def all_nodes(roots: Iterable[Node | None]) -> Iterator[Node]:
    """Yield each node of a graph once."""
    pending = list(roots)
    visited: set[Node] = set()
    while pending:
        node = pending.pop()
        if node is None or node in visited:
            continue
        visited.add(node)
        pending += [earlier for earlier, _ in node.next_functions]
        yield node


def leaves_before(roots: Iterable[Node | None]) -> Iterator[Tensor]:
    """Yield the tensors that get gradients from `roots`."""
    for node in all_nodes(roots):
        # Only the `AccumulateGrad` node of a leaf tensor has a `variable`.
        if isinstance(leaf := getattr(node, "variable", None), Tensor):
            yield leaf
