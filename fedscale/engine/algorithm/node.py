"""What one gossip node keeps on its worker's device between the exchanges of a round.

A node is a client together with its own server, and an exchange is one pass of training, sending
and aggregating. A `Node` holds its weights and its outgoing `Message`. Each model in them is a
`FlatModel`: one vector, so that copying or mixing the model is one operation. `FlatLayout` says
where each tensor lies in that vector.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property

import torch
from torch import Tensor

from fedscale.algorithms.runtime.models import Models
from fedscale.algorithms.runtime.reuse import ReusedModule
from fedscale.algorithms.runtime.values import KeptValue, Packed
from fedscale.core.torch_internals import copy_all
from fedscale.engine import blocks
from fedscale.engine.rounds.traffic import Traffic
from fedscale.store.checkpoints.state import Block


class FlatLayout:
    """The places of a model's tensors in one float32 vector.

    Each tensor has a name and a key, which can differ. The engine stores it under its name, such as
    "head.weight", whereas the hooks of an `Algorithm` see it under its key in the state dict.

    Attributes:
        names: the names of the tensors, in their order in the vector.
        keys: a map from each key to the tensor's name and dtype, in the order of the state dict.
    """

    def __init__(self, models: Models) -> None:
        """Lay out the run's model, which `models` describes."""
        self.models = models
        self.names = tuple(models.names)
        # `models.initial` maps each name to the initial weights, with a leading axis of length 1.
        self.shapes = [models.initial[name].shape[1:] for name in self.names]
        self.sizes = [models.initial[name][0].size for name in self.names]

        # `to_state` converts {name: tensor} to {key: tensor in the module's dtype}. Only the keys
        # and dtypes are needed here, so an empty tensor serves as the value.
        name_and_dtype = {}
        for name in self.names:
            for key, value in models.factory.to_state({name: torch.empty(0)}).items():
                name_and_dtype[key] = name, value.dtype
        # `with_frozen(state, frozen_keys)` adds frozen weights to a state dict and sorts it into
        # the module's order. With no frozen keys, it only sorts.
        placeholder_state = dict.fromkeys(name_and_dtype, torch.empty(0))
        ordered_keys = models.with_frozen(placeholder_state, ())
        self.keys = {key: name_and_dtype[key] for key in ordered_keys}

    def entries(self, models: Tensor) -> dict[str, Tensor]:
        """Split a vector, or a matrix with one model per row, into views of its tensors by name."""
        leading_shape = models.shape[:-1]
        named = zip(self.names, models.split(self.sizes, dim=-1), self.shapes, strict=True)
        return {name: part.view(leading_shape + shape) for name, part, shape in named}

    def matrix(self, block: Block, count: int) -> Tensor:
        """Return the stored models of `count` nodes as the rows of a new matrix on the device."""
        device = self.models.device
        matrix = torch.empty(count, sum(self.sizes), device=device)
        stored = blocks.views({name: block[name] for name in self.names}, str(device), count)
        copy_all([*self.entries(matrix).values()], [*stored.values()])
        return matrix


class FlatModel:
    """One model as a vector on the device, with views of its tensors."""

    def __init__(self, layout: FlatLayout, vector: Tensor) -> None:
        self.layout = layout
        self.vector = vector

    @cached_property
    def entries(self) -> dict[str, Tensor]:
        """The model's tensors by name, as views of the vector."""
        return self.layout.entries(self.vector)

    @cached_property
    def state_dict(self) -> dict[str, Tensor]:
        """The same views by state dict key."""
        return {key: self.entries[name] for key, (name, _) in self.layout.keys.items()}

    def load_and_view(self, source: FlatModel, names: tuple[str, ...]) -> dict[str, Tensor]:
        """Become a copy of `source`, and return the tensors listed in `names` as a state dict.

        This model serves as a buffer, so a hook that changes the result leaves `source` intact.
        """
        self.vector.copy_(source.vector)
        entries = self.entries
        # To get the whole model, callers pass `layout.names` itself. The identity test then avoids
        # searching the tuple once per tensor.
        is_whole = names is self.layout.names
        # A float32 tensor is returned as a view of the vector, and any other as a converted copy.
        # Views normally share one version counter, so autograd would take an in-place change of one
        # for a change of all. `.data` gives each view its own counter, which `detach` does not.
        return {
            key: entries[name].data if dtype is torch.float32 else entries[name].to(dtype)
            for key, (name, dtype) in self.layout.keys.items()
            if is_whole or name in names
        }

    def is_viewed_by(self, state: object) -> bool:
        """Return whether a state dict consists of exactly this model's views."""
        views = self.state_dict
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
        """Overwrite some or all of the tensors with `entries`, which holds new values by name."""
        device = self.layout.models.device
        sources = [value.to(device, non_blocking=True) for value in entries.values()]
        copy_all([self.entries[name] for name in entries], sources)


@dataclass(slots=True)
class Message:
    """What a node sends in one exchange.

    Attributes:
        model: its model, in which the tensors that it does not send are unchanged.
        sent_names: the names of the tensors that it sends.
        packed_items: the items other than "model" that `client_update` returned, or None.
        has_trained: whether the node has trained. A custom `aggregate` gets only such messages.
        correction_bytes: its size besides that of the model's tensors.
    """

    model: FlatModel
    sent_names: tuple[str, ...]
    packed_items: Packed | None = None
    has_trained: bool = False
    correction_bytes: int = 0


@dataclass(slots=True)
class Node:
    """A client and its own server during one round.

    Attributes:
        weights: the weights of `server.model`, from which each `client_update` starts.
        message: what it sends in the current exchange.
        module: the `nn.Module` that its client reuses in every exchange.
        kept: `client.state`, `server.state` and the optimizers' state, which outlast the round.
        logs: the values that the client logged when it last trained, if that was in this round.
        size_key: all that determines the size of its latest message, such as the tensors' names.
        traffic: the bytes of that message, which are counted again only if `size_key` changes.
    """

    id: int
    weights: FlatModel
    message: Message
    module: ReusedModule
    kept: dict[str, KeptValue]
    logs: dict[str, float] = field(default_factory=dict)
    size_key: tuple[object, ...] | None = None
    traffic: Traffic | None = None
