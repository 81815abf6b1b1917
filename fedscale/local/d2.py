"""D² (Tang et al. 2018, arXiv:1803.07068): decentralized SGD that is robust to non-IID data."""

from __future__ import annotations

from collections.abc import Set
from typing import ClassVar

from fedscale.core.part import Clients
from fedscale.core.payload import Payload
from fedscale.local.base import Local


class D2(Local):
    """The D² update x⁺ = W (2x − x₋ − η (g − g₋)), where ₋ marks the previous round.

    Here x is the model, g its gradient, η the learning rate and W the mixing matrix.

    With the locally trained model p = x − ηg, it is computed as x⁺ = W (x + p − p₋).
    """

    key: ClassVar[str] = "d2"
    # A run is rejected unless its communication protocol and graph have these properties.
    needs: ClassVar[Set[str]] = {"gossip", "lazy mixing", "all clients", "one graph"}
    # A run with differential privacy is rejected with the message "local.name=d2 would add …".
    _privacy_conflict: ClassVar[str] = "would add each round's noise again in every later round"
    _synchronous_only: ClassVar[bool] = True

    def initial(self, clients: Clients) -> Payload:
        """Initialize D²'s record of the previous locally trained model with the initial model.

        The D² correction is then zero in round 1, which makes that round plain decentralized SGD.
        """
        # `clients.trained` holds the trainable parameters by name, with one row per client, and
        # `under` prefixes their names. Tensors whose names start with "kept." stay on the client.
        return clients.trained.under("kept.last")

    def train(self, clients: Clients) -> Payload:
        """Train locally and return the D²-corrected model x + p − p₋ for gossip averaging.

        x is the model before training, p the trained model, and p₋ the previous round's trained
        model.
        """
        # `clients.trained` is x. `fit` returns the trained parameters and leaves x unchanged.
        p = clients.fit(clients.trained).params
        # `clients.payload` holds the clients' parameters and state. `inside` selects the tensors
        # with the given prefix, and removes it from their names.
        previous_p = clients.payload.inside("kept.last")
        corrected = clients.trained + p - previous_p
        # The returned dict holds both the model to average and p, which is the next round's p₋.
        return corrected | p.under("kept.last")
