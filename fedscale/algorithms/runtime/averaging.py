"""Average state dicts."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from fedscale.core.lazy import torch


def average(
    state_dicts: Iterable[Mapping[Any, torch.Tensor]], weights: Iterable[float] | None = None
) -> dict[Any, torch.Tensor]:
    """Return the weighted mean of state dicts, or of any dicts of tensors with the same keys.

    Integer tensors, such as BatchNorm's counter, are rounded. Frozen weights are not copied.

    Args:
        state_dicts: the dicts to average.
        weights: one non-negative number per dict, in any unit; by default, equal weights.

    Raises:
        ValueError: there are no dicts, their keys or shapes differ, or the weights are invalid.

    Examples:
        >>> import fedscale as fs
        >>> import torch
        >>> fs.average([{"w": torch.zeros(2)}, {"w": torch.ones(2)}], weights=[1, 3])
        {'w': tensor([0.7500, 0.7500])}
    """
    states = list(state_dicts)
    factors = [1.0] * len(states) if weights is None else [float(weight) for weight in weights]
    if not states or len(factors) != len(states):
        raise ValueError(
            f"fs.average() got {len(states)} state dicts and {len(factors)} weights; pass at least "
            "one dict, and one weight for each"
        )
    total = sum(factors)
    if min(factors) < 0 or not 0 < total < float("inf"):
        raise ValueError(
            f"fs.average() got the weights {factors!r:.80}; pass finite, non-negative numbers with "
            "a positive sum"
        )
    unshared_keys = [key for state in states for key in state.keys() ^ states[0].keys()]
    if unshared_keys:
        raise ValueError(
            f"fs.average(): only some of the dicts have {unshared_keys[0]!r}; select common keys"
        )
    shares = [factor / total for factor in factors]
    return {key: _mean(key, [state[key] for state in states], shares) for key in states[0]}


def _mean(key: Any, values: list[Any], shares: list[float]) -> torch.Tensor:
    """Return the weighted mean of the entries `key` of all dicts. `shares` sum to one."""
    first, *others = [torch.as_tensor(value) for value in values]
    for tensor in others:
        if tensor.shape != first.shape:
            raise ValueError(
                f"fs.average(): {key!r} has the shapes {tuple(first.shape)} and "
                f"{tuple(tensor.shape)}; average tensors of one shape"
            )
    if others and all(tensor.is_set_to(first) for tensor in others):
        return first  # All clients share the memory of a frozen weight.

    # Integers and half-precision numbers are summed in float32.
    sum_dtype = torch.promote_types(first.dtype, torch.float32)
    mean = first.to(sum_dtype) * shares[0]
    for tensor, share in zip(others, shares[1:], strict=True):
        mean.add_(tensor.to(mean), alpha=share)

    if isinstance(values[0], int):  # Unlike an integer tensor, a Python number is not rounded.
        return mean
    if not first.is_floating_point():
        mean = mean.round()
    return mean.to(first.dtype)
