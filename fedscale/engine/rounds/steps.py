"""Iterate over the rounds that a communication protocol plans, and validate each plan (`Step`).

The protocol, `run.regime`, may be the user's own code, so its mistakes are reported with the round
and the protocol's name.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import numpy as np

from fedscale.config import RunConfig
from fedscale.core.part import Step
from fedscale.core.payload import ClientStats
from fedscale.engine.errors import ClientFailedError, describe_exception
from fedscale.regimes.graphs.topology import NotConnectedError
from fedscale.regimes.timing.clock import Clock
from fedscale.regimes.timing.fleet import SimulationError

_ROW_SUM_TOLERANCE = 1e-6
"""The mixing weights of a client sum to 1 within this, which allows for rounding in float32."""


@contextmanager
def protocol_error_context(run: RunConfig, when: str) -> Iterator[None]:
    """Re-raise errors from the communication protocol's code with its name and source location.

    `when` starts the message, for example "round 3".

    Raises:
        ClientFailedError: the block raised anything other than NotConnectedError or
            SimulationError.
    """
    try:
        yield
    except NotConnectedError, SimulationError:
        raise
    except Exception as error:
        text = describe_exception(error)
        raise ClientFailedError(f"{when}, {run.regime.as_setting}: {text}") from error


def steps(
    run: RunConfig,
    client_stats: ClientStats,
    start: int,
    look: Callable[[], ClientStats] | None = None,
    clock: Clock | None = None,
) -> Iterator[Step]:
    """Yield the communication protocol's plan for each round from `start` on, after validating it.

    A plan (`Step`) specifies which clients train, their aggregation weights and whether to
    evaluate.

    Args:
        run: the run's configuration.
        client_stats: what the protocol knows about the clients, such as their sample counts.
        start: the number of the first round to yield.
        look: returns up-to-date per-client measurements; it is called before every step.
        clock: the time simulation, if any, which may drop slow clients or schedule updates.

    Raises:
        ClientFailedError: the protocol raised an exception or yielded an invalid step.
        NotConnectedError: no connected graph could be sampled for a round.
    """
    protocol = run.regime.as_setting  # For example, "regime.name=gossip".
    last_round = run.total_steps
    # A closed-form classifier head, such as ridge regression, needs the clients' feature statistics
    # before the first evaluation. A run that resumes has already been evaluated, so it has them.
    lacks_statistics = run.head.from_statistics and start <= 1
    # The protocol receives this dict once, and sees new measurements because it changes in place.
    current_stats = dict(client_stats)
    planned_steps: Iterator[Step] = iter(())
    for round in range(start, last_round + 1):
        if look is not None:
            current_stats.update(look())
        with protocol_error_context(run, f"round {round}"):
            # The iterator is created here, because that may need the first measurements and may
            # raise the protocol's errors.
            if round == start:
                planned_steps = (
                    clock.steps(current_stats, start)
                    if clock
                    else run.regime.steps(run, current_stats, start)
                )
            step = next(planned_steps, None)

        # A step caches the sparse forms of its `weights` and its mask `active` as `mixing` and
        # `cohort`. The protocol may have edited the arrays since, so an uncached copy is used.
        if isinstance(step, Step):
            step = step.replace()
        if invalid_value := _find_step_error(step, round, run.data.clients, run.regime.columns):
            raise ClientFailedError(
                f"round {round}, {protocol}: the protocol's steps() yielded {invalid_value}; "
                "correct that method so that it yields one valid fs.Step per round"
            )
        assert step is not None
        step = step.replace(weights=step.mixing, active=step.cohort)  # Keep only the sparse forms.

        step = _with_evaluation_decided(run, step, round, last_round)

        if step.describe:  # The clients compute their feature statistics in this step.
            lacks_statistics = False
        if step.measure and lacks_statistics:
            raise ClientFailedError(
                f"round {round}, {protocol}: {run.head.as_setting} needs statistics of the "
                "clients' features to compute its classifier, but none exist yet; make the "
                "protocol's steps() method yield a Step with describe=True before the first "
                "evaluation"
            )
        # Training-free methods, such as AFL, skip training whatever the protocol has planned.
        yield step if run.trains else step.replace(train=False)


def _with_evaluation_decided(run: RunConfig, step: Step, round: int, last_round: int) -> Step:
    """Return the plan with `measure`, which says whether to evaluate, set to True or False.

    A protocol that sets it to None leaves the decision to `eval_every`.
    """
    is_last_round = round == last_round
    if step.measure is None:
        return step.replace(measure=round % run.eval_every == 0 or is_last_round)
    if is_last_round and not step.measure:
        raise ClientFailedError(
            f"round {round}, {run.regime.as_setting}: the last step must have measure=True so that "
            "the final model is evaluated; set it on the last Step that steps() yields"
        )
    return step


def _find_step_error(
    step: object, round: int, num_clients: int, declared_columns: tuple[str, ...]
) -> str:
    """Explain why a protocol's `Step` (its plan for a round) is invalid; return "" if valid."""
    if step is None:
        return "nothing, although total() announced more rounds"
    if not isinstance(step, Step):
        return f"{type(step).__name__}, not a Step"
    if step.round != round:
        return f"round {step.round} instead of round {round}"
    # A step's `notes` are values for the result columns that the protocol has declared.
    if undeclared := sorted(set(step.notes) - set(declared_columns)):
        return f"the note {undeclared[0]!r}, which is not among the columns {declared_columns}"

    # Reading `step.weights` or `step.active` would convert a sparse value to a dense array, so they
    # are read through `vars`. The weights are a mixing matrix or, for a server, a single row.
    shape = np.shape(vars(step)["weights"])
    if shape not in ((num_clients, num_clients), (num_clients,)):
        return f"weights of shape {shape}, not ({num_clients}, {num_clients})"
    active = vars(step)["active"]
    is_sparse = hasattr(active, "toarray")
    if not is_sparse:
        active = np.asarray(active)
    if active.shape != (num_clients,) or active.dtype != bool:
        return f"an active mask of {active.dtype} {active.shape}, not bool ({num_clients},)"
    return _find_weight_error(step)


def _find_weight_error(step: Step) -> str:
    """Explain why a step's mixing weights, which have a valid shape, are invalid; or return ""."""
    # The server's weights and the mask `step.cohort` of active clients are sparse vectors, whose
    # `ids` are the clients with a non-zero value. Without a server, `step.mixing.row` is None.
    server_weights = step.mixing.row
    if server_weights is not None and len(server_weights.ids) == 0 and len(step.cohort.ids) == 0:
        return ""  # The server has sampled no client, so its weights need not sum to 1.

    sums = step.mixing.row_sums()
    errors = np.nan_to_num(np.abs(sums - 1), nan=np.inf)
    if errors.max() > _ROW_SUM_TOLERANCE:
        worst = errors.argmax()
        return f"weights whose row {worst} sums to {sums[worst]:g}, not to 1"

    # A client whose model others receive must be active. `degrees.values` has the number of such
    # receivers for each of the clients `degrees.ids`.
    degrees = step.mixing.out_degrees
    is_sender = degrees.values > 0
    is_active = step.cohort.at(degrees.ids)  # `at` looks up the values of the given clients.
    inactive_senders = degrees.ids[is_sender & ~is_active]
    if len(inactive_senders):
        return f"a weight on client {inactive_senders[0]}, which is not active"
    return ""
