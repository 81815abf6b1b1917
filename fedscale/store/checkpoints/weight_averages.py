"""Name the averaged weights in a checkpoint, and read them in place of the trained ones.

A worker keeps the averages in a second store, so that training never sees them. A checkpoint has
the entries of both stores, and the average of the entry NAME is called `AVERAGE + NAME`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import cached_property

import numpy as np

from fedscale.store.checkpoints.state import Block, ClientStore, Rows

AVERAGE = "kept.<average>."
"""The name prefix of the averaged parameters and buffers."""

_Sources = dict[str, tuple[ClientStore, str]]
"""For each entry of a view, the store that has it and its name there."""


class StoreView(ClientStore):
    """Reads entries of other stores as if they were in one, until one of those is modified."""

    def __init__(self, clients: range, sources: _Sources) -> None:
        self.clients = clients
        self._sources = sources
        self._shared = {name: store._shared[stored] for name, (store, stored) in sources.items()}
        self.private = {
            name: store.private[stored]
            for name, (store, stored) in sources.items()
            if stored in store.private
        }

    def _by_store(self, names: Iterable[str]) -> dict[ClientStore, dict[str, str]]:
        """Return, for each store that has some of the `names`, a map from its own names to them."""
        renamed: dict[ClientStore, dict[str, str]] = {}
        for name in names:
            if name in self._sources:
                store, stored = self._sources[name]
                renamed.setdefault(store, {})[stored] = name
        return renamed

    @cached_property
    def shared(self) -> Block:
        """Each entry's value for the clients that have none of their own."""
        return self.shared_arrays(self._sources)

    def shared_arrays(self, names: Iterable[str]) -> Block:
        """Return the shared values of the entries `names`."""
        names = list(names)
        arrays = {
            renamed[stored]: value
            for store, renamed in self._by_store(names).items()
            for stored, value in store.shared_arrays(renamed).items()
        }
        return {name: arrays[name] for name in names}

    def rows(self, ids: np.ndarray, names: Iterable[str] | None = None, copy: bool = True) -> Rows:
        """Return the client-specific tensors of `ids`, as name → (client IDs, rows)."""
        wanted = self._sources if names is None else names
        return {
            renamed[stored]: rows
            for store, renamed in self._by_store(wanted).items()
            for stored, rows in store.rows(ids, renamed, copy).items()
        }


def _sources_of(stores: Iterable[ClientStore]) -> _Sources:
    return {name: (store, name) for store in stores for name in store.names}


def joined(state: ClientStore, averages: ClientStore) -> ClientStore:
    """Return a store with the entries of both, as a checkpoint has them."""
    return StoreView(state.clients, _sources_of([state, averages])) if averages.names else state


def evaluated(store: ClientStore) -> ClientStore:
    """Return a store in which the averages, if there are any, replace the trained weights."""
    trained, averages = split(_sources_of([store]))
    if not averages:
        return store
    replacements = {name.removeprefix(AVERAGE): source for name, source in averages.items()}
    return StoreView(store.clients, trained | replacements)


def split[Value](entries: Mapping[str, Value]) -> tuple[dict[str, Value], dict[str, Value]]:
    """Divide a checkpoint's entries into the training state and the averages."""
    averages = {name: value for name, value in entries.items() if name.startswith(AVERAGE)}
    state = {name: value for name, value in entries.items() if name not in averages}
    return state, averages
