"""Derive a round's learning rates from the training settings.

`Local` has the settings of local training, and `local.rate` applies their exponential decay.
`clients.step` is the plan of the round. Some protocols, such as SSD-FL, group rounds into cycles.
"""

from __future__ import annotations

from collections.abc import Sequence

from fedscale.core.part import Clients
from fedscale.local.base import Local, schedule_factor, training_rounds


def learning_rates(
    local: Local, names: Sequence[str], round: int, clients: Clients | None
) -> dict[str, float]:
    """Return each parameter's current learning rate, after warm-up, decay and scheduling."""
    factor: float = 1
    if clients is not None:
        if clients.step.cycle:  # Protocols with cycles change the rate once per cycle.
            round = clients.step.cycle
        if local.warmup_rounds or local.lr_schedule != "constant":
            factor = schedule_factor(local, round, training_rounds(clients.run))
    return {name: factor * local.rate(name, round) for name in names}
