"""D-FROST's aggregation: merge neighbouring clients' prompts into one set by optimal transport.

Each client has n prompts of dimension d. In one aggregation, C clients receive prompts from M
senders, and each receiver reduces all that it has received to n prompts again.

`OT.merge` chooses the prompts from which the solver starts and logs diagnostics.
`merge_neighbourhoods` passes the receivers in batches to the solver, `transport.ot_merge`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal, cast

import numpy as np
from pydantic import Field

from fedscale.core import seeds
from fedscale.core.lazy import no_grad, torch
from fedscale.core.part import Near, NotNegative, Positive, RunSettings
from fedscale.core.payload import Payload
from fedscale.merge.base import Merge, require_prompts
from fedscale.merge.transport import OTMerge, ot_merge

if TYPE_CHECKING:
    from fedscale.local.clients import Clients

__all__ = ["OT", "OTMerge", "merge_neighbourhoods", "ot_merge", "sample_starts", "theorem_1"]

CHUNK_ELEMENTS = 2**23
"""The most prompt elements, including padding, in one batched call; 64 MiB in float64."""
_DIAGNOSTICS = ("merge_objective", "merge_delta", "merge_bound")


class OT(Merge):
    """Aggregate prompts by entropic optimal transport, and heads by the weighted mean.

    This is D-FROST's rule (equations 6–9). It alternates between softly assigning the received
    prompts to the output prompts, and moving each output prompt to the regularized mean of its
    share.
    """

    key: ClassVar[str] = "ot"
    has_diagnostics: ClassVar[bool] = True
    _supports_gpu: ClassVar[bool] = True
    columns: ClassVar[tuple[str, ...]] = ("merge_transported", *_DIAGNOSTICS)

    epsilon: Positive = 0.01
    """Entropic regularization ε."""
    lam: NotNegative = 1e-3
    """L2 regularization λ, which shrinks the aggregated prompts towards zero."""
    sigma2: Positive = 1.0
    """Variance σ² that scales the squared-distance transport cost."""
    steps: Annotated[int, Field(ge=1, le=100_000)] = 50
    """Number of iterations S, each of which updates the transport plan and the prompts."""
    start: Literal["previous", "updated", "sample"] = "previous"
    """Initial prompts Φ(0): the client's own before or after training, or a sample of its
    neighbourhood's. A server uses those of the first sender."""
    schedule: Literal["fixed", "anneal"] = "fixed"
    """With `anneal`, ε decays from `epsilon_init` to `epsilon` within each aggregation."""
    epsilon_init: Positive = 1.0
    """Initial ε of `schedule=anneal`."""
    tolerance: NotNegative = 0.0
    """Stop iterating when the change Δ falls below this value; 0 always runs all `steps`."""

    def check(self, run: RunSettings) -> None:
        """Reject runs without prompts, and inconsistent initialization or annealing settings."""
        require_prompts(self, run, server=True)
        assert run.prompts is not None
        if run.regime.server and self.start == "previous" and run.prompts.init == "per_client":
            raise ValueError(
                "merge.start=previous: the server has no previous prompts to start its first "
                "aggregation from, because prompts.init=per_client gives each client its own; use "
                "merge.start=updated or sample"
            )
        if self.schedule == "anneal" and self.epsilon_init < self.epsilon:
            raise ValueError(
                f"merge.epsilon_init={self.epsilon_init:g}: with merge.schedule=anneal, the "
                "initial regularization must be at least the final one, "
                f"merge.epsilon={self.epsilon:g}; raise merge.epsilon_init"
            )
        if self.schedule == "anneal" and self.tolerance:
            raise ValueError(
                f"merge.tolerance={self.tolerance:g}: the early-stopping tolerance must be 0 with "
                "merge.schedule=anneal, because the solver has to finish annealing; set "
                "merge.tolerance=0"
            )

    def search_space(self, run: RunSettings) -> dict[str, object]:
        """Return search ranges for the entropic (`epsilon`) and L2 (`lam`) regularization."""
        high = self.epsilon_init if self.schedule == "anneal" else 1.0
        return {"epsilon": f"{high / 1000:g}..{high}:log", "lam": "1e-5..0.1:log"}

    def merge(self, neighbourhood: Near) -> Payload:
        """Aggregate the prompts that each client or the server receives, by optimal transport.

        Log the share of the mass that changes its index. With `diagnostics=True`, also log the
        solver's convergence bound (Theorem 1 of the D-FROST paper).
        """
        # `neighbourhood.before` has the receivers' tensors from before local training, and
        # `received` has the senders' tensors. Each is a `Payload`, a dict with a row per client.
        if neighbourhood.run.regime.server and not neighbourhood.step.train:
            # No client has trained in this step, so the server's prompts are already aggregated.
            return Payload(prompts=neighbourhood.before["prompts"])
        # `weights` is the mixing matrix, so `support` (C, M) marks the senders of each receiver.
        support = neighbourhood.weights != 0
        sender_prompts = neighbourhood.received["prompts"]  # (M, n, d)
        own_rows = _own_rows(neighbourhood, support)
        initial_prompts = _initial_prompts(
            self.start, neighbourhood, support, sender_prompts, own_rows
        )

        # Receivers without neighbours are in none of the solver's batches, and keep NaN in both
        # tensors. A row of `diagnostics` has the values of the three `_DIAGNOSTICS`.
        diagnostics = torch.full((len(own_rows), 3), torch.nan, dtype=torch.float64)
        transported_shares = sender_prompts.new_full((len(own_rows),), torch.nan)

        def record_batch(receivers: torch.Tensor, merged: OTMerge) -> None:
            transported_shares[_beside(receivers, merged.plan)] = _transported_share(merged.plan)
            if neighbourhood.run.diagnostics:
                diagnostics[receivers.cpu()] = theorem_1(
                    merged, self.epsilon, self.lam, self.sigma2, self.schedule, self.tolerance
                ).cpu()

        # The solver takes the settings of `OT` itself, and not those that a subclass adds.
        merged_prompts, _ = merge_neighbourhoods(
            support,
            sender_prompts,
            initial_prompts,
            own_rows,
            watch=record_batch,
            objective=neighbourhood.run.diagnostics,
            **self.model_dump(include=OT.model_fields.keys() - {"head", "start"}),
        )
        # `neighbourhood.log` accepts only the rule's declared `columns`, so it would fail in a
        # custom rule that calls this method but declares other ones. This value is therefore
        # written directly to `notes`, the dict in which `log` stores its values.
        notes = cast("Clients", neighbourhood).notes
        notes["merge_transported"] = transported_shares.double().cpu().numpy()
        if neighbourhood.run.diagnostics:
            for column, values in zip(_DIAGNOSTICS, diagnostics.T, strict=True):
                neighbourhood.log(column, values)
        return Payload(prompts=merged_prompts)


def _beside(values: torch.Tensor, prompts: torch.Tensor) -> torch.Tensor:
    """Copy values from the host to the device of `prompts`, without waiting for a GPU."""
    return values.to(prompts.device, non_blocking=True)


def _own_rows(neighbourhood: Near, support: torch.Tensor) -> np.ndarray:
    """Return the row of each receiver's own prompts among those of the senders.

    A receiver without weight on itself, such as one that did not send, gets one of its senders'.
    """
    senders = neighbourhood.senders.numpy()  # their client IDs, in increasing order
    # `searchsorted` finds each receiver's ID among them. `clip` keeps the row in range for a
    # receiver whose ID is above those of all senders.
    rows = np.searchsorted(senders, neighbourhood.ids).clip(max=len(senders) - 1)
    has_self_weight = support[torch.arange(len(rows)), torch.as_tensor(rows)].cpu().numpy()
    first_sender_rows = support.int().argmax(1).cpu().numpy()  # the first True in each row
    return np.where(has_self_weight, rows, first_sender_rows)


def _initial_prompts(
    mode: str,
    neighbourhood: Near,
    support: torch.Tensor,
    sender_prompts: torch.Tensor,
    own_rows: np.ndarray,
) -> torch.Tensor:
    """Return each receiver's initial prompts Φ(0), (C, n, d). `mode` is `merge.start`."""
    start_rows = own_rows
    # With a server, all receivers compute the server's result, so they need the same start.
    if neighbourhood.run.regime.server:
        first_sender_row = int(support[0].nonzero()[0])
        start_rows = np.full_like(own_rows, first_sender_row)
    if mode == "previous":
        return neighbourhood.before["prompts"]
    if mode == "updated":
        return sender_prompts[_beside(torch.as_tensor(start_rows), sender_prompts)]
    return sample_starts(
        support,
        sender_prompts,
        start_rows,
        seed=neighbourhood.run.seed,
        round=neighbourhood.step.round,
        senders=neighbourhood.senders.numpy(),
    )


def _transported_share(plan: torch.Tensor) -> torch.Tensor:
    """Return the share of the mass that each receiver's plan moves to another prompt index.

    `plan` is (receivers, senders × n, n). It gives the mass that moves from each received prompt to
    each output prompt, and sums to 1 per receiver. The share is 0 if every sender's prompt i goes
    to output i, as in plain averaging, and 1 − 1/n for a uniform plan.
    """
    n = plan.shape[-1]
    # The sum over the senders leaves (receivers, n, n): the mass from index i to index j.
    between_indices = plan.unflatten(1, (-1, n)).sum(1)
    same_index = torch.eye(n, dtype=torch.bool, device=plan.device)
    return between_indices.masked_fill(same_index, 0).sum((1, 2))


@no_grad
def merge_neighbourhoods(
    support: torch.Tensor | np.ndarray,
    updated: torch.Tensor,
    start: torch.Tensor,
    own: torch.Tensor | np.ndarray,
    *,
    watch: Callable[[torch.Tensor, OTMerge], None] | None = None,
    **options: Any,
) -> tuple[torch.Tensor, torch.Tensor]:
    """Aggregate the prompts of each client and its neighbours by optimal transport.

    There are C aggregating clients and M senders, each with n prompts of dimension d.

    Args:
        support: (C, M) bool, the senders of each client, including itself.
        updated: (M, n, d) every client's prompts after training.
        start: (C, n, d) the prompts from which each client's solver starts.
        own: (C,) ints, each client's own row of `updated`.
        watch: called with each batch's client indices and solver result, for diagnostics.
        options: passed to `ot_merge`. With `watch`, `objective` defaults to True.

    Returns:
        The aggregated prompts (C, n, d) and the mass transported to each of them (C, n). A client
        without neighbours keeps its trained prompts unchanged, with mass 1/n each.

    Raises:
        ValueError: a client's prompts are not finite, or `ot_merge` rejects its input.
    """
    # The batches are planned on the host, which would otherwise wait for a GPU in each line.
    support = torch.as_tensor(support, dtype=torch.bool).cpu()
    own = torch.as_tensor(own, dtype=torch.long).cpu()
    sender_counts = support.sum(1)
    has_neighbours = sender_counts > 1
    # Only the senders that reach a client with neighbours enter the solver, and are checked.
    enters_solver = support[has_neighbours].any(0)  # (M,)
    not_finite = enters_solver & ~updated.isfinite().flatten(1).all(1).cpu()
    if not_finite.any():
        client = int(not_finite.nonzero()[0])
        raise ValueError(
            f"the prompts of client {client} are not finite; training may have diverged, so lower "
            "local.prompt_lr"
        )

    options.setdefault("objective", watch is not None)
    num_prompts = updated.shape[1]
    # These are the results for clients without neighbours. The loop overwrites the others.
    phi = updated[_beside(own, updated)]
    mass = torch.full_like(phi[..., 0], 1 / num_prompts)

    # `pending` has the clients with neighbours, by increasing neighbourhood size. Batches are taken
    # from its end, so neighbourhoods of similar size share one, which minimizes padding.
    num_isolated = len(sender_counts) - int(has_neighbours.sum())
    pending = sender_counts.argsort(stable=True)[num_isolated:]
    # Sorting moves the indices of each client's senders to the front: the support [0, 1, 0, 1]
    # gives [1, 3, 0, 2]. The indices after the senders serve as padding.
    senders_first = (~support).to(torch.uint8).argsort(dim=1, stable=True)
    while len(pending):
        max_senders = int(sender_counts[pending[-1]])
        elements_per_client = max_senders * updated[0].numel()
        batch_size = max(1, CHUNK_ELEMENTS // elements_per_client)
        batch = pending[-batch_size:]
        pending = pending[:-batch_size]

        # Ω (`omega`) has the prompts that each client receives, (batch, max_senders × n, d).
        # `mask`, (batch, max_senders × n), is False for those that are only padding.
        omega = updated[_beside(senders_first[batch, :max_senders], updated)].flatten(1, 2)
        sender_slots = torch.arange(max_senders)
        is_sender = sender_slots < sender_counts[batch].unsqueeze(1)
        mask = _beside(is_sender.repeat_interleave(num_prompts, dim=1), updated)
        index = _beside(batch, updated)
        merged = ot_merge(omega, start[index], mask=mask, **options)
        phi[index] = merged.phi
        mass[index] = merged.mass
        if watch is not None:
            watch(batch, merged)
    return phi, mass


def theorem_1(
    merged: OTMerge,
    epsilon: float,
    lam: float,
    sigma2: float,
    schedule: str = "fixed",
    tolerance: float = 0.0,
) -> torch.Tensor:
    """Compare the optimal transport solver's progress with the bound of D-FROST's Theorem 1.

    The theorem bounds the smallest change between two solver iterations by sqrt(4 · decrease of the
    objective / (μ · iterations)), where μ = min(epsilon, lam / sigma2). The observed decrease
    replaces the unknown optimal one, which gives a tighter bound that still holds. `merged` must
    come from `ot_merge(objective=True)`.

    Returns:
        The final objective, the smallest change and the bound, stacked along the last axis. The
        bound is infinite if `lam` is 0, and NaN with annealing, which may raise the objective.
    """
    assert merged.objective is not None, "call ot_merge with objective=True"
    # The last axis of both the objective J and the change Δ runs over the solver's iterations.
    J = merged.objective
    delta = merged.delta
    mu = min(epsilon, lam / sigma2)
    decrease = (J[..., 0] - J[..., -1]).clamp(min=0)
    if tolerance:  # After an early stop, the remaining steps have Δ = 0 and do not count.
        iterations = (delta > 0).sum(dim=-1).clamp(min=1)
        smallest_delta = torch.where(delta > 0, delta, torch.inf).min(dim=-1).values
    else:
        iterations = torch.full_like(decrease, delta.shape[-1])
        smallest_delta = delta.min(dim=-1).values
    # The minimum is infinite if no Δ was positive.
    smallest_delta = torch.where(smallest_delta.isinf(), 0.0, smallest_delta)

    if schedule != "fixed":
        bound = torch.full_like(decrease, torch.nan)
    elif mu:
        bound = (4 * decrease / (mu * iterations)).sqrt()
    else:
        bound = torch.full_like(decrease, torch.inf)
    return torch.stack([J[..., -1], smallest_delta, bound], -1)


def sample_starts(
    support: torch.Tensor | np.ndarray,
    updated: torch.Tensor,
    own: torch.Tensor | np.ndarray,
    *,
    seed: int,
    round: int,
    senders: np.ndarray | None = None,
) -> torch.Tensor:
    """Choose random starting prompts for each client's optimal transport aggregation.

    Each client draws n prompts of dimension d, without replacement, from those that it received.

    Args:
        support: (C, M) mask of which of the M senders each of the C clients receives from.
        updated: (M, n, d) the senders' prompts after local training.
        own: (C,) each client's row in `updated`. The draws are seeded by client ID, so
            they do not depend on the other clients in the call.
        senders: the client ID of each row of `updated`, if the rows are not all M clients.

    Returns:
        The starting prompts, (C, n, d).
    """
    is_sender = torch.as_tensor(support, dtype=torch.bool).cpu().numpy()
    n = updated.shape[1]
    starts = []
    for sender_flags, own_row in zip(is_sender, torch.as_tensor(own).tolist(), strict=True):
        sender_rows = np.flatnonzero(sender_flags)
        client = own_row if senders is None else int(senders[own_row])
        rng = seeds.stream(seed, "merge_start", round, client)
        # Draw k stands for prompt k % n of the sender `sender_rows[k // n]`.
        draws = rng.choice(len(sender_rows) * n, n, replace=False)
        positions = torch.from_numpy(sender_rows[draws // n] * n + draws % n)
        starts.append(updated.flatten(0, 1)[_beside(positions, updated)])
    return torch.stack(starts)
