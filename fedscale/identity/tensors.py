"""Describe tensors, PyTorch modules and pandas objects for hashing.

Neither library is imported unless the user has already imported it.

A `Description` is a label and a list of (name, value) children, which the caller hashes in turn for
the run ID. The names serve only to locate a value in warnings, so many of them are empty.
"""

from __future__ import annotations

import hashlib
import sys
from functools import lru_cache
from typing import TYPE_CHECKING, Any

from fedscale.identity.values import Description

if TYPE_CHECKING:
    import torch
    from torch import nn


def describe_tensor_like(value: Any) -> Description | None:
    """Break a PyTorch or pandas object into a type label and contents that can be hashed.

    Return None for any other kind of value.
    """
    may_be_from_torch = type(value).__module__ != "builtins" and "torch" in sys.modules
    if not may_be_from_torch:
        return _of_pandas(value)  # This returns None unless the value is a pandas object.
    import torch

    if isinstance(value, torch.Tensor):
        return _of_tensor(value)
    if isinstance(value, torch.nn.Module):
        return _of_module(value)
    if isinstance(value, torch.Generator):
        return Description("random numbers", [("", value.get_state())])
    return _of_pandas(value)


def _of_tensor(value: torch.Tensor) -> Description:
    """Return what to hash for a tensor: dtype, shape, values and `requires_grad`, not device."""
    import torch

    label = f"tensor {type(value).__name__} {value.dtype} {value.requires_grad}"
    if torch.nn.parameter.is_lazy(value):
        return Description(f"{label} without a size")
    label += f" {tuple(value.shape)}"
    if value.is_meta:
        return Description(f"{label} without values")
    value = value.detach().cpu()
    if value.layout is not torch.strided:
        value = value.to_dense()
    if value.is_quantized:
        # The printed tensor includes the scale and the zero point, which its integers lack.
        label += f" {value.qscheme()} {value}"
        value = value.int_repr()
    # PyTorch applies conjugation and negation lazily, so they are resolved before reading bytes.
    flat = value.resolve_conj().resolve_neg().contiguous().reshape(-1)
    content_hash = hashlib.sha256(flat.view(torch.uint8).numpy().data).hexdigest()
    return Description(f"{label} {content_hash}")


@lru_cache(maxsize=1)
def _base_attributes() -> dict[str, Any]:
    """Return the attributes that every `torch.nn.Module` has."""
    import torch

    return vars(torch.nn.Module())


def _of_module(value: nn.Module) -> Description:
    """Return what to hash for an `nn.Module`: class, attributes, tensors, hooks and mode."""
    import torch

    from fedscale.core.torch_internals import original_of_compiled

    if isinstance(value, torch.jit.ScriptModule):
        return Description(
            f"script {value.training}", [("", value.code), ("", dict(value.state_dict()))]
        )
    original = original_of_compiled(value)
    if isinstance(original, torch.nn.Module):
        return Description("compiled", [("", original)])
    parts: list[tuple[str, Any]] = [("its class", type(value))]
    for name, attribute in sorted(vars(value).items()):
        content = attribute
        # These attributes, such as `_parameters` and `_forward_hooks`, are PyTorch's containers.
        is_bookkeeping = name in _base_attributes() and name != "training"
        if is_bookkeeping and not attribute:
            continue  # PyTorch versions differ in which empty containers a module has.
        if is_bookkeeping and "hook" in name and isinstance(attribute, dict):
            content = list(attribute.values())  # The keys come from a global counter.
        # The names of children are not hashed, so the attribute's name is also added as a value.
        parts += [("", name), (f".{name}", content)]
    return Description("network", parts)


def _of_pandas(value: Any) -> Description | None:
    """Return what to hash for a pandas table, column, index or array; None for any other value."""
    pandas = sys.modules.get("pandas")
    if pandas is None:
        return None
    if isinstance(value, pandas.DataFrame):
        columns = [
            (str(name), value.iloc[:, position].array)
            for position, name in enumerate(value.columns)
        ]
        return Description("table", [("its index", value.index), ("", value.columns), *columns])
    if isinstance(value, pandas.Series):
        return Description(
            "column", [("", value.name), ("its index", value.index), ("", value.array)]
        )
    if isinstance(value, pandas.Index | pandas.api.extensions.ExtensionArray):
        dtype = str(value.dtype)
        name = getattr(value, "name", None)
        categories = list(value.categories) if dtype == "category" else []
        return Description(
            f"values {dtype}", [("", name), ("", value.to_numpy()), ("", categories)]
        )
    return None
