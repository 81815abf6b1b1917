"""Save and load the tuned values that a sweep takes from another sweep or from a benchmark.

A reference is a baseline run with its own label. A `Selection` is the outcome of tuning one method
in one condition (a point of the sweep's grid): `chosen` holds the best values by setting, and
`at_edge` names those that lie at the edge of their search range.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from typing import Any

from fedscale.store.history import revisions
from fedscale.store.io import files
from fedscale.store.searches.tuning import Selection

NAME = "_inherited.json"


@dataclass(frozen=True)
class Inherited:
    """A result of tuning from which a method or reference of this sweep starts."""

    name: str
    """The method, or the label of a reference. An ablated subclass has its own name here."""
    source: str
    """Where the values were tuned, such as "the sweep main"."""
    selection: Selection


def write(folder: files.Place, inherited: Sequence[Inherited]) -> None:
    """Replace a sweep's inherited values, or remove them if there are none."""
    if inherited:
        revisions.write(folder, NAME, json.dumps(list(map(asdict, inherited))).encode())
    else:
        revisions.remove(folder, NAME)


def update(folder: files.Place, names: Collection[str], inherited: Sequence[Inherited]) -> None:
    """Replace the inherited values of the methods `names`, and keep those of the other methods."""
    try:
        others = [entry for entry in read(folder) if entry.name not in names]
    except files.StoreError:  # Repeating a command rebuilds a damaged file.
        others = []
    write(folder, [*others, *inherited])


def read(folder: files.Place) -> list[Inherited]:
    """Return a sweep's inherited values.

    Raises:
        StoreError: The file is damaged.
    """
    try:
        return [
            Inherited(entry["name"], entry["source"], Selection(**entry["selection"]))
            for entry in json.loads(revisions.read(folder, NAME) or "[]")
        ]
    except (ValueError, TypeError, KeyError) as error:
        raise files.StoreError(
            f"{files.display_path(folder)}/{NAME}: the file of inherited hyperparameters is "
            f"damaged ({files.one_line(error)}); repeat the sweep's command to rebuild it"
        ) from None


def all_values(folder: files.Place) -> dict[str, dict[str, list[Any]]]:
    """Return every value that a sweep has ever inherited, by method and setting."""
    values: dict[str, dict[str, list[Any]]] = {}
    for entry in [*map(asdict, read(folder)), *revisions.past_items(folder, NAME)]:
        with suppress(TypeError, KeyError):  # A former revision may be damaged.
            for key, value in entry["selection"]["chosen"].items():
                values.setdefault(entry["name"], {}).setdefault(key, []).append(value)
    return values


def kept(
    inherited: Sequence[Inherited], name: str, settings: Mapping[str, Any]
) -> Inherited | None:
    """Return the tuned values that a run of `name` has left unchanged, or None if there are none.

    If several conditions were tuned, this is the result with which the run shares the most values.
    """
    candidates = []
    for entry in inherited:
        if entry.name != name:
            continue
        tuned = entry.selection.chosen
        unchanged = {key: value for key, value in tuned.items() if settings.get(key) == value}
        if unchanged:
            at_edge = [key for key in entry.selection.at_edge if key in unchanged]
            selection = replace(entry.selection, chosen=unchanged, at_edge=at_edge)
            candidates.append(replace(entry, selection=selection))
    return max(candidates, key=lambda entry: len(entry.selection.chosen), default=None)
