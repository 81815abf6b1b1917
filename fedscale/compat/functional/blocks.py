"""Functions on dense per-worker payloads, as offered by `fedscale.blocks`."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

import numpy as np

from fedscale.payload import KEPT
from fedscale.records.state import Block, as_rows, assemble


def sent(block: Mapping[str, np.ndarray], home: Sequence[str]) -> list[str]:
    """Return the entries that clients send; `home` lists the prefixes of those they keep."""
    return [name for name in block if not name.startswith((KEPT, *home))]


def join(
    layout: Sequence[range], parts: Sequence[Block | None], keys: Iterable[str] | None = None
) -> Block:
    """Concatenate the workers' payloads, with zeros for missing workers and ragged entries."""
    pairs = zip(layout, parts, strict=True)
    rows = [as_rows(block, np.asarray(clients)) for clients, block in pairs if block is not None]
    joined = assemble({}, np.arange(layout[-1].stop), rows, keys)
    return {name: value.copy() for name, value in joined.items()}


def average(block: Mapping[str, np.ndarray]) -> Block:
    """Return the mean over clients, with a leading axis of 1."""
    return {name: v.mean(axis=0, keepdims=True, dtype=v.dtype) for name, v in block.items()}
