"""Map the weights of narrower models to those of a wider one."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import nn


def submodel_indices(submodel: nn.Module, model: nn.Module) -> dict[str, tuple[Any, ...]]:
    """Return, for each state dict key, the index of the part of `model` that `submodel` holds.

    A sub-model has the first units of each layer, and of each gate of a recurrent or attention
    layer. A layer whose input is a concatenation gets the first columns, regardless of the parts.

    Args:
        submodel: a model of the same architecture, in which no tensor is larger.
        model: the wider model.

    Raises:
        ValueError: a tensor of `submodel` does not fit into that of `model`.

    Examples:
        >>> import fedscale as fs
        >>> import torch
        >>> wide, narrow = torch.nn.Linear(4, 8), torch.nn.Linear(4, 2)
        >>> wide.weight[fs.submodel_indices(narrow, wide)["weight"]].shape
        torch.Size([2, 4])
    """
    full_state = model.state_dict()
    indices: dict[str, tuple[Any, ...]] = {}
    for key, value in submodel.state_dict().items():
        if key not in full_state or not _fits(value.shape, full_state[key].shape):
            raise ValueError(
                f"the narrower model's {key} does not fit into the full model; make the width "
                "change only the sizes of the layers"
            )
        indices[key] = tuple(slice(size) for size in value.shape)
        layer_name, _, tensor_name = key.rpartition(".")
        gates = _gates(submodel.get_submodule(layer_name), tensor_name)
        if gates > 1:
            # With 2 gates of 3 units each, a sub-model of 2 units holds the rows 0, 1, 3 and 4.
            full_value = full_state[key]
            rows_by_gate = torch.arange(len(full_value), device=full_value.device).view(gates, -1)
            rows = rows_by_gate[:, : len(value) // gates].flatten()
            indices[key] = (rows, *indices[key][1:])
    return indices


def average_submodels(
    model: nn.Module,
    parts: Sequence[tuple[dict[str, torch.Tensor], dict[str, tuple[Any, ...]], float]],
) -> None:
    """Set each element of `model` to its weighted mean over the sub-models that hold it.

    An element that no sub-model holds stays unchanged.

    Args:
        model: the wider model, which is changed in place.
        parts: for each sub-model, its state dict, its `submodel_indices` and its weight.

    Examples:
        >>> import fedscale as fs
        >>> import torch
        >>> wide, narrow = torch.nn.Linear(4, 8), torch.nn.Linear(4, 2)
        >>> part = narrow.state_dict(), fs.submodel_indices(narrow, wide), 1.0
        >>> fs.average_submodels(wide, [part])
        >>> torch.equal(wide.weight[:2], narrow.weight)
        True
    """
    for key, value in model.state_dict().items():
        total, weights = torch.zeros(2, *value.shape, dtype=torch.float64, device=value.device)
        for state, indices, weight in parts:
            if key in state:
                total[indices[key]] += weight * state[key].double()
                weights[indices[key]] += weight
        mean = torch.where(weights > 0, total / weights, value)
        value.copy_(mean if value.is_floating_point() else mean.round())


def _fits(shape: torch.Size, full_shape: torch.Size) -> bool:
    if len(shape) != len(full_shape):
        return False
    return all(size <= full_size for size, full_size in zip(shape, full_shape, strict=True))


def _gates(layer: nn.Module, name: str) -> int:
    """Return how many blocks of rows PyTorch stacks in the tensor `name` of a layer."""
    is_projection = name.startswith("weight_hr")  # an LSTM's projection has no gates
    if isinstance(layer, nn.RNNBase | nn.RNNCellBase) and not is_projection:
        return len(getattr(layer, name)) // layer.hidden_size
    if isinstance(layer, nn.MultiheadAttention) and name.startswith("in_proj"):
        return 3  # query, key and value
    return 1
