"""What one gossip node keeps on its worker's device between the exchanges of a round.

A node is a client together with its own server, and an exchange is one pass of training, sending
and aggregating. Each model is stored as one vector, so that copying or mixing it is one operation.

A tensor has two names: its key in the module's state dict, which an `Algorithm`'s hooks see, and
the engine's name for it, such as "head.weight". Tensors under the engine's names are called
entries. A `Block` has them as arrays whose first axis runs over the clients.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property

import numpy as np
import torch
from torch import Tensor

from fedscale.algorithms._runtime.models import Models
from fedscale.algorithms._runtime.reuse import ReusedModule, copy_all
from fedscale.algorithms._runtime.values import KeptValue, Packed
from fedscale.engine.traffic import Traffic
from fedscale.records.state import Block


class FlatLayout:
    """The places of a model's tensors in one float32 vector.

    Attributes:
        names: the engine's names of the tensors.
        keys: for each key of the module's state dict, in its order: (engine's name, dtype).
    """

    def __init__(self, models: Models) -> None:
        self.models = models
        self.names = tuple(models.names)
        # `initial` is the block of the initial model, in which every array has one row.
        self.shapes = [models.initial[name].shape[1:] for name in self.names]
        self.sizes = [models.initial[name][0].size for name in self.names]

        # `to_state` converts entries to a state dict. An empty tensor reveals an entry's keys.
        entry_of_key = {}
        for name in self.names:
            for key, value in models.factory.to_state({name: torch.empty(0)}).items():
                entry_of_key[key] = name, value.dtype
        # `with_frozen` returns a state dict in the module's order; with `()`, it adds no weights.
        ordered_keys = models.with_frozen(dict.fromkeys(entry_of_key, torch.empty(0)), ())
        self.keys = {key: entry_of_key[key] for key in ordered_keys}

    def matrix(self, block: Block, count: int) -> Tensor:
        """Return the stored models of `count` nodes as the rows of a new matrix on the device."""
        matrix = np.empty((count, sum(self.sizes)), np.float32)
        for name, columns in self.block(matrix).items():
            columns[:] = block[name]  # Writing to these views fills `matrix`.
        return torch.from_numpy(matrix).to(self.models.device, non_blocking=True)

    def block(self, matrix: np.ndarray) -> Block:
        """Return views of the rows of `matrix` as the engine's named arrays."""
        parts = np.split(matrix, np.cumsum(self.sizes[:-1], dtype=int), axis=1)
        named = zip(self.names, parts, self.shapes, strict=True)
        return {name: part.reshape(len(matrix), *shape) for name, part, shape in named}


class FlatModel:
    """One model as a vector on the device, with views of its tensors."""

    def __init__(self, layout: FlatLayout, vector: Tensor) -> None:
        self.layout = layout
        self.vector = vector

    @cached_property
    def entries(self) -> dict[str, Tensor]:
        """The views under the engine's names."""
        layout = self.layout
        named = zip(layout.names, self.vector.split(layout.sizes), layout.shapes, strict=True)
        return {name: part.view(shape) for name, part, shape in named}

    @cached_property
    def views(self) -> dict[str, Tensor]:
        """The views under the keys of the module's state dict."""
        return {key: self.entries[name] for key, (name, _) in self.layout.keys.items()}

    def hand_out(self, source: FlatModel, names: tuple[str, ...]) -> dict[str, Tensor]:
        """Become a copy of `source`, and return its tensors `names` as a state dict for a hook."""
        self.vector.copy_(source.vector)
        entries = self.entries
        # Callers pass this very tuple for a whole model, which saves a search for each tensor.
        is_whole = names is self.layout.names
        # A float32 tensor is a view of the vector, and any other is a converted copy. Unlike
        # `detach`, `data` gives each view its own version counter for autograd.
        return {
            key: entries[name].data if dtype is torch.float32 else entries[name].to(dtype)
            for key, (name, dtype) in self.layout.keys.items()
            if is_whole or name in names
        }

    def holds(self, state: object) -> bool:
        """Return whether a state dict consists of exactly this model's views."""
        views = self.views
        if type(state) is not dict or state.keys() != views.keys():
            return False
        for key, value in state.items():
            is_dense = isinstance(value, Tensor) and value.layout is torch.strided
            if not (is_dense and value.is_set_to(views[key])):
                return False
        return True

    def set_to_sum(self, terms: list[tuple[FlatModel, float]]) -> None:
        """Become the weighted sum of other models, which are added in the given order."""
        (first, weight), *others = terms
        torch.mul(first.vector, weight, out=self.vector)
        for model, weight in others:
            self.vector.add_(model.vector, alpha=weight)

    def write(self, entries: Mapping[str, Tensor]) -> None:
        """Overwrite some or all of the tensors."""
        device = self.layout.models.device
        sources = [value.to(device, non_blocking=True) for value in entries.values()]
        copy_all([self.entries[name] for name in entries], sources)


@dataclass(slots=True)
class Message:
    """What a node sends in one exchange.

    Attributes:
        model: its model, in which the tensors that it does not send are unchanged.
        names: the names of the tensors that it sends.
        items: the items of its update other than "model", or None.
        is_update: whether the node has trained. Otherwise, a custom `aggregate` gets nothing.
    """

    model: FlatModel
    names: tuple[str, ...]
    items: Packed | None = None
    is_update: bool = False


@dataclass(slots=True)
class Node:
    """A client and its own server during one round.

    Attributes:
        weights: the weights of `server.model`, from which each `client_update` starts.
        message: what it sends in the current exchange.
        module: the `nn.Module` that its client reuses in every exchange.
        kept: the state of the client, the server and the optimizers, by their names in a `Block`.
        logs: the values that the client logged when it last trained, if that was in this round.
        structure: the tensor names, extra bytes and receivers of its latest message.
        traffic: the bytes of that message, which are counted again only if `structure` changes.
    """

    id: int
    weights: FlatModel
    message: Message
    module: ReusedModule
    kept: dict[str, KeptValue]
    logs: dict[str, float] = field(default_factory=dict)
    structure: tuple[object, ...] | None = None
    traffic: Traffic | None = None
