"""Move many tensors from a GPU in a few flat buffers, because every copy waits for the device."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from fedscale.core.lazy import torch

TRANSFER_BYTES = 2**27
"""Tensors move to or from a GPU in flat buffers of up to this size, each with one wait."""


def transfer_groups[Key](values: Mapping[Key, Any]) -> Iterator[list[Key]]:
    """Yield the keys of arrays or tensors that share a flat buffer; the others move singly."""
    keys_by_dtype: dict[Any, list[Key]] = {}
    for key, value in values.items():
        keys_by_dtype.setdefault(value.dtype, []).append(key)
    for keys in keys_by_dtype.values():
        groups: list[list[Key]] = [[]]
        group_bytes = 0
        for key in keys:
            if group_bytes + values[key].nbytes > TRANSFER_BYTES:
                groups.append([])
                group_bytes = 0
            groups[-1].append(key)
            group_bytes += values[key].nbytes
        yield from (group for group in groups if len(group) > 1)


def to_host[Key](values: Mapping[Key, Any]) -> dict[Key, Any]:
    """Return `values` with each GPU tensor replaced by a copy, which may be a view of a buffer."""
    on_gpu = {key: value for key, value in values.items() if getattr(value, "is_cuda", False)}
    moved: dict[Key, Any] = {}
    for keys in transfer_groups(on_gpu):
        flat = torch.cat([on_gpu[key].flatten() for key in keys]).cpu()
        sizes = [on_gpu[key].numel() for key in keys]
        for key, part in zip(keys, flat.split(sizes), strict=True):
            moved[key] = part.view(on_gpu[key].shape)
    singles = {key: value.cpu() for key, value in on_gpu.items() if key not in moved}
    return {**values, **moved, **singles}
