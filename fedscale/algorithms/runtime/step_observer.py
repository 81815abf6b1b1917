"""Observe the steps of all optimizers while the hooks of an `Algorithm` run.

A hook may use the optimizer from `client.optimizer()`, or build one itself. Either way, the run
reports the number of steps, and warns if they have ignored one of its conditions. A condition is a
training setting that all compared methods should follow, such as "optimizer.weight_decay".
"""

from __future__ import annotations

from typing import Any

import torch

from fedscale.algorithms.runtime.effort import SCHEDULE, WEIGHT_DECAY
from fedscale.algorithms.runtime.environment import Environment
from fedscale.algorithms.runtime.opacus_use import record_step
from fedscale.algorithms.runtime.optimizers import parameters_in
from fedscale.algorithms.runtime.parties import Party
from fedscale.algorithms.runtime.rates import is_earlier_rate


class StepObserver:
    """Records optimizer steps for the client or server whose hook is running.

    `HookCaller` registers `before_step` and `after_step` with PyTorch, and sets `party`.
    """

    def __init__(self, environment: Environment) -> None:
        self.run = environment.run
        self.conditions = environment.conditions
        self._context = environment.context
        self.party: Party | None = None  # It is None between the calls of hooks.
        self._had_state_before_step = False

    def before_step(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        """Note whether an optimizer has state, such as momentum, before it takes a step."""
        self._had_state_before_step = any(optimizer.state.values())
        if self.party is not None and (corrected := self.party._corrected_steps):
            corrected.refuse_own_step(optimizer, vars(self.party).get("model"))

    def after_step(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        """Count an optimizer's step, and record which of the run's conditions it has applied."""
        party = self.party
        if party is None:  # The step was taken outside a hook.
            return
        # Everything below is written to `activity`, the record of this hook call. The engine reads
        # it afterwards for the results, the simulated time and the warnings.
        activity = party._activity

        # 1. Count the step and its weights. `count_weights` keeps the largest number so far.
        groups = optimizer.param_groups
        activity.steps += 1
        parameters = parameters_in(groups)
        stepped = (parameter for parameter in parameters if parameter.grad is not None)
        num_stepped = sum(parameter.numel() for parameter in stepped)
        activity.meter.count_weights(num_stepped)
        record_step(activity, parameters)
        # A server's optimizer, or one for a few auxiliary weights, may have its own settings.
        if party._is_in_client_update() and num_stepped > self._context._num_weights / 2:
            self._record_overrides(party, optimizer)

        # 2. Record the applied conditions. Suppose that the run has a weight decay of 0.01.
        enabled_conditions = self.conditions.active_conditions
        is_built_by_fedscale = optimizer in activity.optimizers.values()
        if is_built_by_fedscale:
            # An optimizer from `client.optimizer()` was built with that weight decay. It counts as
            # applied unless the hook has set another value in all parameter groups.
            self.conditions.record_fedscale_optimizer_step(optimizer, activity.effort)
            return
        # The hook has built the optimizer itself, as with `torch.optim.SGD(...)`. The weight decay
        # counts as applied only if a parameter group has the same value, 0.01.
        self.conditions.record_user_optimizer_step(optimizer)

        # 3. Such an optimizer may have lost the momentum of earlier calls, in which case this step
        # has created its state. The engine warns about that if the hook runs once per mini-batch.
        started_without_momentum = not self._had_state_before_step and any(optimizer.state.values())
        activity.has_new_optimizer_state |= started_without_momentum

        # 4. It may also have left the run's learning rate schedule. A sign of that is a first step
        # with another rate than the one that was passed to the optimizer's constructor.
        built_rate = optimizer.defaults.get("lr")
        used_rate = groups[0].get("lr")
        should_check_rate = activity.steps == 1 and SCHEDULE in enabled_conditions
        if should_check_rate and used_rate != built_rate:
            self._detect_restored_rate(party, built_rate, used_rate)

    def _record_overrides(self, party: Party, optimizer: torch.optim.Optimizer) -> None:
        """Record the rate of a step that trains the client's model, and any added weight decay."""
        party._record_rate(optimizer)
        if self.run.optimizer.weight_decay:
            return
        if any(group.get("weight_decay") for group in optimizer.param_groups):
            party._activity.effort.violated.add(WEIGHT_DECAY)

    def _detect_restored_rate(self, party: Party, built_rate: Any, used_rate: Any) -> None:
        """Record it if a hook has undone the learning rate schedule by accident.

        Suppose that the rate was 0.1 in round 1 and is 0.05 now. The hook builds an optimizer with
        0.05 (`built_rate`), and then calls `load_state_dict` to recover its momentum from round 1.
        That also restores the old rate, so the step uses 0.1 (`used_rate`).
        """
        was_built_on_schedule = built_rate == party._scheduled_rate()
        if was_built_on_schedule and is_earlier_rate(self.run, party._step, used_rate):
            # The run warns the user about the conditions in the set `violated`.
            party._activity.effort.violated.add(SCHEDULE)
