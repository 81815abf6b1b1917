"""Apply a run's schedule to each step of a client, and to each of its parameter groups.

As in a PyTorch loop, a group starts at the rate that it has when the optimizer is built with
`local.lr`. The scheduler changes that rate, and the warm-up, the decay and a built-in schedule
multiply it.

A round has `scheduler.steps_per_round` positions in the schedule, and `position` spreads a client's
steps evenly over them. All clients thus pass through the same part of the schedule in a round,
whatever their sizes, and whether or not they have trained before.
"""

from __future__ import annotations

import weakref
from collections.abc import Mapping, Sequence
from functools import cache, cached_property, lru_cache
from typing import Any

from fedscale.core.lazy import torch
from fedscale.core.part import RunSettings
from fedscale.local import torch_trials
from fedscale.local.base import MIN_FACTOR, schedule_factor, training_rounds
from fedscale.local.optimizers import SGD, Optimizer
from fedscale.local.schedulers import group_schedule, in_round, scheduled_settings
from fedscale.local.sgd import scheduled_optimizer, scheduled_rates
from fedscale.local.torch_trials import GroupOptions, Layout

_RATE_NAMES = ("prompts", "")
"""Prompts may have their own rate. All other parameters have that of the empty name."""


class RoundSchedule:
    """A run's schedule in one round or cycle.

    Attributes:
        num_positions: how often the scheduler steps in this round.
    """

    def __init__(self, run: RunSettings, period: int, batch: tuple[int, int] = (0, 0)) -> None:
        """`batch` is (number from 1, total) if the clients mix after every mini-batch."""
        self.run = run
        self._batch = batch
        self.period = period
        self.num_positions: int = run.scheduler.steps_per_round if run.scheduler else 1
        self._optimizers: dict[int | None, Optimizer] = {}
        self._rates: dict[tuple[int | None, tuple[str, ...]], dict[str, float]] = {}

    @property
    def varies(self) -> bool:
        """Whether the values change within the round."""
        return self.num_positions > 1

    @cached_property
    def cycled_options(self) -> list[str]:
        """The options of a parameter group that the scheduler changes besides the rate."""
        return ["betas" if name == "beta1" else name for name in scheduled_settings(self.run)]

    def position(self, index: int, num_steps: int) -> int:
        """Return the position of a client's step `index`, from 0, among its `num_steps`."""
        number, total = self._batch
        if number:  # Each call takes one of the round's steps.
            index, num_steps = number - 1, total
        return min(index * self.num_positions // max(1, num_steps), self.num_positions - 1)

    def optimizer(self, position: int | None = None) -> Optimizer:
        """Return the run's optimizer with the momentum of a position, or of the round's start."""
        if position not in self._optimizers:
            self._optimizers[position] = scheduled_optimizer(self.run, self.period, position)
        return self._optimizers[position]

    def rates(self, names: Sequence[str], position: int | None = None) -> dict[str, float]:
        """Return each parameter's rate at a position, or its mean over the round."""
        key = position, tuple(names)
        if key not in self._rates:
            run = self.run
            self._rates[key] = scheduled_rates(run, run.local, names, self.period, position)
        return self._rates[key]

    def effective_steps(self, steps: torch.Tensor) -> torch.Tensor:
        """Return how far SGD moves a weight with the gradient 1, over the round's mean rate."""

        @cache
        def reach(num_steps: int) -> float:
            distance = 0.0
            buffer = 0.0
            for index in range(num_steps):
                position = self.position(index, num_steps)
                optimizer = self.optimizer(position)
                sgd = getattr(optimizer, "_equivalent_sgd", optimizer)
                if not isinstance(sgd, SGD):  # No method asks for another optimizer's number.
                    return num_steps
                buffer = sgd.momentum * buffer + 1
                direction = 1 + sgd.momentum * buffer if sgd.nesterov else buffer
                distance += self.rates([""], position)[""] * direction
            return distance / self.rates([""])[""]

        return torch.tensor([reach(count) for count in steps.tolist()], dtype=torch.float32)


class GroupSchedule:
    """Sets the options of one `torch.optim` optimizer's groups."""

    def __init__(
        self,
        schedule: RoundSchedule,
        given: Sequence[Mapping[str, Any]],
        model: torch.nn.Module | None = None,
    ) -> None:
        """Read the `given` groups, with the round's rates, before the optimizer is built."""
        self._schedule = schedule
        self._names: list[str | None] = []
        self._own_groups: list[list[GroupOptions]] = []
        has_own_groups = schedule.run.optimizer._has_own_groups
        if not (has_own_groups or schedule.varies):
            return
        names = {rate: name for name, rate in schedule.rates(_RATE_NAMES).items()}
        # A group without a name has a rate that a hook has stated, and follows no schedule.
        self._names = [names.get(group["lr"]) for group in given]
        if has_own_groups and None not in self._names:
            self._own_groups = self._schedule_own_groups(given, model)

    def _schedule_own_groups(
        self, given: Sequence[Mapping[str, Any]], model: torch.nn.Module | None
    ) -> list[list[GroupOptions]]:
        """Return, for each position, the options of the groups that the user's code forms."""
        run = self._schedule.run
        period = self._schedule.period
        local = run.local
        groups = tuple(
            (local.rate(name or "", 1), tuple(tuple(each.shape) for each in group["params"]))
            for name, group in zip(self._names, given, strict=True)
        )
        layout = Layout(groups)
        if run.optimizer._takes_model and model is not None:
            names = tuple(name for name, _ in model.named_parameters())
            layout = Layout(groups, names, weakref.ref(model))
        initial = _initial_options(run.optimizer, run.code("optimizer"), layout)
        positions = [initial]
        if run.scheduler is not None:
            positions = in_round(group_schedule(run, layout), run, period)
        _check_one_rate(run, [initial, *positions])
        factor = schedule_factor(local, period, training_rounds(run)) * local.decay ** (period - 1)
        if run.scheduler is None and factor == 1:
            return []
        return [
            [
                group | {"lr": factor * max(group["lr"], MIN_FACTOR * start["lr"])}
                for group, start in zip(options, initial, strict=True)
            ]
            for options in positions
        ]

    def apply(self, optimizer: torch.optim.Optimizer, position: int = 0) -> None:
        """Give the optimizer's groups the options of a position in the round."""
        if self._own_groups:
            for group, options in zip(
                optimizer.param_groups, self._own_groups[position], strict=True
            ):
                group.update(options)
        elif self._schedule.varies and not self._schedule.run.optimizer._has_own_groups:
            rates = self._schedule.rates(_RATE_NAMES, position)
            momenta = self._schedule.optimizer(position)._group_options
            for group, name in zip(optimizer.param_groups, self._names, strict=False):
                if name is not None:
                    group["lr"] = rates[name]
                    group |= {key: momenta[key] for key in self._schedule.cycled_options}


def _check_one_rate(run: RunSettings, positions: list[list[GroupOptions]]) -> None:
    """Repeat the configuration's check on the real model, whose names may form other groups."""
    methods = [part for part in run.parts if part.needs & torch_trials.SGD_TAGS]
    if not (methods and run.optimizer._takes_model):
        return
    differ = any(group != groups[0] for groups in positions for group in groups)
    if differ or positions[0][0]["lr"] != run.local.rate("", 1):
        raise ValueError(
            f"{run.optimizer.as_setting}: a parameter group has its own learning rate or momentum, "
            f"but {methods[0].as_setting} divides all changes by local.lr; use lr in every group"
        )


@lru_cache(maxsize=256)
def _initial_options(settings: Optimizer, _code_hash: str, layout: Layout) -> list[GroupOptions]:
    return torch_trials.group_options(torch_trials.build_for(settings, layout))
