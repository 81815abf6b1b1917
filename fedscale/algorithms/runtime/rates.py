"""Look up the learning rates that the run's schedule gives an `Algorithm`'s clients.

`step` is the engine's plan of the current exchange, which has the round. In protocols such as
SSD-FL, it also has a cycle, a group of rounds that share one rate. Otherwise, the cycle is 0.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from fedscale.core.part import RunSettings, Step
from fedscale.local.sgd import learning_rates

ORDINARY_WEIGHT = ""
"""The parameter name with which the run's general learning rate is looked up.

Rates are looked up by name, because some parameters, such as "prompts", have a rate of their own.
No such parameter has the empty name.
"""


def current_rates(run: RunSettings, step: Step, names: Sequence[str]) -> dict[str, float]:
    """Return the current learning rate for each parameter name."""
    inputs: Any = _RateInputs(run, step)
    # `initialize` runs in round 0, and gets the rates of round 1.
    return learning_rates(run.local, names, max(1, step.round), inputs)


def is_earlier_rate(run: RunSettings, step: Step, rate: float) -> bool:
    """Return whether `rate` is the general learning rate of an earlier round."""
    current_period = step.cycle or step.round  # The rate is constant within a period.
    # `learning_rates` returns the rate of the period that it is given only if the step's cycle
    # is 0. Otherwise, it would return the current cycle's rate for every period.
    inputs: Any = _RateInputs(run, step.replace(cycle=0))
    earlier_rates = (
        learning_rates(run.local, [ORDINARY_WEIGHT], period, inputs)[ORDINARY_WEIGHT]
        for period in range(1, current_period)
    )
    return rate in earlier_rates


class _RateInputs(NamedTuple):
    """What `learning_rates` needs to know about the run and the current round.

    That function is written for the engine's `Clients` objects, but reads only these two of their
    attributes, so this tuple can be passed in place of one.
    """

    run: RunSettings
    step: Step
