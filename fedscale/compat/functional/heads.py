"""Functions that `fedscale.heads` used to export, for computing classifiers from client uploads.

They work on NumPy arrays with one row per client.

Each function wraps such a dict of arrays, `block`, in a stand-in for the current `Clients` object
and calls a hook of the run's classifier component, `config.head`. `learner` is the object that runs
the model.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch

from fedscale.heads.sums import Ridge
from fedscale.payload import Payload

Arrays = dict[str, np.ndarray]
GRAM = "stats.gram"
SUMS = "stats.sums"
COUNTS = "stats.counts"
_CURRENT_KEYS = {key: f"sent.{key}" for key in (GRAM, SUMS, COUNTS)}
_CURRENT_KEYS["stats.mixtures"] = "sent.mixtures"
"""Old name of an uploaded array → its current name."""


def describe_data(
    config: Any, learner: Any, block: Arrays, data: Any, num_classes: int, clients: range
) -> Arrays:
    """Return the feature sums (`stats.*`) of each client's data, such as the Gram matrix.

    Closed-form classifiers are solved from these sums.
    """
    # Only the shape of the label counts is provided, which gives the number of classes.
    cohort = _cohort(config, learner, block, labels=np.zeros((len(clients), num_classes)))

    def features(position: int) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        """Yield batches of (features, labels) for the client at `position` in `clients`."""
        rows = torch.from_numpy(data.rows[position])
        for chunk, values in learner.features(cohort.trained, data.inputs[rows], position):
            yield values, data.labels[rows][chunk].to(values.device)

    cohort.ids = clients
    cohort.features = features
    return _arrays(config.head.describe(cohort))


def deploy(config: Any, block: Arrays, clients: int) -> Arrays:
    """Solve each client's linear classifier in closed form from feature statistics.

    `block` maps names to arrays and holds the statistics, such as the Gram matrix, averaged over
    `clients` clients. Return these arrays together with the classifier weights.
    """
    cohort = _cohort(config, None, block, samples=np.ones(clients))
    return {**block, **_arrays(config.head.deploy(cohort))}


def head_error(deployed: Any, average: Any) -> float | None:
    """Return the mean relative distance of the clients' ridge classifiers from the global one.

    `deployed` holds the clients' arrays and `average` the global ones. Return None if the clients
    have no Gram matrix, that is, if they do not use ridge regression.
    """
    has_statistics = GRAM in deployed or _CURRENT_KEYS[GRAM] in deployed
    return Ridge().measure(deployed, average).get("head_error") if has_statistics else None


def learn(config: Any, learner: Any, block: Arrays, samples: Sequence[int]) -> Arrays:
    """Return the model that the server of FedPFT, DENSE or Co-Boosting trains for all clients."""
    cohort = _cohort(config, learner, block, samples=np.asarray(samples))
    # FedPFT trains it in the head's hook, and the other two in that of the aggregation rule.
    return _arrays(config.head.serve(cohort) or config.merge.serve(cohort))


def _cohort(
    config: Any, learner: Any, block: Arrays, **client_stats: np.ndarray
) -> SimpleNamespace:
    """Build a minimal stand-in for `Clients`, the argument that component methods expect.

    `block` holds the clients' parameters and state as NumPy arrays, which are converted to tensors.
    """
    device = getattr(learner, "device", "cpu")
    payload = Payload(
        {_CURRENT_KEYS.get(k, k): torch.tensor(v, device=device) for k, v in block.items()}
    )
    # "sent." marks other uploads and "kept." private state; the rest are the model's parameters.
    trained = Payload({k: v for k, v in payload.items() if not k.startswith(("sent.", "kept."))})
    return SimpleNamespace(
        run=config,
        model=learner,
        payload=payload,
        trained=trained,
        client_stats=client_stats,
        _warnings=set(),
    )


def _arrays(payload: Payload) -> Arrays:
    """Convert named tensors to NumPy arrays under their old names."""
    old_keys = {current: old for old, current in _CURRENT_KEYS.items()}
    return {old_keys.get(key, key): value.detach().cpu().numpy() for key, value in payload.items()}
