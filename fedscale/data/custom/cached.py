"""The cache of users' data: decoded once, found by what is in them, mapped by all processes."""

from __future__ import annotations

import json
import logging
import os
import shutil
import tempfile
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import numpy as np

from fedscale.data import sources
from fedscale.data.custom import hashing
from fedscale.data.custom.conversion import make
from fedscale.data.custom.decoding import Decoder
from fedscale.data.custom.mapped import mapped
from fedscale.data.custom.metadata import Facts, ReadOptions, UserData
from fedscale.data.custom.table import BadData, Pictures, Table
from fedscale.data.custom.texts import Texts
from fedscale.data.custom.values import of_side

log = logging.getLogger(__name__)

FORMAT = "8"
"""Of the cache; counted up where what is read of the same files changes."""
MANY = 5_000
"""Pictures whose decoding takes so long that it is said."""
LARGE = 256 * 256
"""Pixels of a picture above which every pass of a network takes long."""


def root() -> Path:
    """Return where it lies."""
    return sources.cache() / "own"


def folder_of(sha: str, options: ReadOptions) -> Path:
    """Return the folder of some data, read as the options say."""
    named = "\n".join([options.label, *filter(None, [options.text])])
    more = hashing.of_text(named)[:8] if named else ""
    kind = "amounts" * options.amounts
    return root() / "-".join(filter(None, [FORMAT, sha[:32], more, str(options.side or ""), kind]))


def kept(
    sha: str, name: str, options: ReadOptions, read: Callable[[], tuple[Table, Table | None]]
) -> Facts:
    """Return the facts of data that are in the cache, or put them there first."""
    from filelock import FileLock

    folder = folder_of(sha, options)
    if (folder / "facts.json").is_file():
        return _named(folder, options)
    train, test = read()
    if options.label and not train.label:
        raise BadData(f"data.label={options.label}: is for tables; these data have no columns")
    try:
        folder.parent.mkdir(parents=True, exist_ok=True)
        with FileLock(folder.parent / f".{folder.name}.lock"):
            if not folder.is_dir():  # else another process has just made it
                for left_over in folder.parent.glob(
                    f".{folder.name}.*.part"
                ):  # of a killed process
                    shutil.rmtree(left_over)
                with tempfile.TemporaryDirectory(".part", f".{folder.name}.", root()) as scratch:
                    complete = Path(scratch) / "complete"
                    complete.mkdir()
                    _write(complete, sha, name, options, train, test)
                    os.rename(complete, folder)
    except OSError as error:
        raise BadData(
            f"cannot be decoded into {folder.parent} ({error.strerror or error}); XDG_CACHE_HOME "
            "names another place"
        ) from None
    return _named(folder, options)


def _named(folder: Path, options: ReadOptions) -> Facts:
    """Return the facts in a folder, which is found by their hash too.

    Files that the first versions read otherwise have another: their runs are others now.
    """
    facts = facts_in(folder)
    other = folder_of(facts.sha256, options)
    if not other.exists():
        with suppress(FileExistsError):
            other.symlink_to(folder.name)
    return facts


def _write(
    folder: Path, sha: str, name: str, options: ReadOptions, train: Table, test: Table | None
) -> None:
    def keep(items: np.ndarray | Pictures | Texts) -> np.ndarray | Texts:
        if isinstance(items, Pictures):
            return _decoded(folder / "items.npy", name, items, options.side, notes)
        if isinstance(items, Texts):
            if options.side:
                raise BadData(f"data.image_size={options.side}: is for pictures; these are texts")
            np.save(folder / "items.npy", items.content)
            rows["ends"] = items.ends
            return items
        np.save(folder / "items.npy", of_side(items, options.side) if options.side else items)
        return mapped(folder / "items.npy")

    notes: list[str] = []
    rows: dict[str, Any] = {}
    data, anew = make(train, test, keep, options.text, options.amounts)
    sha = hashing.of_text(f"{sha} read anew") if anew else sha
    rows |= {"labels": data.labels, "testing": data.testing}
    if data.clients is not None:
        rows["clients"] = data.clients
    if data.targets is not None:
        rows["targets"] = data.targets
    np.savez(folder / "rows.npz", **rows)
    facts = replace(data.facts, sha256=sha, notes=(*notes, *data.facts.notes))
    (folder / "facts.json").write_text(json.dumps(asdict(facts)), "utf-8")


def _decoded(file: Path, name: str, pictures: Pictures, side: int, notes: list[str]) -> np.ndarray:
    """Decode pictures into a file, block by block; say what that changes and takes."""
    decoder = Decoder(pictures, side)
    width, height = decoder.size
    shape = (len(pictures), height, width, 3)
    size = int(np.prod(shape))
    free = shutil.disk_usage(file.parent).free
    if size > free:
        raise BadData(
            f"takes {size / 1e9:.1f} GB decoded, {free / 1e9:.1f} GB are free in {root()}; "
            "data.image_size=64 makes them small, XDG_CACHE_HOME names another place"
        )
    if len(pictures) > MANY:
        log.warning(
            "data.name=%s: %s pictures are decoded once, %.1f GB below %s",
            name, f"{len(pictures):,}", size / 1e9, root(),
        )  # fmt: skip
    if decoder.resized:
        notes.append(
            f"{decoder.resized:,} of {len(pictures):,} pictures are resized to {width}x{height}, "
            "the most frequent size"
        )
    if width * height > LARGE and not side:
        notes.append(
            f"pictures of {width}x{height} take {width * height * 3 / 1e6:.1f} MB each, and a "
            f"network {width * height // 64**2:,} times as long as at data.image_size=64"
        )
    with file.open("wb") as stream:
        header = {"descr": "|u1", "fortran_order": False, "shape": shape}
        np.lib.format.write_array_header_2_0(stream, header)
        for block in decoder:
            stream.write(block.data)
    return mapped(file)


def facts_in(folder: Path) -> Facts:
    """Read what is known of the data in a folder."""
    return Facts.of(json.loads((folder / "facts.json").read_text("utf-8")))


def read(folder: Path) -> UserData:
    """Return the data in a folder."""
    with np.load(folder / "rows.npz", allow_pickle=False) as file:
        rows = dict(file)
    items = mapped(folder / "items.npy")
    return UserData(
        facts=facts_in(folder),
        items=Texts(items, rows["ends"]) if "ends" in rows else items,
        labels=rows["labels"],
        clients=rows.get("clients"),
        testing=rows["testing"],
        targets=rows.get("targets"),
    )
