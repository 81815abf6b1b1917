"""Derive a round's learning rates, and any scheduled momentum, from the training settings.

`Local` has the settings of local training, and `local.rate` applies their exponential decay.
`clients.step` is the plan of the round. Some protocols, such as SSD-FL, group rounds into cycles.
"""

from __future__ import annotations

from collections.abc import Sequence

from fedscale.core.part import Clients, RunSettings, Step
from fedscale.local import torch_trials
from fedscale.local.base import MIN_FACTOR, Local, schedule_factor, training_rounds
from fedscale.local.optimizers import Optimizer
from fedscale.local.schedulers import scheduled_round


def learning_rates(
    local: Local, names: Sequence[str], round: int, clients: Clients | None
) -> dict[str, float]:
    """Return each parameter's current learning rate, after warm-up, decay and scheduling."""
    if clients is None or (local.lr_schedule == "constant" and not local.warmup_rounds):
        period = (clients and clients.step.cycle) or round
        return {name: local.rate(name, period) for name in names}
    period = clients.step.cycle or round  # Protocols with cycles change the rate once per cycle.
    return scheduled_rates(clients.run, local, names, period)


def scheduled_rates(
    run: RunSettings, local: Local, names: Sequence[str], period: int, position: int | None = None
) -> dict[str, float]:
    """Return each parameter's learning rate in a round or cycle, or at a position in it."""
    factor = schedule_factor(local, period, training_rounds(run))
    rates = {name: factor * local.rate(name, period) for name in names}
    if run.scheduler is None:
        return rates
    return {
        name: rate * max(MIN_FACTOR, scheduler_factor(run, period, name, position))
        for name, rate in rates.items()
    }


def scheduler_factor(
    run: RunSettings, period: int, name: str = "", position: int | None = None
) -> float:
    """Return the factor by which a PyTorch scheduler, if any, scales a parameter's rate."""
    initial_lr = run.local.rate(name, 1)
    if run.scheduler is None or not initial_lr:
        return 1.0
    return scheduled_round(run, period, initial_lr, position).lr / initial_lr


def general_rate(run: RunSettings, step: Step) -> float:
    """Return the learning rate in `step` of all parameters but those with their own, as prompts."""
    period = step.cycle or step.round
    factor = schedule_factor(run.local, period, training_rounds(run))
    return factor * run.local.rate("", period) * scheduler_factor(run, period)


def reported_rate(run: RunSettings, step: Step) -> float:
    """Return `general_rate`, or the highest rate if no group of the user's optimizer has that."""
    rate = general_rate(run, step)
    initial_lr = run.local.rate("", 1)
    # A scheduler's factor is that of this group already.
    if run.scheduler is not None or not (initial_lr and run.optimizer._has_own_groups):
        return rate
    return rate * torch_trials.leading_rate(run.optimizer, initial_lr) / initial_lr


def scheduled_optimizer(run: RunSettings, period: int, position: int | None = None) -> Optimizer:
    """Return the run's optimizer with the momentum that its scheduler has set, if any."""
    optimizer: Optimizer = run.optimizer
    if run.scheduler is None:
        return optimizer
    values = scheduled_round(run, period, run.local.rate("", 1), position)
    return optimizer.model_copy(update=values.settings) if values.settings else optimizer
