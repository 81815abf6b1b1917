"""Content hashes that identify a dataset regardless of where it is stored.

The hash is part of a run's ID, so the bytes that enter it must never change.
Local datasets are hashed by their files (`hash_files`), Python objects by their arrays
(`hash_arrays`), and Hugging Face datasets by their parsed splits (`hash_splits`).
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from fedscale.core.containers.slicing import batch_slices
from fedscale.core.machine import cpu_count
from fedscale.data.custom.lazy_samples import LazySamples
from fedscale.data.custom.table import EncodedImages, RawSplit, normalize_name
from fedscale.data.custom.tables.frame import Frame
from fedscale.data.custom.text.texts import Texts
from fedscale.data.size_limits import is_mostly_padding
from fedscale.identity.files import hash_file
from fedscale.store.io.files import StoreError, write_bytes

if TYPE_CHECKING:
    from fedscale.data.custom.folders.listing import File

CHUNK = 1 << 22
"""Approximate number of bytes of an array that are hashed at a time."""
_MAX_BATCH_FILES = 64
_MAX_PADDED_CHARACTERS = 10**9
"""Beyond this, strings of which one is far longer than the others are hashed without padding."""


def hash_files(
    place: str, files: Sequence[File], root: Path, known: dict[str, bytes] | None = None
) -> str:
    """Return one SHA-256 hash of the relative names and the contents of a dataset's files.

    The hash is cached under `root` and recomputed only if a name, size or change time differs.
    `known` collects the hash of each file by path, so that a second call need not read it again.
    """
    # The hash of the dataset's location (`place`) and its files' metadata names the file that
    # caches the content hash.
    metadata_hash = hashlib.sha256(place.encode())
    for file in files:
        metadata_hash.update(
            f"\0{file.name}\0{file.size}\0{file.changed}".encode("utf-8", "surrogateescape")
        )
    cache_file = root / "seen" / metadata_hash.hexdigest()
    with suppress(OSError, ValueError):
        remembered = cache_file.read_text("ascii")
        if re.fullmatch("[0-9a-f]{64}", remembered):  # A truncated hash would change the run's ID.
            return remembered
    file_hashes = {} if known is None else known
    unhashed_paths = [file.path for file in files if file.path not in file_hashes]
    # A task costs as much as hashing a small file, so each has several, unless there are few.
    threads = min(8, 2 * cpu_count())
    batch_size = min(_MAX_BATCH_FILES, 1 + len(unhashed_paths) // (4 * threads))
    batches = [unhashed_paths[batch] for batch in batch_slices(len(unhashed_paths), batch_size)]
    with ThreadPoolExecutor(threads) as pool:
        for hashes in pool.map(_hash_each, batches):
            file_hashes.update(hashes)
    combined = hashlib.sha256()
    for file in files:
        combined.update(_encode_name(file.name) + file_hashes[file.path])
    digest = combined.hexdigest()
    with suppress(StoreError):  # without a writable cache, the hash is recomputed next time
        write_bytes(cache_file.parent, cache_file.name, digest.encode())
    return digest


def _hash_each(paths: Sequence[str]) -> dict[str, bytes]:
    return {path: hash_file(path) for path in paths}


def _encode_name(name: str) -> bytes:
    return name.encode("utf-8", "surrogateescape") + b"\0"


def hash_text(text: str) -> str:
    """Return the hash of a string after Unicode normalization."""
    return hashlib.sha256(normalize_name(text).encode()).hexdigest()


def hash_arrays(*arrays: np.ndarray | None) -> str:
    """Return the hash of the arrays' dtypes, shapes and values."""
    content = hashlib.sha256()
    for chunk in _chunks(arrays):
        content.update(chunk)
    return content.hexdigest()


def _chunks(arrays: Sequence[np.ndarray | None]) -> Iterator[bytes | memoryview]:
    """Yield the bytes to hash: each array's dtype and shape, then its rows, a few at a time."""
    for array in arrays:
        if array is None:
            yield b"none"
            continue
        dtype = array.dtype
        if dtype.kind == "O":
            # Strings are padded to the longest one, but only chunk by chunk, which saves memory.
            lengths = list(map(len, array))
            width = max(1, *lengths)
            num_padded = width * len(array)
            if num_padded > _MAX_PADDED_CHARACTERS and is_mostly_padding(num_padded, sum(lengths)):
                yield from _chunks([np.array(lengths, np.int64)])
                yield from (text.encode("utf-8", "surrogatepass") for text in array)
                continue
            dtype = np.dtype(f"U{width}")
        yield f"{dtype.str}{array.shape}".encode()
        row_bytes = array[:1].size * dtype.itemsize
        rows_per_chunk = max(1, CHUNK // max(1, row_bytes))
        for chunk in batch_slices(len(array), rows_per_chunk):
            rows = array[chunk]
            yield np.ascontiguousarray(rows, dtype).view(np.uint8).data


def content_arrays(items: np.ndarray | Frame | Texts | LazySamples) -> Iterator[np.ndarray]:
    """Yield the arrays from which the samples' content hash is computed."""
    if isinstance(items, Frame):
        yield from items.hashed()
    elif isinstance(items, Texts):
        yield from (items.content, items.ends)  # the UTF-8 bytes, and the offset of each text's end
    elif isinstance(items, LazySamples):
        yield from (items.hashes, np.array([reader.recipe for reader in items.readers]))
    else:
        yield items


def hash_splits(tables: tuple[RawSplit, RawSplit | None]) -> str:
    """Return the content hash of a dataset's training and test data, without decoding images."""
    content = hashlib.sha256()
    for split in tables:
        if split is None:
            content.update(b"none")
            continue
        has_masks = isinstance(split.labels, EncodedImages) or split.labels.ndim > 2
        label_chunks = _sample_bytes(split.labels) if has_masks else _string_bytes(split.labels)
        for chunk in chain(_sample_bytes(split.items), label_chunks, _string_bytes(split.clients)):
            content.update(chunk)
    return content.hexdigest()


def _sample_bytes(samples: np.ndarray | EncodedImages | Frame | Texts) -> Iterator[bytes]:
    """Yield the bytes that stand for a split's samples or segmentation masks in its hash."""
    if not isinstance(samples, EncodedImages):
        for array in content_arrays(samples):
            yield hash_arrays(array).encode()
        return
    for path_or_bytes in map(samples.get, range(len(samples))):
        if isinstance(path_or_bytes, str):
            yield hash_file(path_or_bytes)
        else:
            yield path_or_bytes or b"none"


def _string_bytes(column: np.ndarray | None) -> Iterator[bytes]:
    """Yield the bytes that stand for a split's labels or client IDs in its hash."""
    yield b"none" if column is None else "\0".join(map(str, column.tolist())).encode()
