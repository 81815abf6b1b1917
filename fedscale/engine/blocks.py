"""Helpers for blocks: dicts of NumPy arrays that store client state and carry it between processes.

Each array is a parameter, buffer or algorithm state, with a leading client axis. What a round
computes remains a tensor on its device until `arrays` converts it for main memory or transport.

The prefix of a name gives the entry's role: `SENT` is communicated but not trained, `KEPT` stays on
the client, and `BUFFERS` marks model buffers. Where an entry is zero-padded, `ROWS + name` has each
client's true length. In shapes, C is the number of clients in the block.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy as np

from fedscale.algorithms.runtime.entries import UPLOADS
from fedscale.core.lazy import torch
from fedscale.core.part import Part
from fedscale.core.payload import BUFFERS, KEPT, PROMPT_COUNTS, ROWS, SENT, Payload
from fedscale.models.transfers import to_host, transfer_groups
from fedscale.store.checkpoints.row_tables import pad_rows
from fedscale.store.checkpoints.state import Block, Rows

Entries = dict[str, Any]
"""Stored arrays and computed tensors by name; `views` and `arrays` convert them to one kind."""

MODEL_PREFIXES = "body.", "head.", "lora.", BUFFERS
"""The name prefixes of a model's parameters and buffers."""

LOSS = f"{KEPT}<loss>"
"""The message entry that carries each client's mean training loss (C,) to the aggregation."""

ALIGNMENT = 64
"""Tensors in a flat GPU buffer start at multiples of this many elements, as fast kernels need."""


def is_on_gpu(value: Any) -> bool:
    """Return whether a value is a tensor on a GPU."""
    return getattr(value, "is_cuda", False)


def stays_on_host(name: str, value: Any) -> bool:
    """Return whether only the host reads an entry: losses, masks, step counts and encoded bytes."""
    if name == LOSS or name.startswith((UPLOADS, f"{KEPT}algorithm.")):
        return True
    is_float = value.is_floating_point() if torch.is_tensor(value) else value.dtype.kind == "f"
    return name.startswith(f"{KEPT}moments.") and not is_float


def trained(block: Mapping[str, Any]) -> Entries:
    """Select the trainable parameters from a dict of client arrays.

    This excludes buffers and algorithm state, whose names start with `sent.` or `kept.`.
    """
    return {key: value for key, value in block.items() if not key.startswith((SENT, KEPT))}


def message_bytes(
    block: Mapping[str, Any], keys: Iterable[str], parts: Sequence[Part]
) -> np.ndarray:
    """Return the number of bytes that each client needs to send the entries named in `keys`.

    `block` has one row per client. Zero padding is not counted. A component in `parts` can report a
    different size, for example because it compresses the entry.
    """
    total = np.zeros(_client_count(block))
    sent = {key: block[key] for key in keys}
    lengths = arrays({key: block[ROWS + key] for key in sent if ROWS + key in block})
    counting_parts = [part for part in parts if type(part).message_bytes is not Part.message_bytes]
    if counting_parts:  # Only their hooks need the values, which must then leave a GPU.
        sent = arrays(sent)
    for key, value in sent.items():
        sizes = value.nbytes / len(total)
        if key in lengths:
            sizes *= lengths[key] / value.shape[1]
        for part in counting_parts:
            counted = part.message_bytes(key, views({key: value})[key])
            if counted is not None:
                sizes = counted
        total += sizes
    return total


def _client_count(block: Mapping[str, Any]) -> int:
    """Return the number of clients in a block that has a row for each of them."""
    return len(next(iter(block.values())))


def tensors(block: Mapping[str, Any], device: str, count: int = -1) -> Payload:
    """Copy named arrays or tensors to new tensors on `device`.

    The first axis indexes clients. An entry with one row, which all clients share, is repeated
    `count` times.
    """
    copies = Payload()
    for key, view in views(block, device, count).items():
        copies[key] = view.clone(memory_format=torch.contiguous_format)
    return copies


def views(block: Mapping[str, Any], device: str = "cpu", count: int = -1) -> Payload:
    """Return named arrays or tensors as tensors on `device`, which must not be modified.

    They may share memory with `block`. A single row is broadcast to `count` clients without a copy.
    The entries for which `stays_on_host` is true are not moved to a GPU.
    """
    moved = to_host(block) if str(device) == "cpu" else {**block, **_to_gpu(block, device)}
    payload = Payload()
    for key, value in moved.items():
        tensor = _as_tensor(value)
        has_all_rows = count < 0 or count == tensor.shape[0]
        payload[key] = tensor if has_all_rows else tensor.expand(count, *tensor.shape[1:])
    return payload


def arrays(payload: Mapping[str, Any]) -> Block:
    """Return named tensors or arrays as NumPy arrays in main memory."""
    return {
        key: value.numpy(force=True) if torch.is_tensor(value) else value
        for key, value in to_host(payload).items()
    }


def array_rows(rows: Rows) -> Rows:
    """Return `rows` with each tensor converted to a NumPy array."""
    converted = arrays({name: value for name, (_, value) in rows.items()})
    return {name: (ids, converted[name]) for name, (ids, _) in rows.items()}


def storable(payload: Mapping[str, Any]) -> Entries:
    """Return a CPU's tensors as NumPy arrays, and leave those of a GPU there."""
    return {
        key: value.numpy(force=True) if torch.is_tensor(value) and value.is_cpu else value
        for key, value in payload.items()
    }


def _as_tensor(value: Any) -> torch.Tensor:
    # Arrays from Ray's object store are read-only, which torch does not support.
    return value if torch.is_tensor(value) else torch.as_tensor(np.require(value, requirements="W"))


def _to_gpu(block: Mapping[str, Any], device: str) -> dict[str, torch.Tensor]:
    """Copy entries from main memory to a GPU, with small arrays sharing flat buffers."""
    moved: dict[str, torch.Tensor] = {}
    wanted = {
        key: value
        for key, value in block.items()
        if not (is_on_gpu(value) or stays_on_host(key, value))
    }
    on_host = {key: value for key, value in wanted.items() if not torch.is_tensor(value)}
    for keys in transfer_groups(on_host):
        spans = {}
        offset = 0
        for key in keys:
            size = block[key].size
            spans[key] = slice(offset, offset + size)
            offset += math.ceil(size / ALIGNMENT) * ALIGNMENT
        staged = np.zeros(offset, block[keys[0]].dtype)
        for key, span in spans.items():
            staged[span] = block[key].ravel()
        flat = torch.from_numpy(staged).to(device, non_blocking=True)
        moved |= {key: flat[span].view(block[key].shape) for key, span in spans.items()}
    for key in wanted.keys() - moved.keys():
        moved[key] = _as_tensor(wanted[key]).to(device, non_blocking=True)
    return moved


def stack(rows: Sequence[np.ndarray]) -> np.ndarray:
    """Concatenate clients' rows, padding the smaller ones with zeros."""
    shape = tuple(max(sizes) for sizes in zip(*(row.shape[1:] for row in rows), strict=True))
    return np.concatenate([pad_rows(row, shape) for row in rows])


def modified(payload: Mapping[str, torch.Tensor], block: Block) -> Block:
    """Find the client tensors in `payload` that are new or differ from the originals in `block`.

    Return them by name, as NumPy arrays.
    """
    originals = arrays({name: block[name] for name in payload if name in block})
    return {
        name: value
        for name, value in arrays(payload).items()
        if name not in originals or (value != originals[name]).any()
    }


def describe_shape_mismatch(
    current: Mapping[str, tuple[int, ...]], saved: Mapping[str, tuple[int, ...]]
) -> str:
    """Compare the current model's parameter and buffer shapes with those saved in a checkpoint.

    Return a description of the first difference, or "" if there is none. Algorithm state is not
    compared, because it may be added or resized during a run.
    """
    for key in sorted(current.keys() | saved.keys()):
        now = current.get(key)
        then = saved.get(key)
        is_added_head = not now and key.startswith("head.")  # A run may create its head later.
        if key.startswith(MODEL_PREFIXES) and now != then and not is_added_head:
            return f"{key} had the shape {then} and now has {now}".replace("None", "none")
    return ""


def is_ragged(block: Mapping[str, np.ndarray]) -> bool:
    """Return whether the clients' parameters differ in size and are therefore zero-padded.

    This happens, for example, when clients have different numbers of soft prompts.
    """
    return any(key.startswith(ROWS) for key in block)


def prompt_counts(block: Mapping[str, np.ndarray]) -> np.ndarray:
    """Return each client's number of soft prompts, given the clients' parameter arrays by name."""
    clients = _client_count(block)
    if "prompts" not in block:
        return np.zeros(clients, dtype=np.int64)
    return block.get(PROMPT_COUNTS, np.full(clients, block["prompts"].shape[1]))
