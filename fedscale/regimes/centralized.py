"""The non-federated baseline: one model trained on the pooled data of all clients.

It is expressed as a communication protocol, so that it shares the training loop of federated runs.
A `Step` plans one round, and `SparseVector(size, ids, values)` holds one value per client, which is
0 except at `ids`.
"""

from __future__ import annotations

from collections.abc import Iterator, Set
from typing import Any, ClassVar

import numpy as np

from fedscale.core.part import RunSettings, Step, overrides_hook
from fedscale.core.payload import ClientStats
from fedscale.core.steps.mixing import Mixing, SparseVector
from fedscale.regimes.base import Regime


class Centralized(Regime):
    """Train one model on the pooled data of all clients, for `local.epochs` epochs per round.

    Nothing is communicated. The partition still defines each client's local test score.
    """

    key: ClassVar[str] = "centralized"
    server: ClassVar[bool] = True
    # Of the components that act on updates, only `transform` is allowed.
    _supports: ClassVar[Set[str]] = {"transform"}

    @property
    def offers(self) -> Set[str]:
        """Return the properties of this protocol that other components may require.

        They include "pooled data", which makes a single client train on the samples of all clients.
        """
        return {"pooled data", "training in every round"}

    def unused_slots(self, run: dict[str, Any]) -> tuple[str, ...]:
        """Return the names of the components that are unused because nothing is communicated."""
        return ("graph", "server", "privacy", "attack", "compression", "devices")

    def check(self, run: RunSettings) -> None:
        """Reject components that need the models or statistics of separate clients."""
        # Setting → (whether it conflicts, the setting to use instead). A closed-form head is
        # computed `from_statistics` of the clients, and only a custom rule has an `origin`.
        conflicts = {
            run.head.as_setting: (run.head.from_statistics, "head.name=trained"),
            run.merge.as_setting: (run.merge.key != "mean" or run.merge.origin, "merge.name=mean"),
            "merge.head=local": (run.merge.head == "local", "merge.head=mixed"),
        }
        if run.local is not None:
            # `initial` creates per-client state, such as SCAFFOLD's control variates.
            stateful = overrides_hook(run.local, "initial")
            conflicts[run.local.as_setting] = stateful, "local.name=train"
        if run.prompts is not None:
            # "aligned" is FedOTP, which has personalized prompts.
            conflicts[run.prompts.as_setting] = run.prompts.key == "aligned", "prompts.name=text"
        for setting, (applies, supported_setting) in conflicts.items():
            if applies:
                raise ValueError(
                    f"{setting}: this setting needs separate clients, but {self.as_setting} trains "
                    f"a single model on the pooled data; use {supported_setting}"
                )

    def steps(self, run: RunSettings, client_stats: ClientStats, start: int) -> Iterator[Step]:
        """Yield each round's plan, in which one client trains on the pooled data of all clients.

        The other clients receive a copy of its model for evaluation.
        """
        clients = run.data.clients
        # An array with the ID of the first client that has data.
        trainer = np.flatnonzero(client_stats["samples"])[:1]
        for round in range(start, run.rounds + 1):
            yield Step(
                round=round,
                phase="server",
                active=SparseVector(clients, trainer, np.ones(1, bool)),
                # Every client gives the trainer's model the weight 1, and no message is counted.
                weights=Mixing(row=SparseVector(clients, trainer, np.ones(1))),
                messages=SparseVector(clients, trainer[:0], np.ones(0, np.int64)),
            )
