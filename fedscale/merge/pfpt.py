"""PFPT's probabilistic aggregation of prompt sets, on a server or in gossip (D-FROST, fig. 5).

Weng et al. 2024, "Probabilistic Federated Prompt-Tuning with Non-IID and Imbalanced Data".

A client's prompts form an unordered set, so PFPT matches prompts instead of averaging them. Every
received prompt starts as a candidate φ_i for the result. Each client assigns each of its prompts
w_l to a different candidate, so as to maximize the total of

    score[l, i] = log N(w_l; φ_i, diag s(φ_i)²) + log Bern(c_i; b(φ_i)).

s(φ_i) is the candidate's vector of standard deviations, and b(φ_i) is the probability that a client
uses the candidate. Each is the sigmoid of a small network's output. c_i is 1 if the client's
current assignment uses candidate i, and 0 otherwise. The Bernoulli term is therefore log b(φ_i) for
a used candidate and log(1 − b(φ_i)) for an unused one.

The file has three parts, each of which calls the next:

1. The component `PFPT` and its helpers take the prompts out of the engine's data structures.
2. `merge_neighbourhoods` loops over the receiving clients and collects each one's prompt sets.
3. The function `merge` is the algorithm for one receiver. It alternates between assigning the
   prompts and training the candidates and the networks, and returns the candidates in use.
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
"""At or below this learning rate, the prompts barely change in the short rounds of a small run.

The small presets train their prompts at this rate if they have no prompt pool.
"""

Layers = Sequence["torch.Tensor"]
"""The parameters of a two-layer network for prompts of width d: the first layer's weight (128, d)
and bias (128,), and the second layer's weight (outputs, 128) and bias (outputs,)."""


def _num_selected(run: RunSettings) -> int:
    """Return how many prompts each image selects from a prompt pool, or 0 if there is no pool.

    Without a pool, every image uses all of a client's prompts.
    """
    # `selects` is the pair (prompts per image, weight of the pool's similarity loss).
    num_selected: int = run.prompts.selects[0]
    return num_selected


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
        require_prompts(self, run, server=True)  # PFPT supports a server as well as gossip.
        pooled = bool(_num_selected(run))
        has_plain_prompts = run.prompts.key == "all"
        if not (has_plain_prompts or pooled):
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
        # `held` is the number of prompts that a client stores. With a pool, it is the pool's size.
        if self.limit < run.prompts.held:
            raise ValueError(
                f"merge.limit={self.limit}: the maximum number of prompts must be at least "
                f"prompts.{'pool' if pooled else 'count'}={run.prompts.held}, which each client "
                "starts with; raise merge.limit"
            )

    def _warnings(self, run: RunSettings, dataset: Any) -> list[str]:
        """Warn if prompts that are not selected from a pool have a negligible learning rate."""
        if not run.trains or _num_selected(run):
            return []
        rate = run.local.rate("prompts", 1)  # This is the prompts' learning rate in round 1.
        if rate > _FROZEN_PROMPT_LR:
            return []
        # A small rate is intended if the head's rate, `local.lr`, is less than 20 times as large.
        # That is so at the paper scale, where a round has hundreds of steps.
        is_head_rate_similar = 20 * rate > run.local.lr
        if is_head_rate_similar:
            return []
        return [
            f"local.prompt_lr={rate:g} nearly freezes the prompts, so this run trains little more "
            "than the head; to train them at ordinary learning rates, use the method pfpt_pp, "
            "which has PFPT's prompt selection"
        ]

    def initial(self, clients: Clients) -> Payload:
        """Return each client's initial number of prompts, which is stored as client state."""
        # A `Payload` is a dict of tensors with one row per client. Its entry "prompts" is padded
        # with zeros to a common size, so the entry `PROMPT_COUNTS` has the true number of prompts.
        return Payload({PROMPT_COUNTS: torch.full((len(clients.ids),), clients.run.prompts.held)})

    def merge(self, neighbourhood: Near) -> Payload:
        """Aggregate the received prompts by PFPT; return each client's new prompts and how many."""
        # `neighbourhood` describes a group of receiving clients (`ids`) and the clients that send
        # to them (`senders`). `before` has the receivers' tensors from before training, and
        # `received` has the senders' tensors.
        has_server = neighbourhood.run.regime.server
        if has_server and not neighbourhood.step.train:  # The prompts are already aggregated.
            return Payload(
                {name: neighbourhood.before[name] for name in ("prompts", PROMPT_COUNTS)}
            )
        # The mixing weights have the shape (receivers, senders). PFPT ignores their sizes, and only
        # needs the mask `support`, whose row i marks the senders of receiver i.
        support = neighbourhood.weights != 0
        # If all receivers have the same senders, a server computes one result for all of them.
        if has_server and bool((support == support[0]).all()):
            return _merge_once_for_all(self, neighbourhood, support)
        return _merge_for_each(self, neighbourhood, support)


def _merge_for_each(rule: PFPT, neighbourhood: Near, support: torch.Tensor) -> Payload:
    """Aggregate separately for each receiver, whose senders are marked in its row of `support`."""
    # Every receiver is also a sender. This finds its position in the sorted IDs of the senders.
    own_rows = torch.searchsorted(neighbourhood.senders, torch.tensor(neighbourhood.ids)).tolist()
    prompts = neighbourhood.received["prompts"]
    counts = neighbourhood.received[PROMPT_COUNTS]
    return _merged_payload(rule, neighbourhood, support, prompts, counts, own_rows)


def _merge_once_for_all(rule: PFPT, neighbourhood: Near, support: torch.Tensor) -> Payload:
    """Aggregate once, as a server does, for receivers that all have the same row in `support`."""
    prompts = neighbourhood.received["prompts"]
    counts = neighbourhood.received[PROMPT_COUNTS]
    is_sender = support[0]
    # `merge_neighbourhoods` requires each receiver to be one of its senders. A server is not, so
    # the aggregation is done in the name of the first sender, and only for that one receiver.
    own_rows = is_sender.nonzero()[0].tolist()
    if num_selected := _num_selected(neighbourhood.run):
        # All clients started this round from the same pool. The server aggregates every client's
        # version of the prompts that were trained, and discards the other prompts. The result is
        # the next round's pool.
        pool_size = int(neighbourhood.before[PROMPT_COUNTS][0])
        pool = neighbourhood.before["prompts"][0, :pool_size]
        trained = _trained_rows(pool, prompts[is_sender], num_selected, rule.limit)
        prompts = prompts[:, trained]
        counts = torch.full_like(counts, len(trained))
    merged = _merged_payload(rule, neighbourhood, support[:1], prompts, counts, own_rows)
    return merged.at([0] * len(neighbourhood.ids))  # This repeats row 0 for every receiver.


def _merged_payload(
    rule: PFPT,
    neighbourhood: Near,
    support: torch.Tensor,
    prompts: torch.Tensor,
    counts: torch.Tensor,
    own_rows: list[int],
) -> Payload:
    """Call `merge_neighbourhoods` with the run's settings, and return its result as a payload.

    `prompts` and `counts` have one row per sender. `own_rows` has each receiver's row in them.
    """
    merged_prompts, merged_counts = merge_neighbourhoods(
        support,
        prompts,
        counts,
        loops=rule.loops,
        limit=rule.limit,
        seed=neighbourhood.run.seed,
        round=neighbourhood.step.round,
        clients=own_rows,
        senders=neighbourhood.senders.tolist(),
    )
    return Payload({"prompts": merged_prompts, PROMPT_COUNTS: merged_counts})


def _trained_rows(
    pool: torch.Tensor, received: torch.Tensor, selected: int, limit: int
) -> torch.Tensor:
    """Return the sorted indices of the prompts in a pool that the server aggregates.

    A prompt that no batch has selected gets no gradient. The trained prompts are therefore those
    that any client has changed.

    Args:
        pool: (n, d) the prompts from before training.
        received: (clients, at least n, d) each client's padded version of the pool after training.
        selected: the number of prompts that an image selects. At least this many must remain.
        limit: the largest size of the next pool.
    """
    # The distance that each prompt has moved, summed over the clients.
    distances = (received[:, : len(pool)].double() - pool).norm(dim=2).sum(0)
    num_changed = int(distances.count_nonzero())
    # If too few prompts have changed, as when no client has data, the whole pool counts as trained.
    num_trained = num_changed if num_changed >= selected else len(pool)
    # Each client's version of a prompt may become a prompt of its own in the next pool. With 10
    # clients and a limit of 200, at most 20 prompts can thus be aggregated. Unlike the authors'
    # code, this function drops the prompts that moved least to stay within that number.
    num_within_limit = min(num_trained, limit // len(received))
    num_kept = max(num_within_limit, selected)  # An image must still find enough prompts.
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
        clients: (C,) the row of `prompts` that belongs to each aggregating client. These are row
            indices, which `senders` translates to client IDs.
        senders: the client ID of each row of `prompts`. By default, row i belongs to client i.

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
    # `scale` is the network of the standard deviations s, and `use` that of the probability b.
    scale, use = initial_networks(candidates.shape[1], seed=seed, round=round, client=client)
    optimizer = torch.optim.Adam([candidates, *scale, *use], lr=LEARNING_RATE, fused=True)
    try:
        # `matches[k]` has the index of the candidate that is assigned to each prompt of set k. The
        # authors draw the first assignment at random. Here, it is the best one when all c_i are 0.
        with torch.no_grad():
            matches = [
                assign(scores(prompts, candidates, None, scale, use)) for prompts in client_sets
            ]
        # As in the authors' code, each iteration visits the clients in turn. A client takes one
        # Adam step on the scores of its assignment, and is then reassigned by the scores from
        # before that step.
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
    used_indices = torch.cat(matches).unique()
    return candidates.detach()[used_indices].to(sets[0])


def _assigned_loss(
    prompts: torch.Tensor, assigned: torch.Tensor, scale: Layers, use: Layers
) -> torch.Tensor:
    """Return the negative total score of prompts at their `assigned` candidates, up to a constant.

    Only these candidates have a gradient, so the backward pass can skip all others.
    """
    # For a prompt w at its candidate φ, the negative score is ‖(w − φ) / s‖² / 2 + Σ log s − log b.
    # The authors' code multiplies the term log b by the client's number of prompts, which this
    # implementation does not do.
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
    _, candidate_indices = linear_sum_assignment(scores.numpy(), maximize=True)
    return torch.from_numpy(candidate_indices)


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
        columns: (n,) the client's current assignment, or None before the first one. For each
            prompt, it has the index of its candidate, which is a column of the scores.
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
    # With the precision p = 1 / s² and sums over the d dimensions, the log-density is
    #     −Σ p (w − φ)² / 2 − Σ log s − (d / 2) log 2π
    #     = Σ w φ p − Σ w² p / 2 − (Σ φ² p / 2 + Σ log s + (d / 2) log 2π).
    # The first two sums are matrix products over all pairs, and the bracket is a constant for each
    # candidate. Subtracting a common centre leaves w − φ unchanged, but reduces the cancellation
    # between these terms.
    centre = candidates.detach().mean(0)
    w = prompts - centre  # (prompts, d)
    phi = candidates - centre  # (candidates, d)
    d = phi.shape[1]
    precision = torch.exp(-2 * log_s)
    phi_p = phi * precision
    constant = (phi * phi_p).sum(1) / 2 + log_s.sum(1) + d / 2 * math.log(2 * math.pi)
    return w @ phi_p.T - w.square() @ precision.T / 2 - constant


def initial_networks(width: int, *, seed: int, round: int, client: int) -> tuple[Layers, Layers]:
    """Initialize PFPT's two float64 MLPs, which take a candidate prompt of size d = `width`.

    One predicts the candidate's standard deviations (d-128-d), and the other the probability that a
    client uses the candidate (d-128-1).

    Weights and biases are uniform in ±1/√(inputs of the layer); ReLU lies between the layers.
    """
    rng = seeds.stream(seed, "pfpt", round, client)

    def uniform(shape: tuple[int, ...], bound: float) -> torch.Tensor:
        return torch.from_numpy(rng.uniform(-bound, bound, shape)).requires_grad_()

    def layer(inputs: int, outputs: int) -> tuple[torch.Tensor, torch.Tensor]:
        bound = inputs**-0.5
        weight = uniform((outputs, inputs), bound)
        bias = uniform((outputs,), bound)
        return weight, bias

    def network(outputs: int) -> Layers:
        return (*layer(width, HIDDEN), *layer(HIDDEN, outputs))

    return network(outputs=width), network(outputs=1)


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
