"""NTK-DFL (Thompson et al. 2025, arXiv:2410.01922): training with the neural tangent kernel.

In every round a client averages weights with its neighbours, w̄ = Σ_v W_uv w_v, and sends w̄ back.
Each neighbour evaluates at w̄ its N_v samples: outputs f (N_v, K) and their Jacobian (N_v, K, P).
The client then solves the gradient flow of the model, linearized at w̄, on all N samples of its
neighbourhood, including its own:

    H_nm = (1/K) ⟨J_n, J_m⟩ / N                   the tangent kernel, (N, N)
    f'   = −H r(f)                                r(f) = softmax(f) − Y, labels Y one-hot
    w(t) = w̄ − (1/N) Jᵀ ∫₀ᵗ r(f(s)) ds

It keeps the w(t) that has the lowest loss on these samples, over several t. There are no
local steps.

- With `merge.loss=squared`, r = f − Y, and f(t) has the paper's closed form. The default is the
  cross-entropy, as in the authors' code; its equation is integrated numerically.
- The paper sums r over steps of a learning rate η; its t steps are a time of η t.
- The simulation never sends or stores a Jacobian. The client evaluates its neighbours' samples by
  itself, which gives the same numbers. `bytes_sent` counts what the protocol would send.
- The paper evaluates the mean of all clients' models, which is `accuracy_averaged`. Its optional
  selection of clients on a shared validation set is not implemented.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence, Set
from itertools import islice
from typing import Annotated, Any, ClassVar, Literal

import numpy as np
from pydantic import Field

from fedscale.core.keys import TRAINING_SLOTS
from fedscale.core.lazy import F, no_grad, torch
from fedscale.core.part import Clients, Near, Positive, RunSettings
from fedscale.core.payload import Payload
from fedscale.merge.base import Merge
from fedscale.tasks.classification import CLASSES

SENT = "sent.jacobian"
"""Name of the tensor with the bytes that each client sends to a neighbour besides its weights.

The engine counts the traffic of every tensor whose name starts with "sent.". This tensor is a
placeholder for the Jacobian, which is never built: `initial` stores one size per client in it, and
`message_bytes` tells the engine to count those sizes.
"""
LAYERS = ("body.1.weight", "body.1.bias", "head.weight", "head.bias")
"""The parameters of the two-layer MLP with d inputs, h hidden units and K classes.

For one client, their shapes are (h, d), (h,), (K, h) and (K,).
"""

DOUBLINGS = 12
"""The number of intervals, of growing length, over which the gradient flow is integrated."""
STEPS = 8
"""The number of integration steps per interval."""


class NTK(Merge):
    """Average the neighbours' models, then fit their samples with the neural tangent kernel.

    Deviations: the authors' configuration has the single time 1, as `merge.time=1 merge.times=1`
    does, but shrinks it by a factor of exp(−0.07) in every round. They average with equal weights,
    which the Metropolis weights are only on a regular graph.

    Both programs approximate the same gradient flow, and agree in the limit of small steps. The
    authors sum the residuals at intervals of their learning rate 0.01, whereas this one takes eight
    steps whenever the time doubles. For MLPs on 40 to 60 samples, the updates differed by 1 to 6 %
    at the time 1, and by 2 to 16 % at the time 10, mostly because of these eight steps.
    """

    key: ClassVar[str] = "ntk"
    # Updates with Jacobians cannot be compressed or otherwise transformed.
    _sends_jacobians: ClassVar[bool] = True
    # The capabilities that the other components must offer; "perceptron" is the two-layer MLP.
    needs: ClassVar[Set[str]] = {"perceptron", "gossip", "training in every round", "classes"}

    loss: Literal["cross_entropy", "squared"] = "cross_entropy"
    """Loss function of the gradient flow."""
    time: Positive = 10.0
    """Longest integration time t of the gradient flow."""
    times: Annotated[int, Field(ge=1, le=DOUBLINGS)] = 6
    """Number of candidate integration times: `time`, `time`/2, `time`/4 and so on."""

    def unused_slots(self, run: dict[str, Any]) -> tuple[str, ...]:
        """Return the components that NTK-DFL does not use, which are those of local training."""
        return TRAINING_SLOTS

    def check(self, run: RunSettings) -> None:
        """Reject personalized classifier heads, because NTK-DFL averages whole models."""
        if self.head == "local":  # `head` is a setting of the base class `Merge`.
            raise ValueError(
                "merge.head=local: NTK-DFL (merge.name=ntk) averages whole models, so clients "
                "cannot keep personal classifier heads; set merge.head=mixed"
            )

    def search_space(self, run: RunSettings) -> dict[str, object]:
        """Return the tuning range of the gradient flow's duration, NTK-DFL's learning rate."""
        return {"time": "0.3..300:log"}

    def initial(self, clients: Clients) -> Payload:
        """Return client state that holds the size in bytes of each client's NTK-DFL message.

        A message contains the averaged weights and the Jacobian, outputs and labels of the client's
        samples.
        """
        # `client_stats` describes all clients of the run: their sample counts (clients,) and their
        # label counts (clients, K). This call concerns only the clients `clients.ids`.
        all_sample_counts = clients.client_stats["samples"]
        (_, classes) = clients.client_stats["labels"].shape
        # Each trainable tensor has one row per client, so `value[0]` belongs to a single model.
        parameter_count = sum(value[0].numel() for value in clients.trained.values())
        sample_counts = torch.as_tensor(all_sample_counts[list(clients.ids)], dtype=torch.int64)
        values_per_sample = classes * parameter_count + classes + 1  # Jacobian, outputs and label
        message_values = parameter_count + sample_counts * values_per_sample
        return Payload({SENT: 4 * message_values})  # A float32 value takes 4 bytes.

    def message_bytes(self, name: str, values: torch.Tensor) -> np.ndarray | None:
        """Return the bytes that each client would send for its Jacobian in NTK-DFL.

        The simulation never builds the Jacobians; the tensor named "sent.jacobian" holds their
        sizes instead. For any other `name`, return None so that the tensor's real size is counted.
        """
        return values.numpy().astype(np.float64) if name == SENT else None

    def merge(self, neighbourhood: Near) -> Payload:
        """Average neighbouring models, then train each active client's average by NTK-DFL.

        Training follows the gradient flow of the linearized model on the samples of the client and
        its neighbours.
        """
        from fedscale.local.ondemand import preprocess_rows

        learner: Any = neighbourhood.model  # the object that runs the MLP
        device = learner.device
        # `models` starts as w̄, with one row per receiving client. The loop overwrites the rows of
        # the clients that train in this round.
        models = neighbourhood.mean()
        train_set = neighbourhood.dataset.train
        for receiver_row in np.flatnonzero(neighbourhood.active).tolist():
            sender_rows = neighbourhood.sender_indices(receiver_row)
            sender_ids = neighbourhood.senders[sender_rows].tolist()
            # `partition` has the indices of each client's training samples.
            sample_indices = np.concatenate(
                [neighbourhood.partition[sender] for sender in sender_ids]
            )
            if not len(sample_indices):
                continue
            # `ready` resizes and normalizes the images, and `x` is (N, d).
            x = learner._input_transform.ready(
                preprocess_rows(train_set, sample_indices, learner.inputs)
            ).flatten(1)
            y = torch.as_tensor(train_set.labels[sample_indices], device=device)
            averaged = [models[name][receiver_row].to(device) for name in LAYERS]
            evolved = evolve(averaged, x, y, time=self.time, tried=self.times, loss=self.loss)
            for name, layer in zip(LAYERS, evolved, strict=True):
                models[name][receiver_row] = layer.to(models[name])
        # The message sizes that `initial` has computed are passed on unchanged.
        return models | neighbourhood.payload.only(SENT)


@no_grad
def evolve(
    start: Sequence[torch.Tensor],
    x: torch.Tensor,
    y: torch.Tensor,
    time: float,
    tried: int,
    loss: str,
) -> list[torch.Tensor]:
    """Train a linearized model by gradient flow, and return the weights with the lowest loss.

    The weights w(t) are compared at several training times t.

    The kernel is built from inner products of inputs, activations and their derivatives, and Jᵀ is
    applied by backpropagation, so the Jacobian is never materialized.

    Args:
        start: the averaged model weights at which to linearize, in the order of `LAYERS`.
        x: (N, d) samples.
        y: (N,) labels.
        time: the longest t.
        tried: the number of candidate times, each half of the previous one.
        loss: "cross_entropy" or "squared".
    """
    weight, bias, head, head_bias = start
    preactivations = F.linear(x, weight, bias)
    hidden = preactivations.relu()
    relu_slopes = (preactivations > 0).to(x)
    outputs = F.linear(hidden, head, head_bias)
    targets = F.one_hot(y, len(head_bias)).to(x)
    # Let h be a sample's `hidden`, s its `relu_slopes` and V the `head`. Output k has the gradients
    #     h for row k of V,                 1 for its bias,
    #     V_kj s_j x for row j of `weight`, V_kj s_j for its bias.
    # The inner product of the gradients of two samples n and m, averaged over k, is therefore
    #     h_n·h_m + 1 + (Σ_j mean_k(V_kj²) s_nj s_mj) (x_n·x_m + 1),
    # where the sum over j is `hidden_grad_products`.
    hidden_grad_products = (relu_slopes * head.square().mean(0)) @ relu_slopes.T
    kernel = (hidden @ hidden.T + 1 + hidden_grad_products * (x @ x.T + 1)) / len(x)

    # The intervals of the integration end at time/2048, …, time/4, time/2 and time. Only the last
    # `tried` of these are candidate times; the earlier ones merely subdivide the integration.
    interval_ends = [time / 2**n for n in reversed(range(DOUBLINGS))]
    integrals = _integrate_residuals(kernel, outputs, targets, interval_ends, loss)
    candidate_integrals = islice(integrals, DOUBLINGS - tried, None)
    best_weights = list(start)
    lowest_loss = math.inf
    for integral in candidate_integrals:
        scaled_integral = integral / len(x)  # (1/N) ∫ r ds, with shape (N, K)
        # Backpropagating `scaled_integral` through the MLP multiplies it by Jᵀ. The result,
        # `change`, has one tensor for each of `LAYERS`.
        hidden_grad = (scaled_integral @ head) * relu_slopes
        change = (
            hidden_grad.T @ x,
            hidden_grad.sum(0),
            scaled_integral.T @ hidden,
            scaled_integral.sum(0),
        )
        candidate = [value - step for value, step in zip(start, change, strict=True)]
        # Candidates are compared by the loss of the real model, not the linearized one.
        logits = F.linear(F.linear(x, *candidate[:2]).relu(), *candidate[2:])
        # `CLASSES` is the classification task, whose `total` sums the cross-entropy over samples.
        cross_entropy = CLASSES.total(logits, y) / len(y)
        candidate_loss = cross_entropy if loss == "cross_entropy" else F.mse_loss(logits, targets)
        if float(candidate_loss) < lowest_loss:
            best_weights = candidate
            lowest_loss = float(candidate_loss)
    return best_weights


def _integrate_residuals(
    kernel: torch.Tensor,
    outputs: torch.Tensor,
    targets: torch.Tensor,
    interval_ends: Sequence[float],
    loss: str,
) -> Iterator[torch.Tensor]:
    """Yield ∫ r ds from 0 to each of the `interval_ends`, as a tensor of shape (N, K).

    The residual r is the prediction minus the target. The logits f start at `outputs`, and follow
    the gradient flow f' = −H r, where H is the `kernel`.
    """
    # Within one step, r is treated as a linear function of f with the given slope. For the squared
    # loss, r = f − Y has the slope 1, so a single step per interval is exact. For cross-entropy,
    # the largest slope of the softmax is used, so that no step overshoots.
    if loss == "cross_entropy":
        slope, steps = 0.5, STEPS
    else:
        slope, steps = 1.0, 1

    # With H = U Λ Uᵀ, the flow separates into one scalar equation for each eigenvector in U.
    eigenvalues, eigenvectors = torch.linalg.eigh(kernel)
    eigenvalues = eigenvalues.clamp(min=1e-12)[:, None]  # (N, 1), to broadcast over the classes
    projected_integral = torch.zeros_like(outputs)  # Uᵀ ∫ r ds, up to the current time
    start = 0.0
    for end in interval_ends:
        # Along an eigenvector with the eigenvalue λ, r' = slope · f' = −slope · λ r. The residual
        # therefore decays as r(s) = r(0) exp(−slope λ s). Its integral over a step of length Δ is
        #     r(0) · (1 − exp(−slope λ Δ)) / (slope λ).
        # `step_factors` has the second factor for each λ, with Δ = (end − start) / steps.
        exponents = -slope * eigenvalues * (end - start) / steps
        step_factors = -torch.expm1(exponents) / (slope * eigenvalues)
        for _ in range(steps):
            # Integrating f' = −H r gives the current logits, f = f(0) − U Λ Uᵀ ∫ r ds.
            logits = outputs - eigenvectors @ (eigenvalues * projected_integral)
            residual = (logits.softmax(1) if loss == "cross_entropy" else logits) - targets
            projected_integral = projected_integral + step_factors * (eigenvectors.T @ residual)
        yield eigenvectors @ projected_integral
        start = end
