"""PFPT's probabilistic merge of prompt sets, by a server or per neighbourhood (D-FROST, fig. 5).

Weng et al. 2024, "Probabilistic Federated Prompt-Tuning with Non-IID and Imbalanced Data". Every
prompt of a neighbourhood is a candidate φ_i that may explain prompts of several clients. Clients
assign their prompts w_l to candidates, one to one within a client, at the largest total of

    score[l, i] = log N(w_l; φ_i, diag s(φ_i)²) + log Bern(c_i; b(φ_i)),

with s and b the sigmoids of two small networks. c_i is the number of prompts of the same client
that its assignment so far gives to candidate i: 0 or 1, since assignments are one to one, so the
Bernoulli term is log b(φ_i) where c_i = 1 and log(1 − b(φ_i)) where c_i = 0.

Loops are those of the authors' program: in each, the clients take turns. One takes an Adam step on
its assigned scores, by which φ, s and b are trained, and is assigned anew by the scores before that
step. The first assignment, which that program draws at random, has no counts here (c = 0).
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Annotated, ClassVar

from pydantic import Field

from fedscale import seeds
from fedscale.lazy import F, torch
from fedscale.merge.base import Merge, needs_no_memory, needs_prompts
from fedscale.part import Clients, Near, RunSettings
from fedscale.payload import PROMPT_COUNTS, Payload

RATE = 1e-3
HIDDEN = 128

Layers = Sequence["torch.Tensor"]
"""Weight (128, d) and bias (128,), weight (out, 128) and bias (out,) of one network."""


class PFPT(Merge):
    """Keep the prompts that explain those of the neighbourhood, as many as that takes.

    A server's neighbourhood are the clients that send; everybody takes its result.
    """

    key: ClassVar[str] = "pfpt"

    loops: Annotated[int, Field(ge=1, le=1000)] = 50
    """Alternations of a step on the scores and an assignment, for each client."""
    limit: Annotated[int, Field(ge=1, le=100_000)] = 200
    """Prompts per client at which a run is ended."""

    @property
    def correction(self) -> str:
        """Once, all clients took their turn together, in one step of each loop."""
        return "a step for each client"

    def check(self, run: RunSettings) -> None:
        """Refuse other kinds of prompts, and a limit that is passed before the first round."""
        needs_prompts(self, run, server=True)
        if run.prompts.key != "all":
            raise ValueError(f"{run.prompts.as_setting}: must be all when merge.name=pfpt")
        needs_no_memory(self, run)
        if self.limit < run.prompts.count:
            raise ValueError(
                f"merge.limit={self.limit}: must be at least prompts.count={run.prompts.count}"
            )

    def initial(self, me: Clients) -> Payload:
        """Say how many prompts each client holds."""
        return Payload({PROMPT_COUNTS: torch.full((len(me.ids),), me.run.prompts.count)})

    def merge(self, near: Near) -> Payload:
        """Merge the prompts."""
        server, support = near.run.regime.server, near.weights != 0
        clients = torch.searchsorted(near.senders, torch.tensor(near.ids)).tolist()
        if server and not near.step.train:  # all hold the merged ones already
            return Payload({name: near.before[name] for name in ("prompts", PROMPT_COUNTS)})
        once = server and bool((support == support[0]).all())
        if once:
            support, clients = support[:1], support[0].nonzero()[0].tolist()
        prompts, counts = merge_neighbourhoods(
            support,
            near.received["prompts"],
            near.received[PROMPT_COUNTS],
            loops=self.loops,
            limit=self.limit,
            seed=near.run.seed,
            round=near.step.round,
            clients=clients,
            senders=near.senders.tolist(),
        )
        found = Payload({"prompts": prompts, PROMPT_COUNTS: counts})
        return found.at([0] * len(near.ids)) if once else found


class TooManyPrompts(ValueError):
    """A client has more prompts than `merge.limit`; one line names round, client and count."""


def merge_neighbourhoods(
    support: torch.Tensor,
    prompts: torch.Tensor,
    counts: torch.Tensor,
    *,
    loops: int,
    limit: int,
    seed: int,
    round: int,
    clients: Sequence[int],
    senders: Sequence[int] | None = None,
) -> tuple[torch.Tensor, torch.Tensor]:
    """Merge every client's closed neighbourhood; no result depends on who shares the call.

    Args:
        support: (C, M) bool, whose prompts each client merges, its own included.
        prompts: (M, n_max, d) every client's prompts; what lies behind a client's count is
            ignored, as are clients that no row names.
        counts: (M,) ints, the prompts that each client holds, 1 … n_max.
        loops: alternations of Adam step and assignment, for each client; 0 = the first assignment.
        limit: the largest number of prompts that a client may hold after the merge.
        seed: the run's seed, at least 0.
        round: communication round, at least 0.
        clients: each receiver's own row of `prompts`.
        senders: the client ID of each row of `prompts`, if the rows are not all M clients.

    Returns:
        Prompts (C, n', d) in the dtype and on the device of `prompts`, padded with zeros to n' =
        the largest count of the result, and counts (C,) int64. Survivors keep the order of their
        candidates: by client, then by place. A client without neighbours keeps its prompts bit
        for bit.

    Raises:
        TooManyPrompts: a client holds more than `limit`.
        ValueError: shapes that do not fit, a count out of range, a client outside its own
            support, or neighbours' prompts that are not finite (named by client) or too large.
    """
    _check(support, prompts, counts, clients, loops, limit)
    sizes = counts.tolist()
    found = []
    ids = senders or range(len(prompts))
    for row, position in zip(support.cpu(), clients, strict=True):
        client = ids[position]
        members = row.nonzero()[:, 0].tolist()
        if len(members) == 1:
            merged = prompts[position, : sizes[position]]
        else:
            sets = {ids[v]: prompts[v, : sizes[v]] for v in members}
            _check_finite(sets, round)
            merged = merge([*sets.values()], loops=loops, seed=seed, round=round, client=client)
        if len(merged) > limit:
            raise TooManyPrompts(
                f"merge.limit={limit}: client {client} has {len(merged)} prompts after the "
                f"merge of round {round}; allowed are {limit} at most"
            )
        found.append(merged)
    result = torch.tensor([len(part) for part in found], dtype=torch.int64, device=prompts.device)
    longest = max((len(part) for part in found), default=0)
    padded = prompts.new_zeros(len(found), longest, prompts.shape[2])
    for into, part in zip(padded, found, strict=True):
        into[: len(part)] = part
    return padded, result


def merge(
    sets: Sequence[torch.Tensor], *, loops: int, seed: int, round: int, client: int
) -> torch.Tensor:
    """Return the candidates to which any prompt is assigned, moved by Adam steps.

    Computed in float64 on the CPU: Adam would turn float32's rounding of a gradient near 0 into a
    whole step.

    Args:
        sets: one (n_v, d) per client of the neighbourhood, finite, n_v at least 1.
        loops, seed, round: as `merge_neighbourhoods`.
        client: the client that merges; with seed and round the key of the initial networks.

    Returns:
        (n', d) with max n_v ≤ n' ≤ Σ n_v, in the dtype and on the device of `sets`.

    Raises:
        ValueError: prompts so large that scores overflow.
    """
    parts = [part.detach().cpu().double() for part in sets]
    candidates = torch.cat(parts).requires_grad_()
    scale, use = initial_networks(candidates.shape[1], seed=seed, round=round, client=client)
    rule = torch.optim.Adam([candidates, *scale, *use], lr=RATE)
    try:
        with torch.no_grad():
            columns = [assign(scores(part, candidates, None, scale, use)) for part in parts]
        for _ in range(loops):
            for place, part in enumerate(parts):
                rule.zero_grad()
                with torch.enable_grad():
                    fit = scores(part, candidates, columns[place], scale, use)
                    (-fit.gather(1, columns[place][:, None]).sum()).backward()
                rule.step()
                columns[place] = assign(fit.detach())
    except FloatingPointError as error:
        size = max(float(part.abs().max()) for part in parts)
        raise ValueError(
            f"prompts: values up to {size:g} around client {client} in round {round} overflow the "
            "scores of the merge; allowed are smaller ones"
        ) from error
    return candidates.detach()[torch.cat(columns).unique()].to(sets[0])


def assign(scores: torch.Tensor) -> torch.Tensor:
    """Return the candidate of each prompt, one to one, at the largest total of scores (n, I).

    Raises:
        FloatingPointError: a score is not finite.
    """
    from scipy.optimize import linear_sum_assignment

    if not scores.isfinite().all():
        raise FloatingPointError
    return torch.from_numpy(linear_sum_assignment(scores.numpy(), maximize=True)[1])


def scores(
    prompts: torch.Tensor,
    candidates: torch.Tensor,
    columns: torch.Tensor | None,
    scale: Layers,
    use: Layers,
) -> torch.Tensor:
    """Return log N(w_l; φ_i, diag s(φ_i)²) + log Bern(c_i; b(φ_i)), (n, I).

    Args:
        prompts: w (n, d) of one client.
        candidates: φ (I, d).
        columns: (n,) the client's assignment so far, which sets c; None = there is none, c = 0.
        scale, use: the networks of s and b.
    """
    log_s, logit = F.logsigmoid(_apply(candidates, scale)), _apply(candidates, use)[:, 0]
    taken = torch.zeros(len(candidates), dtype=torch.bool)
    if columns is not None:
        taken[columns] = True
    density = log_densities(prompts, candidates, log_s)
    return density + F.logsigmoid(torch.where(taken, logit, -logit))


def log_densities(
    prompts: torch.Tensor, candidates: torch.Tensor, log_s: torch.Tensor
) -> torch.Tensor:
    """Return log N(w_l; φ_i, diag s_i²), (n, I), of w (n, d), φ (I, d) and log s (I, d)."""
    # The expanded square cancels less the nearer all lie to 0.
    centre = candidates.detach().mean(0)
    w, phi, precision = prompts - centre, candidates - centre, torch.exp(-2 * log_s)
    linear = phi * precision
    constant = (phi * linear).sum(1) / 2 + log_s.sum(1) + phi.shape[1] / 2 * math.log(2 * math.pi)
    return w @ linear.T - w.square() @ precision.T / 2 - constant


def initial_networks(width: int, *, seed: int, round: int, client: int) -> tuple[Layers, Layers]:
    """Draw the networks of s (d-128-d) and b (d-128-1), float64, ready for training.

    Weights and biases are uniform in ±1/√(inputs of the layer); ReLU lies between the layers.
    """
    rng = seeds.stream(seed, "pfpt", round, client)

    def drawn(inputs: int, *shape: int) -> torch.Tensor:
        bound = inputs**-0.5
        return torch.from_numpy(rng.uniform(-bound, bound, shape)).requires_grad_()

    def network(out: int) -> Layers:
        return (
            drawn(width, HIDDEN, width),
            drawn(width, HIDDEN),
            drawn(HIDDEN, out, HIDDEN),
            drawn(HIDDEN, out),
        )

    return network(width), network(1)


def _apply(x: torch.Tensor, layers: Layers) -> torch.Tensor:
    """Return the network's output before its sigmoid, (I, out)."""
    weight, bias, last_weight, last_bias = layers
    return F.linear(F.relu(F.linear(x, weight, bias)), last_weight, last_bias)


def _check_finite(sets: dict[int, torch.Tensor], round: int) -> None:
    for client, prompts in sets.items():
        if not prompts.isfinite().all():
            raise ValueError(
                f"prompts: those of client {client} in round {round} are not finite; allowed are "
                "finite numbers"
            )


def _check(
    support: torch.Tensor,
    prompts: torch.Tensor,
    counts: torch.Tensor,
    clients: Sequence[int],
    loops: int,
    limit: int,
) -> None:
    fits = (
        prompts.ndim == 3
        and prompts.shape[2] > 0
        and support.shape == (len(clients), len(prompts))
        and counts.shape == (len(prompts),)
    )
    floats = prompts.is_floating_point() and not counts.is_floating_point()
    if not fits or support.dtype != torch.bool or not floats:
        raise ValueError(
            f"support {tuple(support.shape)} {support.dtype}, prompts {tuple(prompts.shape)} "
            f"{prompts.dtype}, counts {tuple(counts.shape)} {counts.dtype}, {len(clients)} "
            "clients: allowed are (C, M) bool, (M, n, d) floating point, (M,) ints, C"
        )
    if loops < 0:
        raise ValueError(f"loops={loops}: allowed are whole numbers from 0")
    if limit < 1:
        raise ValueError(f"merge.limit={limit}: allowed are whole numbers from 1")
    for row, client in zip(support, clients, strict=True):
        if not 0 <= client < len(prompts) or not row[client]:
            raise ValueError(f"support: client {client} is not in its own neighbourhood")
    for v in support.any(0).nonzero()[:, 0].tolist():
        if not 1 <= int(counts[v]) <= prompts.shape[1]:
            raise ValueError(
                f"counts: client {v} has {int(counts[v])}; allowed are 1 to {prompts.shape[1]}"
            )
