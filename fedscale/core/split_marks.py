"""Values of `data.split_sha256` that mark how a run treats its data, and hash no further file."""

from __future__ import annotations

import hashlib

KEPT_APART = "held-out samples are kept apart"
CLIENT_FIT = "fitted to the clients' training samples"


def split_hash(data_hash: str, mark: str) -> str:
    """Return the `data.split_sha256` that stands for a mark on the data with this hash."""
    return hashlib.sha256(f"{data_hash} {mark}".encode()).hexdigest()


def is_mark(value: str, data_hash: str) -> bool:
    """Return whether a `data.split_sha256` is one of these marks."""
    return any(value == split_hash(data_hash, mark) for mark in (KEPT_APART, CLIENT_FIT))
