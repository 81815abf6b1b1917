"""PFPT's probabilistic aggregation of prompt sets, on a server or in gossip (D-FROST, fig. 5).

Weng et al. 2024, "Probabilistic Federated Prompt-Tuning with Non-IID and Imbalanced Data". Every
prompt of a neighbourhood is a candidate φ_i that may explain prompts of several clients. Clients
assign their prompts w_l to candidates, one to one within a client, at the largest total of

    score[l, i] = log N(w_l; φ_i, diag s(φ_i)²) + log Bern(c_i; b(φ_i)),

with s and b the sigmoids of two small networks. c_i is the number of prompts of the same client
that its assignment so far gives to candidate i: 0 or 1, since assignments are one to one, so the
Bernoulli term is log b(φ_i) where c_i = 1 and log(1 − b(φ_i)) where c_i = 0.

As in the authors' code, each iteration visits the clients in turn. For each, one Adam step on
its assigned scores updates φ, s and b, and its prompts are reassigned by the scores before that
step. The authors draw the first assignment at random; here it is the best one for c = 0.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Annotated, ClassVar

from pydantic import Field

from fedscale import seeds
from fedscale.lazy import F, torch
from fedscale.merge.base import Merge, require_prompts, require_stateless_training
from fedscale.part import Clients, Near, RunSettings
from fedscale.payload import PROMPT_COUNTS, Payload

LEARNING_RATE = 1e-3
HIDDEN = 128

Layers = Sequence["torch.Tensor"]
"""Weight (128, d) and bias (128,), weight (out, 128) and bias (out,) of one network."""


class PFPT(Merge):
    """Aggregate prompt sets into a variable number of prompts by probabilistic matching.

    A server aggregates the sampled clients' prompts and broadcasts the result.
    """

    key: ClassVar[str] = "pfpt"

    loops: Annotated[int, Field(ge=1, le=1000)] = 50
    """Iterations per aggregation, each with one Adam step and one reassignment per client."""
    limit: Annotated[int, Field(ge=1, le=100_000)] = 200
    """Maximum number of prompts per client; a run that exceeds it fails."""

    @property
    def correction(self) -> str:
        """A bug-fix tag that changes the run ID, so that results from before it are not reused.

        Those results took one joint Adam step instead of one per client.
        """
        return "a step for each client"

    def check(self, run: RunSettings) -> None:
        """Reject unsupported prompt types, per-prompt state and a limit below the initial count."""
        require_prompts(self, run, server=True)
        if run.prompts.key != "all":
            raise ValueError(
                f"{run.prompts.as_setting}: must be all when merge.name=pfpt, which supports no "
                "other prompt type; set prompts.name=all"
            )
        require_stateless_training(self, run)
        if self.limit < run.prompts.count:
            raise ValueError(
                f"merge.limit={self.limit}: must be at least prompts.count={run.prompts.count}, "
                "the number of prompts that each client starts with; raise merge.limit"
            )

    def initial(self, me: Clients) -> Payload:
        """Return each client's initial number of prompts, which is stored as client state."""
        return Payload({PROMPT_COUNTS: torch.full((len(me.ids),), me.run.prompts.count)})

    def merge(self, near: Near) -> Payload:
        """Return the aggregated prompts and their new counts."""
        server, support = near.run.regime.server, near.weights != 0
        clients = torch.searchsorted(near.senders, torch.tensor(near.ids)).tolist()
        if server and not near.step.train:  # The prompts are already aggregated.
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
        aggregated = Payload({"prompts": prompts, PROMPT_COUNTS: counts})
        return aggregated.at([0] * len(near.ids)) if once else aggregated


class TooManyPromptsError(ValueError):
    """A client has more prompts than `merge.limit` allows."""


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
    """Aggregate the prompts of each client and its neighbours, independently of other clients.

    Args:
        support: (C, M) bool, the senders of each client, including itself.
        prompts: (M, n_max, d) every client's prompts. Padding and clients outside `support` are
            ignored.
        counts: (M,) ints, the prompts that each client holds, 1 … n_max.
        loops: the number of iterations; 0 keeps the first assignment.
        limit: the largest number of prompts that a client may hold after the merge.
        seed: the run's seed, at least 0.
        round: communication round, at least 0.
        clients: each receiver's own row of `prompts`.
        senders: the client ID of each row of `prompts`, if the rows are not all M clients.

    Returns:
        Prompts (C, n', d) in the dtype and on the device of `prompts`, padded with zeros to n' =
        the largest count of the result, and counts (C,) int64. Survivors keep the order of their
        candidates: by client, then by position. A client without neighbours keeps its prompts bit
        for bit.

    Raises:
        TooManyPromptsError: a client holds more than `limit`.
        ValueError: shapes that do not fit, a count out of range, a client outside its own
            support, or neighbours' prompts that are not finite (named by client) or too large.
    """
    _check(support, prompts, counts, clients, loops, limit)
    sizes = counts.tolist()
    aggregated = []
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
            raise TooManyPromptsError(
                f"merge.limit={limit}: client {client} has {len(merged)} prompts after the "
                f"aggregation of round {round}; raise the limit or lower local.prompt_lr"
            )
        aggregated.append(merged)
    return _pad(aggregated, prompts)


def _pad(
    aggregated: list[torch.Tensor], prompts: torch.Tensor
) -> tuple[torch.Tensor, torch.Tensor]:
    """Stack prompt sets of different sizes with zero padding, and return their counts."""
    result = torch.tensor(
        [len(part) for part in aggregated], dtype=torch.int64, device=prompts.device
    )
    longest = max((len(part) for part in aggregated), default=0)
    padded = prompts.new_zeros(len(aggregated), longest, prompts.shape[2])
    for into, part in zip(padded, aggregated, strict=True):
        into[: len(part)] = part
    return padded, result


def merge(
    sets: Sequence[torch.Tensor], *, loops: int, seed: int, round: int, client: int
) -> torch.Tensor:
    """Merge several clients' prompt sets into one set by PFPT's probabilistic matching.

    Every input prompt starts as a candidate. The candidates are optimized, and those matched to at
    least one input prompt are returned.

    Computed in float64 on the CPU: Adam would turn float32's rounding of a gradient near 0 into a
    whole step.

    Args:
        sets: one (n_v, d) per client of the neighbourhood, finite, n_v at least 1.
        loops: the number of matching iterations.
        seed, round: the run's seed and the communication round.
        client: the aggregating client, which seeds the networks together with `seed` and `round`.

    Returns:
        (n', d) with max n_v ≤ n' ≤ Σ n_v, in the dtype and on the device of `sets`.

    Raises:
        ValueError: prompts so large that scores overflow.
    """
    parts = [part.detach().cpu().double() for part in sets]
    candidates = torch.cat(parts).requires_grad_()
    scale, use = initial_networks(candidates.shape[1], seed=seed, round=round, client=client)
    optimizer = torch.optim.Adam([candidates, *scale, *use], lr=LEARNING_RATE)
    try:
        with torch.no_grad():
            columns = [assign(scores(part, candidates, None, scale, use)) for part in parts]
        for _ in range(loops):
            for place, part in enumerate(parts):
                optimizer.zero_grad()
                with torch.enable_grad():
                    fit = scores(part, candidates, columns[place], scale, use)
                    (-fit.gather(1, columns[place][:, None]).sum()).backward()
                optimizer.step()
                columns[place] = assign(fit.detach())
    except FloatingPointError as error:
        size = max(float(part.abs().max()) for part in parts)
        raise ValueError(
            f"prompts: values up to {size:g} around client {client} in round {round} overflow the "
            "matching scores; lower local.prompt_lr"
        ) from error
    return candidates.detach()[torch.cat(columns).unique()].to(sets[0])


def assign(scores: torch.Tensor) -> torch.Tensor:
    """Return each prompt's candidate in the one-to-one matching that maximizes `scores` (n, I).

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
    """Score how well each of a client's n prompts matches each of I candidate global prompts.

    The (n, I) scores are PFPT's log-likelihoods, log N(w_l; φ_i, diag s(φ_i)²) + log Bern(c_i;
    b(φ_i)).

    Args:
        prompts: w (n, d) of one client.
        candidates: φ (I, d).
        columns: (n,) the client's assignment so far, which sets c; None means c = 0.
        scale: the network that predicts a candidate's standard deviations s.
        use: the network that predicts the probability b that a client uses a candidate.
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
    """Return the Gaussian log-density of each of n prompts under each of I candidates, (n, I).

    `candidates` (I, d) holds the means and `log_s` (I, d) the log standard deviations.
    """
    # Centring reduces cancellation in the expanded square.
    centre = candidates.detach().mean(0)
    w, phi, precision = prompts - centre, candidates - centre, torch.exp(-2 * log_s)
    linear = phi * precision
    constant = (phi * linear).sum(1) / 2 + log_s.sum(1) + phi.shape[1] / 2 * math.log(2 * math.pi)
    return w @ linear.T - w.square() @ precision.T / 2 - constant


def initial_networks(width: int, *, seed: int, round: int, client: int) -> tuple[Layers, Layers]:
    """Initialize PFPT's two float64 MLPs, which take a candidate prompt of size d = `width`.

    One predicts the candidate's standard deviations (d-128-d), and the other the probability that a
    client uses the candidate (d-128-1).

    Weights and biases are uniform in ±1/√(inputs of the layer); ReLU lies between the layers.
    """
    rng = seeds.stream(seed, "pfpt", round, client)

    def uniform(inputs: int, *shape: int) -> torch.Tensor:
        bound = inputs**-0.5
        return torch.from_numpy(rng.uniform(-bound, bound, shape)).requires_grad_()

    def network(out: int) -> Layers:
        return (
            uniform(width, HIDDEN, width),
            uniform(width, HIDDEN),
            uniform(HIDDEN, out, HIDDEN),
            uniform(HIDDEN, out),
        )

    return network(width), network(1)


def _apply(x: torch.Tensor, layers: Layers) -> torch.Tensor:
    """Apply the MLP with weights `layers` to each row of `x` and return the logits."""
    weight, bias, last_weight, last_bias = layers
    return F.linear(F.relu(F.linear(x, weight, bias)), last_weight, last_bias)


def _check_finite(sets: dict[int, torch.Tensor], round: int) -> None:
    for client, prompts in sets.items():
        if not prompts.isfinite().all():
            raise ValueError(
                f"the prompts of client {client} in round {round} are not finite; lower "
                "local.prompt_lr"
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
            "clients: expected (C, M) bool, (M, n, d) floating point, (M,) ints, C clients, for C "
            "receivers and M senders"
        )
    if loops < 0:
        raise ValueError(
            f"loops={loops}: must be at least 0, because it counts PFPT's matching iterations"
        )
    if limit < 1:
        raise ValueError(f"merge.limit={limit}: must be at least 1")
    for row, client in zip(support, clients, strict=True):
        if not 0 <= client < len(prompts) or not row[client]:
            raise ValueError(
                f"support: client {client} is not in its own neighbourhood; set the client's own "
                "column to True in its row of the support mask"
            )
    for v in support.any(0).nonzero()[:, 0].tolist():
        if not 1 <= int(counts[v]) <= prompts.shape[1]:
            raise ValueError(
                f"counts: client {v} has {int(counts[v])} prompts; expected 1 to {prompts.shape[1]}"
            )
