"""Functions that plan the rounds of gossip and server-based training, kept for old programs."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np

from fedscale import seeds
from fedscale.compat.functional import topologies
from fedscale.graphs import mixing, topology


@dataclass(frozen=True, eq=False)
class ScheduledRound:
    """The plan for one round, such as its clients and mixing weights, as old programs expect it.

    Attributes:
        round: the round's number, from 1.
        phase: the kind of round: "gossip", "server", or "restat" for an extra final round in which
            the clients only send feature statistics.
        active: (clients,) a boolean mask of the participating clients.
        train: whether these clients train.
        weights: (clients, clients) the mixing matrix. Row i has the weights with which client i
            averages the clients' models.
        measure: whether the round ends with an evaluation.
        order: always "adapt" here, which means that clients train first and then aggregate.
        restart: always True here, which means that local training starts anew in each round, for
            example with a new anchor for its proximal term.
        statistics: whether clients send statistics of their features, from which a classifier head
            is fitted in closed form.
        serve: whether the server trains a final model after this round.
        messages: the number of messages; -1 means one per nonzero weight off the diagonal.
        cycle: always 0 here, which means that the rounds are not grouped into cycles.
    """

    round: int
    phase: str
    active: np.ndarray
    train: bool
    weights: np.ndarray
    measure: bool
    order: str = "adapt"
    restart: bool = True
    statistics: bool = False
    serve: bool = False
    messages: int = -1
    cycle: int = 0


def gossip_steps(
    *,
    clients: int,
    rounds: int,
    eval_every: int,
    graph: str,
    degree: float | None = None,
    probability: float | None = None,
    resample: bool = True,
    connect: str = "allow",
    link_drop: float = 0.0,
    participation: float = 1.0,
    train_rounds: int | None = None,
    statistics: bool = False,
    seed: int,
    start_round: int = 1,
) -> Iterator[ScheduledRound]:
    """Plan each gossip round: sample clients and compute Metropolis weights for their links."""
    # `graph` names a topology, such as "ring", and `degree` and `probability` are its options.
    topologies.check(graph, clients, degree=degree, probability=probability)
    if not 0 <= link_drop <= 1:
        raise ValueError(
            f"graph.link_drop={link_drop}: the probability of a link failure must be between 0 and "
            "1"
        )
    if not 0 < participation <= 1:
        raise ValueError(
            f"graph.participation={participation}: the fraction of clients sampled per round must "
            "be above 0 and at most 1"
        )
    # Adding 0.5 rounds halves up, whereas Python's `round` would round them to an even number.
    num_participants = max(1, int(participation * clients + 0.5))

    def step(round: int) -> ScheduledRound:
        # Without `resample`, every round uses the same random stream, and so draws the same graph.
        # `connect` says what to do if that graph is disconnected.
        graph_rng = seeds.stream(seed, "graph", round if resample else 0)
        drawn_graph = topologies.draw(
            graph, clients, rng=graph_rng, degree=degree, probability=probability, connect=connect
        )
        failure_rng = seeds.stream(seed, "link_drop", round)
        working_graph = topology.drop_links(drawn_graph, link_drop, failure_rng)
        participation_rng = seeds.stream(seed, "participation", round)
        sampled = participation_rng.choice(clients, num_participants, replace=False)
        active = np.isin(np.arange(clients), sampled)
        # Only the links between two active clients remain.
        active_graph = topology.induced(working_graph, active)
        return ScheduledRound(
            round=round,
            phase="gossip",
            active=active,
            train=train_rounds is None or round <= train_rounds,
            weights=mixing.metropolis(active_graph),
            measure=round % eval_every == 0 or round == rounds,
            statistics=statistics and round == 1,
        )

    return map(step, _round_numbers(start_round, rounds, eval_every))


def server_steps(
    *,
    samples: Sequence[int],
    rounds: int,
    eval_every: int,
    average: str,
    train: bool = True,
    statistics: bool = False,
    restat: bool = False,
    serve: bool = False,
    start_round: int = 1,
) -> Iterator[ScheduledRound]:
    """Return the schedule of rounds for server-based training in which all clients participate.

    `samples` has each client's number of training samples. `average` weights the client models by
    these ("samples") or equally ("uniform"), or leaves each client its own model ("none").

    With `statistics`, clients send feature statistics in round `rounds`. `restat` appends a round
    without training, in which they send them again for the final model. With `serve`, the server
    trains a final model after the very last round.
    """
    num_clients = len(samples)
    last_round = rounds + 1 if restat else rounds
    if average not in ("samples", "uniform", "none"):
        raise ValueError(
            f"regime.average={average}: unknown weighting of client models; use samples, uniform "
            "or none"
        )
    client_weights = (
        np.asarray(samples, dtype=np.float64) if average == "samples" else np.ones(num_clients)
    )
    if not client_weights.sum() > 0:
        raise ValueError(
            "samples: all sample counts are zero, so the clients cannot be weighted; at least one "
            "client must have training samples"
        )
    # All clients receive the server's average, so all rows of the mixing matrix are equal. Without
    # averaging, the identity matrix leaves each client its own model.
    weights = (
        np.eye(num_clients)
        if average == "none"
        else np.tile(client_weights / client_weights.sum(), (num_clients, 1))
    )
    return (
        ScheduledRound(
            round=round,
            phase="restat" if round > rounds else "server",
            active=np.ones(num_clients, dtype=bool),
            train=train and round <= rounds,
            weights=weights,
            measure=round % eval_every == 0 or round == last_round,
            statistics=statistics and round >= rounds,
            serve=serve and round == last_round,
            messages=0 if average == "none" else num_clients,
        )
        for round in _round_numbers(start_round, last_round, eval_every)
    )


def _round_numbers(start: int, total: int, eval_every: int) -> range:
    for name, value in (("rounds", total), ("eval_every", eval_every)):
        if value < 1:
            raise ValueError(f"{name}={value}: this number of rounds must be at least 1")
    if not 1 <= start <= total + 1:
        raise ValueError(
            f"start_round={start}: the first round to run must be between 1 and {total + 1}"
        )
    return range(start, total + 1)
