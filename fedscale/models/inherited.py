"""The weights that a warm start puts into a model before its layers are frozen or adapted."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import numpy as np

from fedscale.core.payload import BUFFERS

if TYPE_CHECKING:
    from torch import nn

PREFIXES = ("body.", f"{BUFFERS}.")
"""A client's entry with one of these prefixes is named after its path in the module."""


@dataclass(frozen=True)
class InheritedWeights:
    """How a saved model differs from a newly built one.

    Attributes:
        tensors: the parameters and buffers outside the output layer, by their path in the module.
        updates: the merged LoRA adapters that are added to weights, by path.
        head: the parameters of the output layer, such as `head.weight`.
    """

    tensors: dict[str, np.ndarray] = field(default_factory=dict)
    updates: dict[str, np.ndarray] = field(default_factory=dict)
    head: dict[str, np.ndarray] = field(default_factory=dict)

    def load_into(self, module: nn.Module) -> set[str]:
        """Set the module's tensors that match in name and shape, and return their paths."""
        loaded = set()
        for path, tensor in [*module.named_parameters(), *module.named_buffers()]:
            # The memory is replaced and not overwritten, because pretrained weights may share it.
            if path in self.tensors and self.tensors[path].shape == tensor.shape:
                tensor.data = tensor.new_tensor(self.tensors[path])
                loaded.add(path)
            if path in self.updates and self.updates[path].shape == tensor.shape:
                tensor.data = tensor.data + tensor.new_tensor(self.updates[path])
                loaded.add(path)
        return loaded


def entry_names(paths: Iterable[str]) -> frozenset[str]:
    """Return the names under which clients could store the tensors at these paths."""
    return frozenset(prefix + path for path in paths for prefix in PREFIXES)
