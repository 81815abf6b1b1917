"""SHA-256 checksums of weights files."""

from __future__ import annotations

import os
import stat
from functools import lru_cache

from fedscale.identity.files import hash_file


def file_sha256(path: str) -> str:
    """Return the SHA-256 of a file, or an empty string if the file cannot be read."""
    try:
        status = os.stat(path)
        if not stat.S_ISREG(status.st_mode):
            return ""
        return _digest(path, status.st_size, status.st_mtime_ns)
    except (OSError, ValueError):
        return ""


@lru_cache(maxsize=64)
def _digest(path: str, size: int, changed_ns: int) -> str:
    """Hash a file; `size` and `changed_ns` only serve as a cache key that changes with it."""
    return hash_file(path).hex()
