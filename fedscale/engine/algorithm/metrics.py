"""Compute the result columns of an `Algorithm`'s `metrics` hook.

The hook receives a client, its model and a loader of its evaluation samples, and returns numbers by
name. Each name becomes a column of the results with one value per client.

Often all clients have the same model and test set, and would get the same numbers. The hook is then
called only once, unless `_IdentityTrackingClient` finds that it reads something specific to its
client.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
from torch import Tensor, nn

from fedscale.algorithms.runtime.effort import Effort
from fedscale.algorithms.runtime.entries import CLIENT
from fedscale.algorithms.runtime.loader import Loader, Samples
from fedscale.algorithms.runtime.parties import Client
from fedscale.engine.algorithm.runner import AlgorithmRunner
from fedscale.engine.errors import error_context
from fedscale.local.batch_loading import load_rows
from fedscale.local.ondemand import OnDemand
from fedscale.store.checkpoints.state import Block
from fedscale.tasks.base import as_targets

_IDENTIFYING_ATTRIBUTES = frozenset({"id", "num_samples", "state"})
"""The attributes that differ between clients with the same model.

A client's own methods, such as `loader`, also read them, and are therefore noticed too.
"""


class _IdentityTrackingClient(Client):
    """A client that records whether a hook's result may depend on which client it is."""

    def __getattribute__(self, name: str) -> Any:
        if name in _IDENTIFYING_ATTRIBUTES:
            # `_call_hook` looks for this entry. A `Client` refuses ordinary attribute assignment.
            vars(self)["_was_identity_read"] = True
        return super().__getattribute__(name)


@dataclass(frozen=True)
class AlgorithmMetrics:
    """Calls `metrics` for the clients of one evaluation.

    Attributes:
        runner: holds the algorithm's hooks and the models on this worker.
        round: the round after which the evaluation takes place.
        read: returns the arrays that are stored for a client ID, by name.
        samples_of: returns the inputs and targets on which a client is evaluated, or None if it has
            none. Inputs that do not fit in memory are an `OnDemand` object, which loads batches.
        batch_size: the number of samples per forward pass.
    """

    runner: AlgorithmRunner
    round: int
    read: Callable[[int], Block]
    samples_of: Callable[[int], tuple[Tensor | OnDemand, Tensor] | None]
    batch_size: int

    def columns(
        self,
        ids: np.ndarray,
        model_of: Callable[[int], nn.Module],
        effort: Effort,
        is_shared: bool = False,
    ) -> dict[str, np.ndarray]:
        """Return the columns of clients `ids`, with NaN for those without samples to evaluate.

        Args:
            ids: the IDs of the clients.
            model_of: returns the model of the client at a given position in `ids`.
            effort: receives the counts of any training that the hook does.
            is_shared: whether all clients have the same model and the same samples.
        """
        columns: dict[str, np.ndarray] = {}
        for place, client_id in enumerate(ids.tolist()):
            samples = self.samples_of(client_id)
            if samples is None:
                continue
            # `error_context` adds the round and the client to the message of any error.
            with error_context(f"round {self.round}, evaluation", [client_id]):
                metrics, depends_on_client = self._call_hook(
                    client_id, model_of(place), samples, effort
                )
            # If the first call did not depend on its client, all other calls would repeat it.
            if is_shared and place == 0 and not depends_on_client:
                return {name: np.full(len(ids), value, float) for name, value in metrics.items()}
            for name, value in metrics.items():
                column = columns.setdefault(name, np.full(len(ids), np.nan))
                column[place] = value
        return columns

    def _call_hook(
        self,
        client_id: int,
        model: nn.Module,
        samples: tuple[Tensor | OnDemand, Tensor],
        effort: Effort,
    ) -> tuple[dict[str, float], bool]:
        """Return a client's metrics, and whether the hook read any `_IDENTIFYING_ATTRIBUTES`."""
        runner = self.runner
        models = runner.models
        stored = self.read(client_id)
        inputs, targets = samples

        def load(rows: np.ndarray) -> tuple[Any, Tensor]:
            """Return the samples `rows` as a batch on the device, preprocessed for the model."""
            x = load_rows(inputs, rows)
            y = load_rows(targets, rows)
            return models.factory.inputs(x), as_targets(y.to(models.device))

        client = _IdentityTrackingClient(
            runner.environment,
            runner.evaluation_step(self.round),  # gives `client.round` its value
            id=client_id,
            hook="metrics",
            state=stored[CLIENT],  # This entry is the serialized `client.state`.
            weights=partial(models.state_dict, stored),  # called if the hook reads `client.model`
        )
        loader = Loader(Samples(len(targets), load), self.batch_size, rng=None)  # no shuffling
        # `hooks.call` seeds the global random generators by the client ID that it is given. Every
        # client passes the same ID, so that equal models get equal results even from a random hook.
        seed_id = 0
        metrics = runner.hooks.call("metrics", client, seed_id, model.eval(), loader)
        effort.add(client._activity.effort)

        # Passing the values through `client.log` validates their names and shapes.
        for name, value in metrics.items():
            try:
                client.log(name, value)
            except (TypeError, ValueError) as error:
                raise runner.hooks.error("metrics", str(error)) from None
        logged = client._activity.logged()  # the mean of the logged values, by name, as floats
        depends_on_client = "_was_identity_read" in vars(client)
        return logged, depends_on_client
