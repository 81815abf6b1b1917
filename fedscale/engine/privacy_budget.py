"""Fill the column `privacy_epsilon` in runs whose clients spend different budgets.

Such a run's budget is the largest that any client has spent so far. The clients' values come from
the accountant of DP-SGD, or from a user's code that logs them.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

from fedscale.engine.client_actors import Pool
from fedscale.engine.warm_start.privacy_history import Training
from fedscale.local.poisson import uses_dp_sgd
from fedscale.updates.sample_accountant import SampleAccountant

if TYPE_CHECKING:
    from fedscale.engine.context import RunContext
    from fedscale.engine.worker import ClientWorker

EPSILON = "privacy_epsilon"
UNVERIFIED = (
    "privacy_epsilon is the largest value that the method has logged so far, and is not verified"
)

_Rows = list[dict[str, Any]]


def describe_privacy(worker: ClientWorker) -> tuple[list[Training], int | None]:
    """Return the trainings of the run's final weights, and any fresh seed of its private draws."""
    context = worker.context
    history = context._privacy_history
    own = Training.of(context.run.flat())
    if uses_dp_sgd(context.run):
        own = own._replace(noisy_steps=_new_accountant(context).planned_steps())
    return [*history.earlier, own], context._fresh_seed


def _new_accountant(context: RunContext) -> SampleAccountant:
    return SampleAccountant(context.run, context.partition.sizes, context._privacy_history.composed)


def add_sample_level_budget(pool: Pool, round_rows: _Rows, client_rows: _Rows) -> None:
    """Add DP-SGD's columns to the rows of consecutive rounds, and to the last one's clients."""
    steps_by_round = {row["round"]: row["gradient_steps"] for row in round_rows}
    ids = [row["client"] for row in client_rows]
    # A worker does the accounting, because Opacus would import PyTorch into the orchestrator.
    columns = pool.get(pool.call(0, _account, steps_by_round, ids))
    for row, new_columns in zip([*round_rows, *client_rows], columns, strict=True):
        row.update(new_columns)


def _account(worker: ClientWorker, steps_by_round: dict[int, int], ids: list[int]) -> _Rows:
    """Return the columns of each round, followed by those of each client."""
    context = worker.context
    first_round = min(steps_by_round)
    accountant = context.cache.get("sample accountant")
    if accountant is None or accountant.round >= first_round:  # Rounds repeat after a lost worker.
        accountant = _new_accountant(context)
        context.cache["sample accountant"] = accountant
    while accountant.round < first_round - 1:
        accountant.advance()

    columns: _Rows = []
    for round, steps_taken in steps_by_round.items():
        steps_counted = accountant.advance()
        if steps_taken != steps_counted:
            raise RuntimeError(
                f"round {round}: the clients took {steps_taken} steps, but the privacy accountant "
                f"counted {steps_counted}, so ε would be wrong; please report this as a bug"
            )
        epsilon = accountant.largest_epsilon
        columns.append({EPSILON: None if math.isnan(epsilon) else epsilon})
    for client in ids:
        multiplier = float(accountant.multipliers[client])
        columns.append({EPSILON: accountant.epsilon(client), "privacy_noise": multiplier})
    return columns


def accumulate_logged_budget(
    largest: float | None, round_rows: _Rows, client_rows: _Rows
) -> float | None:
    """Give each round the largest ε that has been logged so far, and return the last of these.

    `largest` is the result for the earlier rounds, and None if nothing has been logged.
    """
    for row in round_rows:
        values = [largest, row.get(EPSILON)]
        if row is round_rows[-1]:  # An evaluation reports the mean of what its hooks have logged.
            values += [client.get(EPSILON) for client in client_rows]
        if known := [value for value in values if value is not None and not math.isnan(value)]:
            largest = row[EPSILON] = max(known)
    return largest
