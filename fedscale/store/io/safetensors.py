"""Parse checkpoints and model files, whose metadata safetensors reads only from local paths."""

from __future__ import annotations

import json
from typing import Any

import numpy as np
from safetensors.numpy import load

from fedscale.store.io import files

_MAX_HEADER_BYTES = 100_000_000
"""The limit of the safetensors format."""


def parse(content: bytes) -> tuple[dict[str, np.ndarray], dict[str, Any]]:
    """Return the arrays and the JSON metadata of a safetensors file."""
    arrays = load(content)
    # The file starts with the size of its JSON header, as an 8-byte integer.
    header_size = int.from_bytes(content[:8], "little")
    header = json.loads(content[8 : 8 + header_size])
    metadata = {key: json.loads(text) for key, text in header["__metadata__"].items()}
    return arrays, metadata


def metadata_texts(path: str) -> dict[str, str]:
    """Return a file's undecoded metadata without reading its arrays; none for another format.

    Raises:
        StoreError: the file cannot be read.
    """
    filesystem, location = files.locate(path)
    with files.as_store_error(location), filesystem.open_input_file(location) as source:
        header_size = int.from_bytes(source.read(8), "little")
        header = source.read(header_size) if header_size <= _MAX_HEADER_BYTES else b""
    try:
        return dict(json.loads(header)["__metadata__"])
    except LookupError, TypeError, ValueError:
        return {}
