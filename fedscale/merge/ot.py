"""OT merge: a neighbourhood's prompts become n representatives (D-FROST, eq. 6–9)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Any, ClassVar, Literal

import numpy as np
from pydantic import Field

from fedscale import seeds
from fedscale.lazy import no_grad, torch
from fedscale.merge.base import Merge, needs_prompts
from fedscale.merge.transport import OTMerge, ot_merge
from fedscale.part import Near, NotNegative, Positive, RunSettings
from fedscale.payload import Payload

__all__ = ["OT", "OTMerge", "merge_neighbourhoods", "ot_merge", "sample_starts", "theorem_1"]

CHUNK_ELEMENTS = 2**23
"""Padded prompts × width that one batched call may hold; 64 MiB in float64."""


class OT(Merge):
    """Merge prompts by entropic optimal transport; the mean merges the heads.

    C_ai = ‖z_a − φ_i‖² / (2σ²) (6), P_ai = softmax_i(−C_ai/ε)/N (8),
    φ_i = Σ_a P_ai z_a / (Σ_a P_ai + λ) (9), in turns; z are all prompts of the neighbourhood.
    """

    key: ClassVar[str] = "ot"
    has_diagnostics: ClassVar[bool] = True
    columns: ClassVar[tuple[str, ...]] = ("merge_objective", "merge_delta", "merge_bound")

    epsilon: Positive = 0.01
    """ε, the weight of the entropy."""
    lam: NotNegative = 1e-3
    """λ, which draws representatives to 0."""
    sigma2: Positive = 1.0
    """σ²."""
    steps: Annotated[int, Field(ge=1, le=100_000)] = 50
    """S, alternations of (8) and (9)."""
    start: Literal["previous", "updated", "sample"] = "previous"
    """Φ(0): the own prompts before or after training, or n of the neighbourhood's. A server takes
    those of the first client that sends."""
    schedule: Literal["fixed", "anneal"] = "fixed"
    """anneal: ε falls from `epsilon_init` to `epsilon` over the steps of each merge."""
    epsilon_init: Positive = 1.0
    """First ε of `schedule=anneal`."""
    tolerance: NotNegative = 0.0
    """Stop a client's merge when its step change Δ falls below; 0 = always `steps`."""

    def check(self, run: RunSettings) -> None:
        """Refuse runs without prompts, and schedules that cannot end."""
        needs_prompts(self, run, server=True)
        assert run.prompts is not None
        if run.regime.server and self.start == "previous" and run.prompts.init == "per_client":
            raise ValueError(
                "merge.start=previous: clients with prompts.init=per_client have no common ones "
                "before round 1; allowed in server: updated, sample"
            )
        if self.schedule == "anneal" and self.epsilon_init < self.epsilon:
            raise ValueError(
                f"merge.epsilon_init={self.epsilon_init:g}: must be at least "
                f"merge.epsilon={self.epsilon:g} when merge.schedule=anneal"
            )
        if self.schedule == "anneal" and self.tolerance:
            raise ValueError(
                f"merge.tolerance={self.tolerance:g}: must be 0 when merge.schedule=anneal "
                "(an early stop would end the schedule before its last ε)"
            )

    def merge(self, near: Near) -> Payload:
        """Merge the prompts; `diagnostics` records Theorem 1 beside what it bounds."""
        server = near.run.regime.server
        if server and not near.step.train:
            return Payload(prompts=near.before["prompts"])  # all hold the merged ones already
        support, updated = near.weights != 0, near.received["prompts"]
        senders = near.senders.numpy()
        own = np.searchsorted(senders, near.ids).clip(max=len(senders) - 1)
        # Who does not hear itself begins with the first that it hears.
        heard = support[torch.arange(len(own)), torch.as_tensor(own)].cpu().numpy()
        own = np.where(heard, own, support.int().argmax(1).cpu().numpy())
        first = np.full_like(own, int(support[0].nonzero()[0])) if server else own
        if self.start == "previous":
            start = near.before["prompts"]
        elif self.start == "updated":
            start = updated[torch.as_tensor(first)]
        else:
            seed, round = near.run.seed, near.step.round
            start = sample_starts(support, updated, first, seed=seed, round=round, senders=senders)
        bounds = torch.full((len(own), 3), torch.nan, dtype=torch.float64)

        def watch(rows: torch.Tensor, merged: OTMerge) -> None:
            bounds[rows.cpu()] = theorem_1(
                merged, self.epsilon, self.lam, self.sigma2, self.schedule, self.tolerance
            ).cpu()

        phi, _ = merge_neighbourhoods(
            support,
            updated,
            start,
            own,
            watch=watch if near.run.diagnostics else None,
            **self.model_dump(exclude={"head", "start"}),
        )
        if near.run.diagnostics:
            for column, values in zip(self.columns, bounds.T, strict=True):
                near.note(column, values)
        return Payload(prompts=phi)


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
    """Merge every client's closed neighbourhood: ragged, padded, in as few calls as fit.

    Args:
        support: (C, M) bool, whose prompts each client merges, its own included.
        updated: (M, n, d) every client's prompts after training.
        start: (C, n, d) Φ(0): the clients' previous prompts, `updated[own]` or `sample_starts`.
        own: (C,) ints, each client's own row of `updated`.
        watch: called with the rows and the result of each batched call, which then has J.
        options: of `ot_merge`.

    Returns:
        phi (C, n, d) and mass (C, n). A client with no neighbour keeps updated[own] bit for bit,
        with mass 1/n each.

    Raises:
        ValueError: prompts that are not finite (named by client), or as `ot_merge`.
    """
    support = torch.as_tensor(support, dtype=torch.bool, device=updated.device)
    own = torch.as_tensor(own, dtype=torch.long, device=updated.device)
    sizes = support.sum(1)
    merging = sizes > 1
    broken = support[merging].any(0) & ~updated.isfinite().flatten(1).all(1)
    if broken.any():
        raise ValueError(
            f"updated: the prompts of client {int(broken.nonzero()[0])} are not finite"
        )

    n = updated.shape[1]
    phi = updated[own].clone()
    mass = torch.full_like(phi[..., 0], 1 / n)
    # Neighbourhoods of like size share a call, so that little of it is padding.
    order = sizes.argsort(stable=True)[len(sizes) - int(merging.sum()) :]
    neighbours = (~support).to(torch.uint8).argsort(dim=1, stable=True)
    while len(order):
        width = int(sizes[order[-1]])
        fits = max(1, CHUNK_ELEMENTS // (width * updated[0].numel()))
        order, rows = order[:-fits], order[-fits:]
        omega = updated[neighbours[rows, :width]].flatten(1, 2)
        present = torch.arange(width, device=updated.device) < sizes[rows].unsqueeze(1)
        mask = present.repeat_interleave(n, dim=1)
        merged = ot_merge(omega, start[rows], mask=mask, objective=watch is not None, **options)
        phi[rows], mass[rows] = merged.phi, merged.mass
        if watch is not None:
            watch(rows, merged)
    return phi, mass


def theorem_1(
    merged: OTMerge,
    epsilon: float,
    lam: float,
    sigma2: float,
    schedule: str = "fixed",
    tolerance: float = 0.0,
) -> torch.Tensor:
    """Set merges made with `objective=True` beside D-FROST's Theorem 1.

    min_s Δ(s) ≤ sqrt(4 (J(0) − J*) / (μS)), μ = min(ε, λ/σ²). The last J stands for J*: the proof
    sums over the falls of J, so the sharper bound holds too.

    Returns:
        (…, 3) per merge: the last J, the least Δ, the bound (infinite for λ = 0, NaN for an
        annealed ε, under which J may rise).
    """
    assert merged.objective is not None, "asked for"
    J, delta = merged.objective, merged.delta
    mu = min(epsilon, lam / sigma2)
    fall = (J[..., 0] - J[..., -1]).clamp(min=0)
    ran, least = torch.full_like(fall, delta.shape[-1]), delta.min(dim=-1).values
    if tolerance:  # what met it has Δ = 0 in the steps that it did not run any more
        ran = (delta > 0).sum(dim=-1).clamp(min=1)
        least = torch.where(delta > 0, delta, torch.inf).min(dim=-1).values
    bound = (4 * fall / (mu * ran)).sqrt() if mu else torch.full_like(fall, torch.inf)
    if schedule != "fixed":
        bound = torch.full_like(fall, torch.nan)
    return torch.stack([J[..., -1], torch.where(least.isinf(), 0.0, least), bound], -1)


def sample_starts(
    support: torch.Tensor | np.ndarray,
    updated: torch.Tensor,
    own: torch.Tensor | np.ndarray,
    *,
    seed: int,
    round: int,
    senders: np.ndarray | None = None,
) -> torch.Tensor:
    """Draw each client's Φ(0) from its neighbourhood, n prompts without replacement.

    Args:
        support, updated, own: as `merge_neighbourhoods`; `own` holds the global client numbers
            and so keys the draws, which do not depend on who else is in the call.
        senders: the client ID of each row of `updated`, if the rows are not all M clients.

    Returns:
        (C, n, d).
    """
    reach = torch.as_tensor(support, dtype=torch.bool).cpu().numpy()
    n = updated.shape[1]
    starts = []
    for row, client in zip(reach, torch.as_tensor(own).tolist(), strict=True):
        pool = np.flatnonzero(row)
        client = client if senders is None else int(senders[client])
        rng = seeds.stream(seed, "merge_start", round, client)
        pick = rng.choice(len(pool) * n, n, replace=False)
        starts.append(updated[torch.from_numpy(pool[pick // n]), torch.from_numpy(pick % n)])
    return torch.stack(starts)
