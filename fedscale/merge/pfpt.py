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
step. The authors draw the first assignment at random; here it is the best one for c = 0. Their
code also multiplies the Bernoulli term by the client's number of prompts.

If clients select their prompts from a pool, the server aggregates only the prompts that some client
trained in this round, in every client's version, and discards the others. The result is the next
round's pool. Unlike the authors' code, the server also discards the least trained prompts if the
pool could otherwise exceed `merge.limit`.

`PFPT.merge` calls `merge_neighbourhoods`, which calls the function `merge` for each receiver. That
function alternates between `scores`, an Adam step and `assign`. In the code, `scale` and `use` are
the networks of s and b.

The `neighbourhood` argument describes C receiving clients (`ids`) and the clients that send to them
(`senders`). `before` has the receivers' tensors from before training, `received` has the senders'
tensors, and `weights` (C, senders) has the mixing weights. Each set of tensors is a `Payload`: a
dictionary of tensors with one row per client. Prompt sets are padded with zeros, and the entry
`PROMPT_COUNTS` has their true sizes.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Annotated, Any, ClassVar

from pydantic import Field

from fedscale import seeds
from fedscale.compat.decorators import backward_compatible
from fedscale.lazy import F, torch
from fedscale.merge.base import Merge, require_prompts, require_stateless_training
from fedscale.part import Clients, Near, RunSettings
from fedscale.payload import PROMPT_COUNTS, Payload

LEARNING_RATE = 1e-3
"""Adam's learning rate for the candidates and the two networks."""
HIDDEN = 128
"""The hidden units of each network."""
_FROZEN_PROMPT_LR = 1e-4
"""The prompt learning rate of the small presets without selection, which barely trains them."""

Layers = Sequence["torch.Tensor"]
"""Weight (128, d) and bias (128,), weight (out, 128) and bias (out,) of one network."""


class PFPT(Merge):
    """Aggregate prompt sets into a variable number of prompts by probabilistic matching.

    A server aggregates the sampled clients' prompts and broadcasts the result. Of a prompt pool, it
    aggregates and keeps only the prompts that were selected in this round.
    """

    key: ClassVar[str] = "pfpt"
    _resizes_prompts: ClassVar[bool] = True

    loops: Annotated[int, Field(ge=1, le=1000)] = 50
    """Iterations per aggregation, each with one Adam step and one reassignment per client."""
    limit: Annotated[int, Field(ge=1, le=100_000)] = 200
    """Maximum number of prompts per client; a run that exceeds it fails. A prompt pool first drops
    its least trained prompts."""

    @property
    def correction(self) -> str:
        """A bug-fix tag in the run ID that prevents the reuse of PFPT results from before the fix.

        The bug was that aggregation took one Adam step for all clients instead of one per client.
        """
        return "a step for each client"

    def check(self, run: RunSettings) -> None:
        """Raise a ValueError if the run's settings do not allow PFPT to vary the prompt count.

        PFPT needs plain prompts or a server's prompt pool, no optimizer state between rounds, and a
        `limit` of at least the initial number of prompts.
        """
        require_prompts(self, run, server=True)
        # `selects[0]` is the number of prompts that are selected from a pool, or 0 without a pool.
        pooled = bool(run.prompts.selects[0])
        if run.prompts.key != "all" and not pooled:
            raise ValueError(
                f"{run.prompts.as_setting}: PFPT aggregation (merge.name=pfpt) does not support "
                "this type of prompt; set prompts.name=all"
            )
        if pooled and not run.regime.server:
            raise ValueError(
                f"{run.prompts.as_setting}: PFPT selects from one pool that a server shares with "
                "all clients; set prompts.name=all or regime.name=server"
            )
        if pooled and run.optimizer.weight_decay:
            raise ValueError(
                f"optimizer.weight_decay={run.optimizer.weight_decay:g}: PFPT aggregates the "
                "prompts that training changed, and weight decay changes the whole pool; set "
                "optimizer.weight_decay=0"
            )
        require_stateless_training(self, run)
        if self.limit < run.prompts.held:
            raise ValueError(
                f"merge.limit={self.limit}: the maximum number of prompts must be at least "
                f"prompts.{'pool' if pooled else 'count'}={run.prompts.held}, which each client "
                "starts with; raise merge.limit"
            )

    def _warnings(self, run: RunSettings, dataset: Any) -> list[str]:
        """Warn if prompts that are not selected from a pool have a negligible learning rate."""
        if not run.trains or run.prompts.selects[0]:
            return []
        rate = run.local.rate("prompts", 1)  # in round 1
        # Warn only if the rate is also at most 1/20 of the head's, `local.lr`. At the paper scale,
        # the head shares this rate and a round has hundreds of steps.
        if rate > _FROZEN_PROMPT_LR or 20 * rate > run.local.lr:
            return []
        return [
            f"local.prompt_lr={rate:g} nearly freezes the prompts, so this run trains little more "
            "than the head; to train them at ordinary learning rates, use the method pfpt_pp, "
            "which has PFPT's prompt selection"
        ]

    def initial(self, clients: Clients) -> Payload:
        """Return each client's initial number of prompts, which is stored as client state."""
        return Payload({PROMPT_COUNTS: torch.full((len(clients.ids),), clients.run.prompts.held)})

    def merge(self, neighbourhood: Near) -> Payload:
        """Aggregate the received prompts by PFPT; return each client's new prompts and how many."""
        server = neighbourhood.run.regime.server
        support = neighbourhood.weights != 0
        # Each receiver's own row among the senders.
        own_rows = torch.searchsorted(
            neighbourhood.senders, torch.tensor(neighbourhood.ids)
        ).tolist()
        if server and not neighbourhood.step.train:  # The prompts are already aggregated.
            return Payload(
                {name: neighbourhood.before[name] for name in ("prompts", PROMPT_COUNTS)}
            )
        has_common_result = server and bool((support == support[0]).all())
        prompts = neighbourhood.received["prompts"]
        counts = neighbourhood.received[PROMPT_COUNTS]
        if has_common_result:
            # All receivers have the same senders, so the first sender aggregates for all of them.
            own_rows = support[0].nonzero()[0].tolist()
            support = support[:1]
            if num_selected := neighbourhood.run.prompts.selects[0]:
                # Of a pool, only the prompts that were trained in this round are aggregated.
                pool_size = int(neighbourhood.before[PROMPT_COUNTS][0])
                pool = neighbourhood.before["prompts"][0, :pool_size]
                trained = _trained_rows(pool, prompts[support[0]], num_selected, self.limit)
                prompts = prompts[:, trained]
                counts = torch.full_like(counts, len(trained))
        prompts, counts = merge_neighbourhoods(
            support,
            prompts,
            counts,
            loops=self.loops,
            limit=self.limit,
            seed=neighbourhood.run.seed,
            round=neighbourhood.step.round,
            clients=own_rows,
            senders=neighbourhood.senders.tolist(),
        )
        aggregated = Payload({"prompts": prompts, PROMPT_COUNTS: counts})
        if has_common_result:  # Repeat its only row for every receiver.
            return aggregated.at([0] * len(neighbourhood.ids))
        return aggregated


def _trained_rows(
    pool: torch.Tensor, received: torch.Tensor, selected: int, limit: int
) -> torch.Tensor:
    """Return the sorted indices of the prompts in `pool` (n, d) that the server aggregates.

    These are the prompts that any client in `received` changed, since a prompt that no batch
    selected has no gradient. If their versions from all clients number more than `limit`, only the
    prompts that moved farthest in total remain, but at least the `selected` prompts of one batch.
    If fewer than these changed, as when no client has data, the whole pool counts as trained.
    """
    # The distance that each prompt has moved, summed over the clients.
    distances = (received[:, : len(pool)].double() - pool).norm(dim=2).sum(0)
    num_changed = int(distances.count_nonzero())
    num_trained = num_changed if num_changed >= selected else len(pool)
    num_within_limit = limit // len(received)
    num_kept = max(min(num_trained, num_within_limit), selected)
    farthest_first = distances.argsort(descending=True, stable=True)
    return farthest_first[:num_kept].sort().values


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
    """Aggregate the prompts of each client and its neighbours by PFPT's probabilistic matching.

    There are C aggregating clients and M senders, with at most n_max prompts of dimension d.

    Args:
        support: (C, M) bool, the senders of each client, including itself.
        prompts: (M, n_max, d) every client's prompts. Padding and clients outside `support` are
            ignored.
        counts: (M,) the number of prompts that each sender holds.
        loops: the number of iterations; 0 keeps the first assignment.
        limit: the largest number of prompts that a client may hold after the merge.
        seed: the run's seed, at least 0.
        round: communication round, at least 0.
        clients: each receiver's own row of `prompts`.
        senders: the client ID of each row of `prompts`, if the rows are not all M clients.

    Returns:
        Each client's aggregated prompts, zero-padded to the same length, and their number (C,).
        A client without neighbours keeps its prompts unchanged.

    Raises:
        TooManyPromptsError: a client holds more than `limit`.
        ValueError: the arguments are inconsistent, or prompts are not finite or too large.
    """
    _check(support, prompts, counts, clients, loops, limit)
    sizes = counts.tolist()
    aggregated = []
    client_ids = senders or range(len(prompts))
    for is_sender, own_row in zip(support.cpu(), clients, strict=True):
        client = client_ids[own_row]
        sender_rows = is_sender.nonzero()[:, 0].tolist()
        if len(sender_rows) == 1:  # The client has no neighbours.
            merged = prompts[own_row, : sizes[own_row]]
        else:
            sets = {client_ids[row]: prompts[row, : sizes[row]] for row in sender_rows}
            _check_finite(sets, round)
            merged = merge(list(sets.values()), loops=loops, seed=seed, round=round, client=client)
        if len(merged) > limit:
            raise TooManyPromptsError(
                f"merge.limit={limit}: client {client} has {len(merged)} prompts after the "
                f"aggregation of round {round}, which is too many; raise merge.limit, lower "
                "local.prompt_lr, or use the method pfpt_pp, which selects prompts from a pool"
            )
        aggregated.append(merged)
    return _pad(aggregated, prompts)


def _pad(
    aggregated: list[torch.Tensor], prompts: torch.Tensor
) -> tuple[torch.Tensor, torch.Tensor]:
    """Stack prompt sets of different sizes with zero padding; also return each set's size."""
    sizes = torch.tensor(
        [len(part) for part in aggregated], dtype=torch.int64, device=prompts.device
    )
    longest = max((len(part) for part in aggregated), default=0)
    padded = prompts.new_zeros(len(aggregated), longest, prompts.shape[2])
    for row, part in zip(padded, aggregated, strict=True):
        row[: len(part)] = part
    return padded, sizes


def merge(
    sets: Sequence[torch.Tensor], *, loops: int, seed: int, round: int, client: int
) -> torch.Tensor:
    """Merge several clients' prompt sets into one set by PFPT's probabilistic matching.

    Every input prompt starts as a candidate. The candidates are optimized, and those matched to at
    least one input prompt are returned.

    The computation uses float64, because Adam would amplify rounding errors in tiny gradients.

    Args:
        sets: one non-empty (prompts, width) tensor per client.
        loops: the number of matching iterations.
        seed, round: the run's seed and the communication round.
        client: the aggregating client, which seeds the networks together with `seed` and `round`.

    Returns:
        The merged prompts, which are at least as many as in the largest input set.

    Raises:
        ValueError: prompts so large that scores overflow.
    """
    client_sets = [prompts.detach().cpu().double() for prompts in sets]
    candidates = torch.cat(client_sets).requires_grad_()
    scale, use = initial_networks(candidates.shape[1], seed=seed, round=round, client=client)
    optimizer = torch.optim.Adam([candidates, *scale, *use], lr=LEARNING_RATE, fused=True)
    try:
        # `matches[k]` has the index of the candidate that is assigned to each prompt of set k.
        with torch.no_grad():
            matches = [
                assign(scores(prompts, candidates, None, scale, use)) for prompts in client_sets
            ]
        for _ in range(loops):
            for k, prompts in enumerate(client_sets):
                with torch.no_grad():
                    scores_before_step = scores(prompts, candidates, matches[k], scale, use)
                optimizer.zero_grad()
                with torch.enable_grad():
                    _assigned_loss(prompts, candidates[matches[k]], scale, use).backward()
                optimizer.step()
                matches[k] = assign(scores_before_step)
    except FloatingPointError as error:
        magnitude = max(float(prompts.abs().max()) for prompts in client_sets)
        raise ValueError(
            f"client {client} received prompts with values up to {magnitude:g} in round {round}, "
            "which overflow PFPT's matching scores; lower local.prompt_lr"
        ) from error
    return candidates.detach()[torch.cat(matches).unique()].to(sets[0])


def _assigned_loss(
    prompts: torch.Tensor, assigned: torch.Tensor, scale: Layers, use: Layers
) -> torch.Tensor:
    """Return the negative total score of prompts at their `assigned` candidates, up to a constant.

    Only these candidates have a gradient, so the backward pass can skip all others.
    """
    log_s = F.logsigmoid(_apply(assigned, scale))
    distance = ((prompts - assigned) * torch.exp(-log_s)).square().sum() / 2
    return distance + log_s.sum() - F.logsigmoid(_apply(assigned, use)).sum()


@backward_compatible("_signatures.assign")
def assign(scores: torch.Tensor) -> torch.Tensor:
    """Match a client's prompts one-to-one to candidate prompts, maximizing the total score.

    `scores` has shape (prompts, candidates). Return the index of each prompt's candidate.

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

    Each of the (n, I) scores is a log-likelihood with two terms: a Gaussian density of the prompt
    around the candidate, and a Bernoulli term for whether the client currently uses the candidate.

    Args:
        prompts: (n, d) the client's prompts.
        candidates: (I, d) the candidate prompts.
        columns: (n,) the candidate currently matched to each prompt, or None before any matching.
        scale: the network that predicts a candidate's standard deviations.
        use: the network that predicts the probability that a client uses a candidate.
    """
    log_s = F.logsigmoid(_apply(candidates, scale))
    logit = _apply(candidates, use)[:, 0]
    taken = torch.zeros(len(candidates), dtype=torch.bool)
    if columns is not None:
        taken[columns] = True
    density = log_densities(prompts, candidates, log_s)
    # This adds log b for the taken candidates, and log(1 − b) = log sigmoid(−logit) for the others.
    return density + F.logsigmoid(torch.where(taken, logit, -logit))


@backward_compatible("_signatures.log_densities")
def log_densities(
    prompts: torch.Tensor, candidates: torch.Tensor, log_s: torch.Tensor
) -> torch.Tensor:
    """Return each prompt's log-density under a diagonal Gaussian around each candidate prompt.

    `log_s` holds the log standard deviations. The result has shape (prompts, candidates).
    """
    # Expanding (w − φ)² into w² − 2wφ + φ² gives all pairs by two matrix products. Centring reduces
    # the cancellation between these terms.
    centre = candidates.detach().mean(0)
    w = prompts - centre
    phi = candidates - centre
    precision = torch.exp(-2 * log_s)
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
                f"the prompts of client {client} in round {round} are not finite; training may "
                "have diverged, so lower local.prompt_lr"
            )


def _check(
    support: torch.Tensor,
    prompts: torch.Tensor,
    counts: torch.Tensor,
    clients: Sequence[int],
    loops: int,
    limit: int,
) -> None:
    """Raise a ValueError if the arguments of `merge_neighbourhoods` are inconsistent."""
    shapes_fit = (
        prompts.ndim == 3
        and prompts.shape[2] > 0
        and support.shape == (len(clients), len(prompts))
        and counts.shape == (len(prompts),)
    )
    dtypes_fit = prompts.is_floating_point() and not counts.is_floating_point()
    if not shapes_fit or support.dtype != torch.bool or not dtypes_fit:
        raise ValueError(
            f"PFPT aggregation for {len(clients)} receivers got inconsistent tensors: support is "
            f"{tuple(support.shape)} {support.dtype}, prompts is {tuple(prompts.shape)} "
            f"{prompts.dtype} and counts is {tuple(counts.shape)} {counts.dtype}; pass a boolean "
            "(receivers, senders) mask, floating-point (senders, prompts, width) prompts and one "
            "integer count per sender"
        )
    if loops < 0:
        raise ValueError(
            f"loops={loops}: the number of PFPT matching iterations cannot be negative; pass 0 or "
            "more"
        )
    if limit < 1:
        raise ValueError(
            f"merge.limit={limit}: every client needs a prompt; set this maximum number of prompts "
            "to at least 1"
        )
    for row, client in zip(support, clients, strict=True):
        if not 0 <= client < len(prompts) or not row[client]:
            raise ValueError(
                f"client {client} is not in its own neighbourhood, but PFPT must aggregate a "
                "client's own prompts too; give every client a non-zero mixing weight on itself"
            )
    for sender in support.any(0).nonzero()[:, 0].tolist():
        if not 1 <= int(counts[sender]) <= prompts.shape[1]:
            raise ValueError(
                f"counts: client {sender} has {int(counts[sender])} prompts, which is out of range "
                f"for the prompts tensor; pass a count from 1 to {prompts.shape[1]}"
            )
