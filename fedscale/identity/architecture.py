"""Describe a model instance apart from the values of its initial weights."""

from __future__ import annotations

import math
import sys
from dataclasses import replace

from fedscale.identity.fingerprint import LENGTH
from fedscale.identity.graph import Node, hash_graph
from fedscale.identity.walk import Walk
from fedscale.store.history.versions import Architecture

_MIN_MEASURED = 8
"""Fewer values say too little about their distribution. A buffer this small is a constant."""


def without_weights(walk: Walk) -> tuple[list[Node], Architecture | None]:
    """Return the graph of `walk` without the values of weights, and any model's architecture."""
    if "torch" not in sys.modules:
        return walk.nodes, None
    import torch

    if not any(isinstance(node.value, torch.nn.Module) for node in walk.nodes):
        return walk.nodes, None
    nodes = list(walk.nodes)
    scales = []
    for index, node in enumerate(nodes):
        tensor = node.value
        if not (isinstance(tensor, torch.Tensor) and tensor.is_floating_point()):
            continue
        if torch.nn.parameter.is_lazy(tensor) or tensor.is_meta or tensor.layout != torch.strided:
            continue
        size = tensor.numel()
        if size >= _MIN_MEASURED:
            norm = torch.linalg.vector_norm(tensor.detach().float()).item()
            scales.append((size, norm / math.sqrt(size)))
        if size >= _MIN_MEASURED or isinstance(tensor, torch.nn.Parameter):
            without_values = node.label.rpartition(b" ")[0]
            nodes[index] = replace(node, label=without_values)
    return nodes, Architecture(hash_graph(nodes).digest[:LENGTH], scales)
