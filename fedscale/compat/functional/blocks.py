"""The former `fedscale.blocks`: functions on dicts of arrays that have one row per client.

Such a dict is a `Block`. It holds the clients' parameters and other state by name.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy as np

from fedscale.config import RunConfig
from fedscale.payload import KEPT
from fedscale.records.state import Block, as_rows, assemble


def sent(block: Any, home: Any) -> list[str]:
    """Return the names of the arrays that clients send; `home` lists name prefixes to exclude.

    The first release's form `sent(config, block)` excludes the head if it stays on the clients.
    """
    if isinstance(block, RunConfig):  # The call has the form `sent(config, block)`.
        return _sent_in_run(config=block, block=home)
    return _sent_except(block, excluded_prefixes=home)


def _sent_in_run(config: Any, block: Any) -> list[str]:
    """Return the names of the arrays that clients send in the run that `config` describes."""
    # An analytic head is solved from feature statistics, so its weights are not sent.
    keeps_head = config.analytic or config.merge.head == "local"
    return _sent_except(block, excluded_prefixes=["head."] if keeps_head else [])


def _sent_except(block: Any, excluded_prefixes: Iterable[str]) -> list[str]:
    # `KEPT` is the prefix of state that never leaves its client.
    return [name for name in block if not name.startswith((KEPT, *excluded_prefixes))]


def join(
    layout: Sequence[range], parts: Sequence[Block | None], keys: Iterable[str] | None = None
) -> Block:
    """Concatenate the workers' parameter and state arrays along the client axis.

    `layout` gives each worker's range of clients, and `parts` its arrays, or None if they are
    missing. Missing workers and smaller arrays are zero-filled. `keys` are the names of the arrays
    to join; None means all.
    """
    # `as_rows` pairs each of a worker's arrays with the IDs of that worker's clients.
    pairs = zip(layout, parts, strict=True)
    rows = [as_rows(block, np.asarray(clients)) for clients, block in pairs if block is not None]
    # `assemble` puts each row at its client's ID. A client without a row would get the value in
    # `shared`, and gets zeros because that is empty.
    all_clients = np.arange(layout[-1].stop)
    joined = assemble(shared={}, ids=all_clients, sources=rows, names=keys)
    # The copies are needed because `assemble` may return a worker's own array.
    return {name: value.copy() for name, value in joined.items()}


def average(block: Mapping[str, np.ndarray]) -> Block:
    """Average each named array over its leading client axis, keeping that axis with size 1."""
    return {
        name: array.mean(axis=0, keepdims=True, dtype=array.dtype) for name, array in block.items()
    }
