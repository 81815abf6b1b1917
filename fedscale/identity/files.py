"""Hash the content of files."""

from __future__ import annotations

import hashlib
import os
from functools import lru_cache


def hash_file(path: str) -> bytes:
    """Return the SHA-256 of a file, which is read in blocks."""
    content = hashlib.sha256()
    with open(path, "rb") as stream:
        while block := stream.read(1 << 20):
            content.update(block)
    return content.digest()


def file_sha256(path: str | None) -> str:
    """Return the hexadecimal SHA-256 of a regular file, or "" if it cannot be read."""
    if not path or not os.path.isfile(path):
        return ""
    try:
        return hash_file(path).hex()
    except OSError:
        return ""


def cached_file_sha256(path: str) -> str:
    """Return `file_sha256` of a large file, which is read again only if it has changed."""
    try:
        status = os.stat(path)
        return _cached(path, status.st_size, status.st_mtime_ns) if os.path.isfile(path) else ""
    except OSError, ValueError:
        return ""


@lru_cache(maxsize=64)
def _cached(path: str, size: int, modified_ns: int) -> str:
    """Hash a file; `size` and `modified_ns` only serve as a cache key that changes with it."""
    return hash_file(path).hex()
