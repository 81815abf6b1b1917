"""Index and broadcast along the first axis of arrays or tensors, which has one row per client."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def client_row(block: Mapping[str, Any], place: int) -> dict[str, Any]:
    """Return one client's row of each entry; an entry with a single row belongs to all clients."""
    return {
        name: rows if rows.shape[0] == 1 else rows[place : place + 1]
        for name, rows in block.items()
    }


def per_row(values: Any, like: Any) -> Any:
    """Reshape one value per client to (clients, 1, …, 1), so that it broadcasts over `like`."""
    return values.reshape(-1, *[1] * (like.ndim - 1))
