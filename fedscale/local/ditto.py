"""Ditto (Li et al. 2021, arXiv:2012.04221): each client also trains a personal model.

`clients.trained` has each client's copy of the global model. The personal model is stored under the
name prefix `kept.own`, which stays on the client: `under` adds the prefix, and `inside` selects by
it. `clients.fit` trains a model, and calls `correct` on the gradients at every step.
"""

from __future__ import annotations

from typing import ClassVar

from fedscale.core.part import Clients, NotNegative, RunSettings
from fedscale.core.payload import Payload
from fedscale.local.base import Local


class Ditto(Local):
    """Ditto: train and evaluate a personal model per client, pulled towards the global model."""

    key: ClassVar[str] = "ditto"
    personalized: ClassVar[bool] = True

    lam: NotNegative = 0.1
    """Strength λ of the pull towards the global model; 0 gives purely local training."""

    def initial(self, clients: Clients) -> Payload:
        """Initialize the personal model with the global one."""
        return clients.trained.under("kept.own")

    def search_space(self, run: RunSettings) -> dict[str, object]:
        """Return search ranges for the regularization strength `lam` and the learning rates."""
        return {**super().search_space(run), "lam": "0.01..2:log"}

    def train(self, clients: Clients) -> Payload:
        """Train each client's personal model, and then its copy of the global model.

        A proximal term pulls the personal model towards the global model that the client received.
        """

        def pull(grads: Payload, params: Payload, anchor: Payload) -> Payload:
            return grads + self.lam * (params - anchor)

        shared = clients.trained
        personal = clients.payload.inside("kept.own")
        personal = clients.fit(personal, correct=pull, anchor=shared).params
        return clients.fit(shared).params | personal.under("kept.own")

    def eval_parameters(self, clients: Clients) -> Payload:
        """Return the personal model's parameters, evaluated instead of the global ones."""
        return clients.payload.inside("kept.own")
