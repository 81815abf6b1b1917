"""Hash the content of files."""

from __future__ import annotations

import hashlib


def hash_file(path: str) -> bytes:
    """Return the SHA-256 of a file, which is read in blocks."""
    content = hashlib.sha256()
    with open(path, "rb") as stream:
        while block := stream.read(1 << 20):
            content.update(block)
    return content.digest()
