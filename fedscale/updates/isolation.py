"""Under privacy, keep custom training code from using the data of other clients.

Clipping bounds a client's influence through its own update only. The engine therefore calls a
custom hook, such as a user's `train` method, for one client at a time.

A hook receives a `Clients` object with the models and data of a group of clients. `own_data` and
`without_data` return copies of that object in which `Hidden` placeholders replace the forbidden
data. Reading a placeholder raises an error that gives its name and a remedy.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import torch

from fedscale.core.part import Part, has_custom_hook
from fedscale.local.clients import Clients
from fedscale.local.cohort import CohortData
from fedscale.local.ondemand import OnDemand
from fedscale.updates.placeholder import Hidden

# The remedies that the placeholders' errors suggest.
_OWN_DATA = (
    "use only the client's own, such as clients.data or "
    'clients.client_stats["samples"][clients.ids]'
)
_NO_DATA = "initialize the model without them"


class _OwnRow(Hidden):
    """An array with a row for every client of the run, of which only one client's can be read."""

    def __init__(self, key: str, values: np.ndarray, client: int) -> None:
        name = f'clients.client_stats["{key}"] of other clients'
        super().__init__(name, values.shape, remedy=_OWN_DATA)
        self._values = values
        self._client = client

    def __getitem__(self, index: Any) -> Any:
        # The first axis selects the clients, as in `stats[ids]` and `stats[ids, label]`.
        client_ids = index[0] if isinstance(index, tuple) else index
        if isinstance(client_ids, slice):  # For example, 3:4 selects the IDs in range(3, 4).
            client_ids = range(len(self))[client_ids]
        if np.all(np.asarray(client_ids) == self._client):
            return self._values[index]
        return self._read()  # This raises the placeholder's error.


def needs_isolation(part: Part, method: str, clients: Clients) -> bool:
    """Return whether a component's method runs custom code on client data in a private run."""
    if clients.run.privacy is None:
        return False
    if method == "train":
        # Training also calls the optimizer, so either component may be the custom one. `origin`
        # says where a user's class was loaded from, and is None for a built-in class.
        origin = clients.run.optimizer.origin  # That of `torch.optim` is installed.
        return bool(part.origin or (origin and not origin.installed))
    return method in ("initial", "feature_statistics") and has_custom_hook(part, method)


def own_data(clients: Clients) -> Clients:
    """Return a view of a single client that has no other client's samples or statistics."""
    # `stored` may hold the inputs and labels of many clients. `data.rows` lists the indices in it
    # for each client of the group, which here has only one.
    stored = clients.data.stored
    own_indices = clients.data.rows[0]
    index_tensor = torch.from_numpy(own_indices)
    inputs = stored.inputs
    if isinstance(inputs, OnDemand):
        # These inputs are not a tensor, but load the dataset's samples `inputs.rows` on access.
        inputs = replace(inputs, rows=inputs.rows[own_indices])
    else:
        inputs = inputs[index_tensor.to(inputs.device)]
    labels = stored.labels[index_tensor.to(stored.labels.device)]
    # In the selected inputs and labels, the client has the indices 0, 1, 2 and so on.
    data = CohortData(inputs, labels, rows=[np.arange(len(own_indices))])
    # `client_stats` holds the sample and label counts of all clients of the run.
    client_stats = {
        key: _OwnRow(key, values, clients.ids[0]) for key, values in clients.client_stats.items()
    }
    return _restricted(clients, data=data, client_stats=client_stats)


def without_data(clients: Clients) -> Clients:
    """Return a view of clients that hides all data, for creating their initial model.

    No privacy noise is added to that model, so it must not depend on any client's data.
    """
    client_stats = {
        key: Hidden(f'clients.client_stats["{key}"]', values.shape, remedy=_NO_DATA)
        for key, values in clients.client_stats.items()
    }
    hidden = Hidden("clients.data", remedy=_NO_DATA)
    data = replace(clients.data.stored, inputs=hidden, labels=hidden, rows=hidden)
    # `clients.rows` holds each client's sample indices in the whole training set.
    rows = Hidden("clients.rows", remedy=_NO_DATA)
    return _restricted(clients, data=data, client_stats=client_stats, rows=rows)


def _restricted(clients: Clients, **members: Any) -> Clients:
    """Return a copy of `clients` that hides the training set and its partition among clients.

    `members` are further attributes to replace.
    """
    for name in ("partition", "max_samples"):  # `max_samples` is the size of the largest client.
        members[name] = Hidden(f"clients.{name}", remedy=_OWN_DATA)
    dataset = replace(clients.dataset, train=Hidden("clients.dataset.train", remedy=_OWN_DATA))
    # Built-in code, such as data augmentation, still needs the whole training set, so the copy
    # keeps the object in which nothing is hidden. That is `clients` itself, unless `clients` is
    # already a restricted copy.
    unrestricted = clients._unrestricted
    return replace(clients, **members, dataset=dataset, _original=unrestricted)
