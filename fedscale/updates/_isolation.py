"""Under privacy, keep custom training code from using the data of other clients.

Clipping bounds a client's influence through its own update only. A custom hook is therefore called
for one client at a time, and can read only that client's samples and statistics.

A hook is a method of a component (`Part`), and only custom components have an `origin`. The hook's
argument `Clients` describes a group of clients: `data.stored` holds their inputs and labels,
`data.rows` each client's indices in those, and `client_stats` arrays with a row for every client of
the run. A `_Hidden` placeholder raises an error, with the advice `remedy`, when it is read.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import torch

from fedscale.local.clients import Clients
from fedscale.local.cohort import CohortData
from fedscale.local.ondemand import OnDemand
from fedscale.part import Part, has_custom_hook
from fedscale.updates._guarantee import _Hidden

# The remedies that the placeholders' errors suggest.
_OWN_DATA = (
    "use only the client's own, such as clients.data or "
    'clients.client_stats["samples"][clients.ids]'
)
_NO_DATA = "initialize the model without them"


def needs_isolation(part: Part, method: str, clients: Clients) -> bool:
    """Return whether calling a hook runs custom code on the clients' data in a private run."""
    if clients.run.privacy is None:
        return False
    if method == "train":  # Training also calls the optimizer's hooks.
        return bool(part.origin or clients.run.optimizer.origin)
    return method in ("initial", "feature_statistics") and has_custom_hook(part, method)


def own_data(clients: Clients) -> Clients:
    """Return a view of a single client that has no other client's samples or statistics."""
    stored = clients.data.stored
    rows = clients.data.rows[0]  # The group has only this client.
    index = torch.from_numpy(rows)
    # `OnDemand` inputs are loaded only when they are indexed, so only their rows are narrowed.
    if isinstance(inputs := stored.inputs, OnDemand):
        inputs = replace(inputs, rows=inputs.rows[rows])
    else:
        inputs = inputs[index.to(inputs.device)]
    labels = stored.labels[index.to(stored.labels.device)]
    data = CohortData(inputs, labels, [np.arange(len(rows))])  # The client has all of these rows.
    client_stats = {
        key: _OwnRow(key, values, clients.ids[0]) for key, values in clients.client_stats.items()
    }
    return _restricted(clients, data=data, client_stats=client_stats)


def without_data(clients: Clients) -> Clients:
    """Return a view of clients that hides all data, for creating their initial model.

    No privacy noise is added to that model, so it must not depend on any client's data.
    """
    client_stats = {
        key: _Hidden(f'clients.client_stats["{key}"]', values.shape, _NO_DATA)
        for key, values in clients.client_stats.items()
    }
    samples = _Hidden("clients.data", remedy=_NO_DATA)
    rows = _Hidden("clients.rows", remedy=_NO_DATA)
    data = replace(clients.data.stored, inputs=samples, labels=samples, rows=samples)
    return _restricted(clients, data=data, client_stats=client_stats, rows=rows)


def _restricted(clients: Clients, **members: Any) -> Clients:
    """Return a copy of `clients` that hides the training set and its partition among clients.

    `members` are further attributes to replace.
    """
    for name in ("partition", "max_samples"):
        members[name] = _Hidden(f"clients.{name}", remedy=_OWN_DATA)
    dataset = replace(clients.dataset, train=_Hidden("clients.dataset.train", remedy=_OWN_DATA))
    # Built-in code still reaches the whole training set through `_original`. `_unrestricted` is
    # `clients` itself or, if that is already a restricted copy, its original.
    return replace(clients, **members, dataset=dataset, _original=clients._unrestricted)


class _OwnRow(_Hidden):
    """A statistic of all clients, of which only one client's row can be read."""

    def __init__(self, key: str, values: np.ndarray, client: int) -> None:
        super().__init__(f'clients.client_stats["{key}"] of other clients', values.shape, _OWN_DATA)
        self._values = values
        self._client = client

    def __getitem__(self, index: Any) -> Any:
        client_ids = index[0] if isinstance(index, tuple) else index
        if isinstance(client_ids, slice):
            client_ids = range(len(self))[client_ids]
        if np.all(np.asarray(client_ids) == self._client):
            return self._values[index]
        return self._read()  # This raises the placeholder's error.
