"""The order in which a sweep declares its methods, cases and other named values."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping

from fedscale.core.credentials import without_credentials
from fedscale.store.history import revisions
from fedscale.store.io import files

NAME = "_order.json"


def read(folder: files.Place) -> dict[str, list[str]]:
    """Return the declared values by key. Without a readable file, tables sort them by name."""
    try:
        stored = json.loads(revisions.read(folder, NAME) or "{}")
        return {key: [*map(str, values)] for key, values in stored.items()}
    except ValueError, TypeError, AttributeError:
        return {}


def save(folder: files.Place, declared: Mapping[str, Iterable[object]]) -> None:
    """Store the order of each key's values, if these are names. Numbers are sorted by size.

    A command that declares only some of the stored values appends its new ones.
    """
    stored = read(folder)
    order = dict(stored)
    for key, values in declared.items():
        names = [without_credentials(value) for value in values if isinstance(value, str) and value]
        earlier = stored.get(key, [])
        if names:
            order[key] = [*dict.fromkeys(names if {*earlier} <= {*names} else earlier + names)]
    if order != stored:
        revisions.write(folder, NAME, json.dumps(order).encode())
