"""Names for data by what is in them: equal for equal data, wherever they lie."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from fedscale.data.custom.frame import Frame
from fedscale.data.custom.table import Pictures, Table, plain
from fedscale.data.custom.texts import Texts
from fedscale.machine import cpu_count

if TYPE_CHECKING:
    from fedscale.data.custom.listing import File

CHUNK = 1 << 22


def of_files(place: str, files: Sequence[File], root: Path) -> str:
    """Return the hash of files' names and contents.

    Files are read again only when a name, a size or a time of change differs from what was seen at
    this place; `root` keeps the answers.
    """
    seen = hashlib.sha256(place.encode())
    for file in files:
        seen.update(
            f"\0{file.name}\0{file.size}\0{file.changed}".encode("utf-8", "surrogateescape")
        )
    note = root / "seen" / seen.hexdigest()
    try:
        return note.read_text("ascii")
    except OSError:
        pass
    with ThreadPoolExecutor(min(8, 2 * cpu_count())) as pool:
        contents = list(pool.map(_content, (file.path for file in files), chunksize=64))
    whole = hashlib.sha256()
    for file, content in zip(files, contents, strict=True):
        whole.update(_named(file.name) + content)
    digest = whole.hexdigest()
    try:
        note.parent.mkdir(parents=True, exist_ok=True)
        fresh = note.with_name(f".{note.name}-{os.getpid()}")
        fresh.write_text(digest, "ascii")
        os.replace(fresh, note)
    except OSError:  # then it is computed again the next time
        pass
    return digest


def _named(name: str) -> bytes:
    return name.encode("utf-8", "surrogateescape") + b"\0"


def _content(path: str) -> bytes:
    content = hashlib.sha256()
    with open(path, "rb") as stream:
        while block := stream.read(CHUNK):
            content.update(block)
    return content.digest()


def of_text(text: str) -> str:
    """Return the hash of a name, in whichever form of Unicode."""
    return hashlib.sha256(plain(text).encode()).hexdigest()


def of_arrays(*arrays: np.ndarray | None) -> str:
    """Return the hash of arrays' types, shapes and values."""
    content = hashlib.sha256()
    for piece in _pieces(arrays):
        content.update(piece)
    return content.hexdigest()


def _pieces(arrays: Sequence[np.ndarray | None]) -> Iterator[bytes | memoryview]:
    for array in arrays:
        if array is None:
            yield b"none"
            continue
        yield f"{array.dtype.str}{array.shape}".encode()
        step = max(1, CHUNK // max(1, array[:1].nbytes))
        for start in range(0, len(array), step):
            yield np.ascontiguousarray(array[start : start + step]).view(np.uint8).data


def arrays(items: np.ndarray | Frame | Texts) -> Iterator[np.ndarray]:
    """Yield arrays that stand for samples."""
    if isinstance(items, Frame):
        yield from items.hashed()
    elif isinstance(items, Texts):
        yield from (items.content, items.ends)
    else:
        yield items


def of_tables(tables: tuple[Table, Table | None]) -> str:
    """Return the hash of tables, pictures by their files' bytes."""
    content = hashlib.sha256()
    for table in tables:
        if table is None:
            content.update(b"none")
            continue
        if isinstance(table.items, Pictures):
            for number in range(len(table.items)):
                source = table.items.get(number)
                content.update(_content(source) if isinstance(source, str) else source or b"none")
        else:
            for array in arrays(table.items):
                content.update(of_arrays(array).encode())
        for each in (table.labels, table.clients):
            content.update(b"none" if each is None else "\0".join(map(str, each.tolist())).encode())
    return content.hexdigest()
