"""PFPT's probabilistic aggregation of prompt sets, on a server or in gossip (D-FROST, fig. 5).

Weng et al. 2024, "Probabilistic Federated Prompt-Tuning with Non-IID and Imbalanced Data".

A client's prompts form an unordered set, so PFPT matches prompts instead of averaging them, and the
number of prompts can change in every round. Three steps lead to the result:

1. The component `PFPT` and its helpers take the prompts out of the engine's data structures.
2. `merge_neighbourhoods` loops over the receiving clients and collects each one's prompt sets.
3. The function `merge`, from `pfpt_matching`, matches the prompt sets of one receiver.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any, ClassVar

from pydantic import Field

from fedscale.core.lazy import torch
from fedscale.core.part import Clients, Near, RunSettings
from fedscale.core.payload import PROMPT_COUNTS, Payload
from fedscale.merge.base import Merge, require_prompts, require_stateless_training
from fedscale.merge.pfpt_matching import (
    HIDDEN,
    LEARNING_RATE,
    Layers,
    assign,
    initial_networks,
    log_densities,
    merge,
    scores,
)

# The definitions from `pfpt_matching` are part of this module's public interface.
__all__ = [
    "HIDDEN",
    "LEARNING_RATE",
    "PFPT",
    "Layers",
    "TooManyPromptsError",
    "assign",
    "initial_networks",
    "log_densities",
    "merge",
    "merge_neighbourhoods",
    "scores",
]

_FROZEN_PROMPT_LR = 1e-4
"""At or below this learning rate, the prompts barely change in the short rounds of a small run.

The small presets train their prompts at this rate if they have no prompt pool.
"""


class PFPT(Merge):
    """Aggregate prompt sets into a variable number of prompts by probabilistic matching.

    A server aggregates the sampled clients' prompts and broadcasts the result. Of a prompt pool, it
    aggregates and keeps only the prompts that were selected in this round.

    The authors' code resizes images to 256 pixels and crops the central 224, whereas here the whole
    image is resized.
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
        has_pool = bool(_num_selected(run))
        has_plain_prompts = run.prompts.key == "all"
        if not (has_plain_prompts or has_pool):
            raise ValueError(
                f"{run.prompts.as_setting}: PFPT aggregation (merge.name=pfpt) does not support "
                "this type of prompt; set prompts.name=all"
            )
        if has_pool and not run.regime.server:
            raise ValueError(
                f"{run.prompts.as_setting}: PFPT selects from one pool that a server shares with "
                "all clients; set prompts.name=all or regime.name=server"
            )
        if has_pool and run.optimizer.weight_decay:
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
                f"prompts.{'pool' if has_pool else 'count'}={run.prompts.held}, which each client "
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


def _num_selected(run: RunSettings) -> int:
    """Return how many prompts each image selects from a prompt pool, or 0 if there is no pool.

    Without a pool, every image uses all of a client's prompts.
    """
    # `selects` is the pair (prompts per image, weight of the pool's similarity loss).
    num_selected: int = run.prompts.selects[0]
    return num_selected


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
        trained_rows = _trained_rows(pool, prompts[is_sender], num_selected, rule.limit)
        prompts = prompts[:, trained_rows]
        counts = torch.full_like(counts, len(trained_rows))
    merged = _merged_payload(rule, neighbourhood, support[:1], prompts, counts, own_rows)
    return merged.at([0] * len(neighbourhood.ids))  # This repeats row 0 for every receiver.


def _trained_rows(
    pool: torch.Tensor, trained_pools: torch.Tensor, num_selected: int, limit: int
) -> torch.Tensor:
    """Return the sorted indices of the prompts in a pool that the server aggregates.

    A prompt that no batch has selected gets no gradient. The trained prompts are therefore those
    that any client has changed.

    Args:
        pool: (n, d) the prompts from before training.
        trained_pools: (clients, at least n, d) each client's padded pool after training.
        num_selected: the number of prompts that an image selects. At least this many must remain.
        limit: the largest size of the next pool.
    """
    # The distance that each prompt has moved, summed over the clients.
    distances = (trained_pools[:, : len(pool)].double() - pool).norm(dim=2).sum(0)
    num_changed = int(distances.count_nonzero())
    # If too few prompts have changed, as when no client has data, the whole pool counts as trained.
    num_trained = num_changed if num_changed >= num_selected else len(pool)
    # Each client's version of a prompt may become a prompt of its own in the next pool. With 10
    # clients and a limit of 200, at most 20 prompts can thus be aggregated. Unlike the authors'
    # code, this function drops the prompts that moved least to stay within that number.
    num_within_limit = min(num_trained, limit // len(trained_pools))
    num_kept = max(num_within_limit, num_selected)  # An image must still find enough prompts.
    farthest_first = distances.argsort(descending=True, stable=True)
    return farthest_first[:num_kept].sort().values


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
    _check_arguments(support, prompts, counts, clients, loops, limit)
    prompt_counts = counts.tolist()
    merged_sets = []
    client_ids = senders or range(len(prompts))
    for is_sender, own_row in zip(support.cpu(), clients, strict=True):
        client = client_ids[own_row]
        sender_rows = is_sender.nonzero()[:, 0].tolist()
        if len(sender_rows) == 1:  # The client has no neighbours.
            merged = prompts[own_row, : prompt_counts[own_row]]
        else:
            prompts_by_sender = {
                client_ids[row]: prompts[row, : prompt_counts[row]] for row in sender_rows
            }
            _check_finite(prompts_by_sender, round)
            merged = merge(
                list(prompts_by_sender.values()), loops=loops, seed=seed, round=round, client=client
            )
        if len(merged) > limit:
            raise TooManyPromptsError(
                f"merge.limit={limit}: client {client} has {len(merged)} prompts after the "
                f"aggregation of round {round}, which is too many; raise merge.limit, lower "
                "local.prompt_lr, or use the method pfpt_pp, which selects prompts from a pool"
            )
        merged_sets.append(merged)
    return _pad(merged_sets, prompts)


def _check_arguments(
    support: torch.Tensor,
    prompts: torch.Tensor,
    counts: torch.Tensor,
    own_rows: Sequence[int],
    loops: int,
    limit: int,
) -> None:
    """Raise a ValueError if the arguments of `merge_neighbourhoods` are inconsistent."""
    shapes_fit = (
        prompts.ndim == 3
        and prompts.shape[2] > 0
        and support.shape == (len(own_rows), len(prompts))
        and counts.shape == (len(prompts),)
    )
    dtypes_fit = prompts.is_floating_point() and not counts.is_floating_point()
    if not shapes_fit or support.dtype != torch.bool or not dtypes_fit:
        raise ValueError(
            f"PFPT aggregation for {len(own_rows)} receivers got inconsistent tensors: support is "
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
    for is_sender, own_row in zip(support, own_rows, strict=True):
        if not 0 <= own_row < len(prompts) or not is_sender[own_row]:
            raise ValueError(
                f"client {own_row} is not in its own neighbourhood, but PFPT must aggregate a "
                "client's own prompts too; give every client a non-zero mixing weight on itself"
            )
    for sender in support.any(0).nonzero()[:, 0].tolist():
        if not 1 <= int(counts[sender]) <= prompts.shape[1]:
            raise ValueError(
                f"counts: client {sender} has {int(counts[sender])} prompts, which is out of range "
                f"for the prompts tensor; pass a count from 1 to {prompts.shape[1]}"
            )


def _check_finite(prompts_by_client: dict[int, torch.Tensor], round: int) -> None:
    for client, prompts in prompts_by_client.items():
        if not prompts.isfinite().all():
            raise ValueError(
                f"the prompts of client {client} in round {round} are not finite; training may "
                "have diverged, so lower local.prompt_lr"
            )


def _pad(prompt_sets: list[torch.Tensor], like: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Stack prompt sets with zero padding, and return them with each set's number of prompts.

    The result has the prompt width, dtype and device of `like`.
    """
    counts = torch.tensor(
        [len(prompt_set) for prompt_set in prompt_sets], dtype=torch.int64, device=like.device
    )
    longest = max((len(prompt_set) for prompt_set in prompt_sets), default=0)
    padded = like.new_zeros(len(prompt_sets), longest, like.shape[2])
    for padded_set, prompt_set in zip(padded, prompt_sets, strict=True):
        padded_set[: len(prompt_set)] = prompt_set
    return padded, counts
