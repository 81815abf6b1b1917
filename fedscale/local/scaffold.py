"""SCAFFOLD (Karimireddy et al. 2020, arXiv:1910.06378): control variates against client drift.

Without a server, the same update rule is known as gradient tracking.

The code handles many clients at once. Their parameters, gradients and variates are each a
`Payload`: a dict of tensors with one row per client, which supports elementwise arithmetic.
"""

from __future__ import annotations

from collections.abc import Set
from typing import ClassVar

from fedscale.core.part import Clients
from fedscale.core.payload import Payload
from fedscale.local.base import Local
from fedscale.local.sgd import general_rate


class Scaffold(Local):
    """Control variates c_u correct each client's gradients: g − c_u + c.

    g is the mini-batch gradient, c_u the variate of client u (c_u⁺ after training), c the global
    variate, and M the number of clients.

    With a server, the global variate c changes by (1/M) Σ (c_u⁺ − c_u) over the sampled clients.
    In gossip, c is mixed like the model and tracks the population's mean gradient.
    """

    key: ClassVar[str] = "scaffold"
    # The optimizer must allow a round's mean gradient to be recovered from the parameter change.
    needs: ClassVar[Set[str]] = {"mean gradients"}
    # These two attributes reject runs with differential privacy, and asynchronous runs.
    _privacy_conflict: ClassVar[str] = "sends unprotected control variates"
    _synchronous_only: ClassVar[bool] = True
    _only_corrects_gradients: ClassVar[bool] = True

    def initial(self, clients: Clients) -> Payload:
        """Initialize the local and global control variates to zero."""
        zero = 0 * clients.trained  # `trained` holds the trainable parameters.
        # `under` adds a prefix to the names. The prefix "kept." keeps c_u on its client, and the
        # prefix "sent." has c sent and averaged like the model.
        return zero.under("kept.own") | zero.under("sent.all")

    def train(self, clients: Clients) -> Payload:
        """Train with SCAFFOLD's gradient correction, then update the control variates.

        The new variates are derived from the parameter change (option II in the paper).
        """

        def correct(grads: Payload, params: Payload, c_u: Payload, c: Payload) -> Payload:
            return grads - c_u + c

        # `inside` selects the tensors with a prefix, and removes the prefix from their names.
        c_u = clients.payload.inside("kept.own")
        c = clients.payload.inside("sent.all")
        # `fit` trains locally. At each step, it passes the gradients, `c_u` and `c` to `correct`.
        fit = clients.fit(clients.trained, correct=correct, c_u=c_u, c=c)

        # Option II sets c_u⁺ = c_u − c + (w_before − w_after) / (steps · lr). The last term is
        # `fit.mean_gradient`, so c_u⁺ − c_u = mean_gradient − c. Without a step, c_u is unchanged.
        # The same holds if a scheduler has set the learning rate to 0.
        has_trained = (fit.steps > 0) & (general_rate(clients.run, clients.step) > 0)
        change = (fit.mean_gradient - c) * has_trained
        c_u = c_u + change
        # If a server averages k of the M clients equally, `participation_weight` is k/M. Averaging
        # their copies of c therefore adds (1/k) Σ (k/M) change = (1/M) Σ change to c.
        c = c + change * clients.participation_weight
        return fit.params | c_u.under("kept.own") | c.under("sent.all")
