"""FedDyn: federated learning with dynamic regularization (Acar et al. 2021, arXiv:2111.04263)."""

from __future__ import annotations

from collections.abc import Set
from typing import ClassVar

from fedscale.core.part import Clients, Near, Positive, RunSettings
from fedscale.core.payload import Payload
from fedscale.local.base import Local


class FedDyn(Local):
    """Dynamic regularization: each client adds −⟨g_u, θ⟩ + α/2 ‖θ − w‖² to its loss.

    θ is the model being trained, θ_u its final value on client u, w the global model, g_u the
    client's gradient estimate, h the server's correction, and M the number of clients.

    This aligns the local optima with the global one. The updates are g_u ← g_u − α (θ_u − w) on the
    clients, and h ← h − α (1/M) Σ (θ_u − w) and w ← mean θ_u − h/α on the server.

    Deviations: the authors' code divides α by a client's size relative to the mean size. Instead of
    w, it evaluates the mean of the sampled clients' models and that of all clients' latest models.
    """

    key: ClassVar[str] = "feddyn"
    needs: ClassVar[Set[str]] = {"server", "equal weights"}
    _supports_gpu: ClassVar[bool] = True
    _only_corrects_gradients: ClassVar[bool] = True

    alpha: Positive = 0.1
    """Strength α of the dynamic regularizer."""

    def initial(self, clients: Clients) -> Payload:
        """Initialize FedDyn's per-client gradient estimates and server correction to zero."""
        # A `Payload` is a dict of tensors with one row per client, and its arithmetic applies to
        # each tensor. `clients.trained` is the payload of the trainable parameters.
        zero = 0 * clients.trained
        # `under` adds a prefix to every name. Tensors whose names start with "kept." are stored
        # between rounds but never sent. Here, "kept.slope" holds g_u and "kept.h" holds h.
        return zero.under("kept.slope") | zero.under("kept.h")

    def search_space(self, run: RunSettings) -> dict[str, object]:
        """Return search ranges for the regularization strength `alpha` and the learning rates."""
        return {**super().search_space(run), "alpha": "0.001..1:log"}

    def train(self, clients: Clients) -> Payload:
        """Train on FedDyn's regularized loss, then update each client's gradient estimate."""

        def regularize(grads: Payload, params: Payload, w: Payload, g_u: Payload) -> Payload:
            return grads - g_u + self.alpha * (params - w)

        w = clients.trained
        g_u = clients.payload.inside("kept.slope")  # `inside` selects by a prefix and removes it.
        # `fit` trains from w. At every step, it replaces the gradients by the result of `correct`,
        # to which it passes the further keyword arguments `w` and `g_u`.
        theta_u = clients.fit(w, correct=regularize, w=w, g_u=g_u).params
        g_u = g_u - self.alpha * (theta_u - w)
        return theta_u | g_u.under("kept.slope")

    def receive(self, neighbourhood: Near, merged: Payload) -> Payload:
        """Apply FedDyn's server step to the averaged model `merged`.

        The server accumulates the clients' drift in a correction h and subtracts h / `alpha` from
        the average. Return the new global model and the new h.
        """
        # `neighbourhood` describes the aggregation, and its `step` is the plan of this round.
        if not neighbourhood.step.train:
            return Payload()  # Without training, there is no correction to apply.
        mean = merged.trained
        # Personalized heads are not aggregated, so `mean` may lack some parameters. `only` selects
        # the same names from the global model before this round and from h.
        names = list(mean)
        mean_update = mean - neighbourhood.before.only(*names)
        h = neighbourhood.payload.inside("kept.h").only(*names)
        # The sum in h's update runs over the S sampled clients, which the step calls its cohort.
        # Therefore, (1/M) Σ (θ_u − w) = (S/M) (mean θ_u − w).
        sampled_fraction = len(neighbourhood.step.cohort.ids) / neighbourhood.run.data.clients
        h = h - self.alpha * sampled_fraction * mean_update
        w = mean - h * (1 / self.alpha)
        return w | h.under("kept.h")
