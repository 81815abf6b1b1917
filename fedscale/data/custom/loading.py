"""A user's data, checked, split and ready; kept in a cache by what is in them.

`look` tells what a name leads to, and reads it where that was not done before: then all that can be
wrong with the data is known before a run is planned. What it decoded lies in the user's cache
folder, below `own/`, and is mapped into memory: all processes of a machine share it. Arrays that
were given in Python stay in this process (`held`).
"""

from __future__ import annotations

import logging
import os
import time
import unicodedata
from collections.abc import Callable
from dataclasses import replace
from functools import cache
from typing import Any

import numpy as np

from fedscale.data import sources
from fedscale.data.catalogue import Dataset, DataUnavailable
from fedscale.data.custom import cached, hashing, hub, objects, plays, readers
from fedscale.data.custom.conversion import make
from fedscale.data.custom.decoding import Decoder
from fedscale.data.custom.listing import listed
from fedscale.data.custom.metadata import (
    ARRAYS_PREFIX,
    AS_IS,
    HUB_PREFIX,
    Facts,
    ReadOptions,
    UserData,
    short,
)
from fedscale.data.custom.table import BadData, Pictures
from fedscale.data.custom.texts import Texts
from fedscale.data.custom.values import of_side

__all__ = [
    "BadData",
    "Facts",
    "ReadOptions",
    "UserData",
    "exists",
    "give",
    "known",
    "load",
    "look",
    "short",
]

log = logging.getLogger(__name__)

held: dict[str, UserData] = {}
"""Arrays that were given in Python, by their hash."""
_as_numbers: dict[str, Callable[[], str]] = {}
"""Hash of such arrays → what reads their labels as numbers; returns their hash then."""
_no_classes: dict[str, str] = {}
"""Hash of such arrays → why their labels are no classes."""
_looked: dict[tuple[str, ReadOptions], tuple[float, float, Facts]] = {}
"""Place → when it was looked at, how long a look takes where nothing is new, what was found."""
_said: set[tuple[str, str]] = set()


def place_of(name: str) -> str:
    """Return the path of a file or folder; accents may be written in another way than on disk."""
    place = os.path.abspath(os.path.expanduser(name))
    forms = (place, *(unicodedata.normalize(form, place) for form in ("NFC", "NFD")))
    return next((form for form in forms if os.path.exists(form)), place)


def exists(name: str) -> bool:
    """Whether a name leads to data of a user's, or to plays."""
    return (
        name.startswith((HUB_PREFIX, ARRAYS_PREFIX))
        or name in plays.NAMES
        or os.path.exists(place_of(name))
    )


def give(value: Any) -> str:
    """Keep data that were given in Python; return their name.

    Args:
        value: see `objects.tables`.

    Raises:
        BadData: they cannot be used.
    """
    train, test = objects.tables(value)

    def keep(items: np.ndarray | Pictures | Texts) -> np.ndarray | Texts:
        return np.concatenate([*Decoder(items)]) if isinstance(items, Pictures) else items

    @cache
    def numbers() -> str:
        return _hold(make(train, test, keep, amounts=True)[0])

    try:
        sha = _hold(make(train, test, keep)[0])
    except BadData as error:
        try:
            sha = numbers()
        except BadData:
            raise error from None
        _no_classes[sha] = str(error)
    _as_numbers[sha] = numbers
    return f"{ARRAYS_PREFIX}{sha[:12]}"


def _hold(data: UserData) -> str:
    """Keep data in this process; return their hash."""
    targets = () if data.targets is None else (data.targets,)
    arrays = hashing.arrays(data.items)
    sha = hashing.of_arrays(*arrays, data.labels, data.testing, data.clients, *targets)
    held[sha] = replace(data, facts=replace(data.facts, sha256=sha))
    return sha


def look(name: str, options: ReadOptions = AS_IS) -> Facts:
    """Return what is known of the data that a name leads to; reads them if that is new.

    A place that was looked at just now is not looked at again: ten thousand runs are planned in one
    look.

    Raises:
        BadData: they cannot be used.
    """
    if name.startswith(ARRAYS_PREFIX):
        sha = next((sha for sha in held if name == f"{ARRAYS_PREFIX}{sha[:12]}"), None)
        if sha is None:
            raise BadData("were arrays in another process; give them again: data=(images, labels)")
        facts = _held(sha, options).facts
        say("given in Python", facts, *facts.notes)
        return facts
    place = name if name.startswith(HUB_PREFIX) or name in plays.NAMES else place_of(name)
    begun = time.monotonic()
    if (place, options) in _looked:
        when, took, facts = _looked[place, options]
        if begun - when < 20 * took and known(facts.sha256, options):
            return facts
    look_at = (
        _of_hub if name.startswith(HUB_PREFIX) else _of_plays if name in plays.NAMES else _of_files
    )
    took, sha, read = look_at(place, options)
    facts = cached.kept(sha, name, options, read)
    _looked[place, options] = time.monotonic(), took, facts
    say(name, facts, *facts.notes)
    return facts


def say(name: str, facts: Facts, *notes: str) -> None:
    """Say once what people should know of data."""
    for note in notes:
        if (facts.sha256, note) not in _said:
            _said.add((facts.sha256, note))
            log.warning("data.name=%s: %s", name, note)


def known(sha: str, options: ReadOptions = AS_IS) -> Facts | None:
    """Return the facts of data that were looked at, or None on another machine."""
    if sha in held:
        return _held(sha, options).facts
    try:
        return cached.facts_in(cached.folder_of(sha, options))
    except (OSError, ValueError):
        return None


def load(
    name: str, sha: str, options: ReadOptions = AS_IS, train_size: int = 0, test_size: int = 0
) -> Dataset:
    """Return data that were looked at.

    Args:
        name: as the run has it.
        sha: of what must be in them.
        options: how they are read.
        train_size, test_size: as of `catalogue.load`.

    Raises:
        DataUnavailable: they are gone, or others by now.
    """
    if sha not in held and known(sha, options) is None:
        try:
            other = look(name, options).sha256 != sha
        except BadData as error:
            raise DataUnavailable(f"data.name={name}: {error}") from None
        if other:
            raise DataUnavailable(f"data.name={name}: not the data of data.sha256={sha}")
    data = _held(sha, options) if sha in held else cached.read(cached.folder_of(sha, options))
    return data.dataset(name, train_size, test_size)


def _held(sha: str, options: ReadOptions) -> UserData:
    """Return arrays that were given in Python, their pictures as large as the options say."""
    data = held[sha]
    if options.label:
        raise BadData(f"data.label={options.label}: is for files; give (samples, labels)")
    if options.text:
        raise BadData(f"data.text={options.text}: is for files; give (texts, labels)")
    if sha in _no_classes and not options.amounts:
        raise BadData(_no_classes[sha])
    if options.amounts and data.facts.labels_are == "classes":
        sha = _as_numbers[sha]()
        data = held[sha]
    if not options.side or data.items.shape[1:] == (options.side, options.side, 3):
        return data
    if isinstance(data.items, Texts):
        raise BadData(f"data.image_size={options.side}: is for pictures; these are texts")
    key = f"{sha}-{options.side}"
    if key not in held:
        items = of_side(data.items, options.side)
        facts = replace(data.facts, shape=items.shape[1:], dtype=str(items.dtype), in_scale=True)
        held[key] = replace(data, items=items, facts=facts)
    return held[key]


def _of_files(place: str, options: ReadOptions) -> tuple[float, str, Callable[[], readers.Tables]]:
    """Return how long it takes to list files, their hash, and what reads them."""
    begun = time.monotonic()
    if not os.path.exists(place):
        raise BadData("no such file or folder")
    try:
        files = listed(place)
        took = time.monotonic() - begun + 0.002  # for what a look does beside that
        sha = hashing.of_files(place, files, cached.root())
    except OSError as error:
        raise BadData(f"cannot be read: {error.strerror or error}") from None
    return took, sha, lambda: readers.of_files(place, files, options.label)


def _of_plays(name: str, options: ReadOptions) -> tuple[float, str, Callable[[], readers.Tables]]:
    """Do what `_of_files` does for plays, which are fetched if they are not here."""
    try:
        folder = sources.find(name) or sources.fetch(name)
    except sources.DataUnavailable as error:
        raise BadData(str(error)) from None
    took, sha, _ = _of_files(str(folder), options)
    return took, hashing.of_text(f"{sha} by speaker"), lambda: plays.read(listed(str(folder)))


def _of_hub(place: str, options: ReadOptions) -> tuple[float, str, Callable[[], readers.Tables]]:
    begun = time.monotonic()
    tables = hub.tables(hub.load(place.removeprefix(HUB_PREFIX)), options.label)
    sha = hashing.of_tables(tables)
    return time.monotonic() - begun, sha, lambda: tables
