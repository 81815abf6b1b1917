"""Call a model with one or several inputs, and find the prediction in what it returns."""

from __future__ import annotations

import inspect
from collections.abc import Mapping, Sequence
from dataclasses import is_dataclass
from functools import lru_cache
from typing import Any, NamedTuple

from torch import Tensor, nn

from fedscale.core.introspection import signatures
from fedscale.models.full.errors import UnsupportedModelError

PREDICTION_NAMES = ("logits", "out")
"""Names of the prediction among named outputs, as in `transformers` and torchvision."""


class _Signature(NamedTuple):
    """The parameters of a model's `forward`, without `self`.

    Attributes:
        names: the names of all parameters other than `*args` and `**kwargs`.
        required_count: how many of these parameters have no default.
        is_variadic: whether there is an `*args` or a `**kwargs`.
    """

    names: tuple[str, ...]
    required_count: int
    is_variadic: bool


@lru_cache(maxsize=256)
def _signature(forward: Any) -> _Signature:
    parameters = list(signatures.signature(forward).parameters.values())[1:]
    variadic_kinds = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)
    named = [parameter for parameter in parameters if parameter.kind not in variadic_kinds]
    return _Signature(
        names=tuple(parameter.name for parameter in named),
        required_count=sum(parameter.default is parameter.empty for parameter in named),
        is_variadic=len(named) < len(parameters),
    )


def separate_inputs(model: nn.Module, x: Any) -> Any:
    """Split a batch (N, k, …) of stacked inputs into a tuple if the model requires k inputs."""
    input_count = _signature(type(model).forward).required_count
    if input_count > 1 and isinstance(x, Tensor) and x.shape[1:2] == (input_count,):
        return tuple(model_input.contiguous() for model_input in x.unbind(1))
    return x


def arguments_for(model: nn.Module, x: Any) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Return the positional and keyword arguments with which `model` is called on the batch `x`.

    A tuple or dictionary is unpacked if `forward` can take its entries, and is otherwise passed
    whole. For example:

        forward(a, b) with x = (1, 2)               is called as forward(1, 2)
        forward(a, b) with x = {"a": 1, "b": 2}     is called as forward(a=1, b=2)
        forward(a) with x = {"a": 1}                is called as forward(a=1)
        forward(a) with x = {"a": 1, "b": 2}        is called as forward(x)
        forward(a) with x = (1, 2)                  is called as forward(x)
    """
    signature = _signature(type(model).forward)
    x = separate_inputs(model, x)
    takes_several = signature.is_variadic or len(signature.names) > 1
    if isinstance(x, Mapping):
        keys_in_signature = x.keys() & signature.names
        has_room_for_all_keys = takes_several or len(x) == 1
        if keys_in_signature and has_room_for_all_keys:
            return (), dict(x)
        if not signature.names:  # This is `forward(*args, **kwargs)`, which accepts any keys.
            return (), dict(x)
    if isinstance(x, tuple | list) and takes_several:
        return tuple(x), {}
    return (x,), {}


def call_model(model: nn.Module, x: Any) -> Any:
    """Return the model's outputs for `x`: a tensor, or a tuple or dictionary of inputs."""
    args, kwargs = arguments_for(model, x)
    return model(*args, **kwargs)


def output_layer_name(calls: Sequence[tuple[str, Any]], outputs: Any, logits: Tensor) -> str | None:
    """Return which layer computed `logits`, given the (name, result) of each layer call in order.

    `outputs` is what the model returned, and `logits` the prediction in it. The result is None
    unless exactly one layer fits.
    """
    if outputs is logits:  # The model has a single output, which must come from its last layer.
        candidates = calls[-1:]
    else:
        # With several outputs, the last layer may have computed another one, such as an auxiliary
        # head's. So look for the layer that returned the tensor `logits` itself. If the model has
        # derived `logits` from a layer's result, there is none, and all layers are candidates.
        producers = [(name, result) for name, result in calls if result is logits]
        candidates = producers or calls
    # A layer fits if its result has the shape of the logits.
    names = {
        name
        for name, result in candidates
        if isinstance(result, Tensor) and result.shape == logits.shape
    }
    return names.pop() if len(names) == 1 else None


def select_prediction(outputs: Any, shape: tuple[int, ...]) -> Any:
    """Return the entry named `logits` or `out`, or else the only tensor of shape (batch, *shape).

    Outputs other than a tuple, list, dictionary or dataclass are returned unchanged.

    Raises:
        UnsupportedModelError: no entry or more than one could be the prediction.
    """
    if isinstance(outputs, Mapping):
        entries = dict(outputs)
    elif isinstance(outputs, tuple | list):
        keys = getattr(outputs, "_fields", range(len(outputs)))  # a named tuple has `_fields`
        entries = dict(zip(keys, outputs, strict=True))
    elif is_dataclass(outputs):
        entries = vars(outputs)
    else:
        return outputs
    for name in PREDICTION_NAMES:
        if entries.get(name) is not None:
            return entries[name]
    tensors = {name: value for name, value in entries.items() if isinstance(value, Tensor)}
    # Look for a tensor of shape (batch, *shape). A tensor of shape (batch,) has one number per
    # sample, so `or (1,)` treats it like one of shape (batch, 1).
    found = [
        name for name, value in tensors.items() if value.ndim and (value.shape[1:] or (1,)) == shape
    ]
    if not found:
        # With a batch of one sample, the model's `squeeze()` may have removed the batch dimension.
        # The whole shape is then compared, and a scalar is treated like a tensor of shape (1,).
        found = [name for name, value in tensors.items() if (value.shape or (1,)) == shape]
    if len(found) != 1:
        listed = ", ".join(f"{name}: {tuple(value.shape)}" for name, value in tensors.items())
        raise UnsupportedModelError(
            f"{len(found) or 'none'} of the model's outputs ({listed}) have the prediction's shape "
            f"(batch, {', '.join(map(str, shape))}); return a dictionary with the prediction under "
            "'logits'"
        )
    return tensors[found[0]]
