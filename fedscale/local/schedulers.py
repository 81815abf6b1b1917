"""The component for a scheduler of `torch.optim.lr_scheduler`, which `local.lr_schedule` selects.

The scheduler never sees a client's optimizer. It steps once per round on a stand-in with the same
options, and the training loops use the rate and momentum that it has set there. The values of a
round thus depend only on its number, whichever clients take part and wherever a run resumes.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from functools import lru_cache, partial
from inspect import Parameter
from types import FunctionType
from typing import Any, ClassVar, NamedTuple

from fedscale.core.containers.mappings import without
from fedscale.core.factories import CallableComponent, component_from_callable, parameters
from fedscale.core.lazy import torch
from fedscale.core.part import ConfigError, Part, RunSettings
from fedscale.local.base import training_rounds
from fedscale.local.optimizers import Optimizer
from fedscale.local.torch_trials import fixed_generators
from fedscale.tasks.metrics.options import option_types

_ROUNDS = "rounds"
"""The parameter in which a function receives the number of rounds that the schedule spans."""


class ScheduledRound(NamedTuple):
    """What a scheduler has set for one round."""

    lr: float
    settings: Mapping[str, float]
    """The optimizer's settings that it has changed: `momentum` or `beta1`."""


class Scheduler(Part):
    """A PyTorch scheduler. Select it with `local.lr_schedule=FILE.py:FUNCTION`.

    The function's optional parameters are this component's settings.
    """

    slot: ClassVar[str] = "scheduler"
    others: ClassVar[str] = "or a function that takes an optimizer and returns its scheduler"
    cohort_aware: ClassVar[bool] = True

    @classmethod
    def class_for(cls, found: Any) -> type[Part] | None:
        """Return the component class for a function or class that builds a scheduler, or None."""
        inner = found.func if isinstance(found, partial) else found
        is_factory = isinstance(inner, FunctionType | type) and bool(parameters(found))
        return _wrap(found) if is_factory else None

    @property
    def label(self) -> str:
        """The value of `local.lr_schedule`, which differs from that of any built-in schedule."""
        name = self.display_name
        return name if ":" in name else f"{name}()"

    @property
    def as_setting(self) -> str:
        """The setting that selects this scheduler."""
        return f"local.lr_schedule={self.label}"

    @property
    def reads_rounds(self) -> bool:
        """Whether the schedule depends on the number of rounds."""
        return False

    def _build(self, optimizer: torch.optim.Optimizer, rounds: int) -> Any:
        raise TypeError("it needs a function, as in local.lr_schedule=FILE.py:FUNCTION")

    def unused_slots(self, run: dict[str, Any]) -> tuple[str, ...]:
        """Return this component's own slot if the run does not train."""
        others = without(run, self.slot).values()
        is_unused = any("local" in part.unused_slots(run) for part in others)
        return (self.slot,) if is_unused else ()

    def check(self, run: RunSettings) -> None:
        """Compute the whole schedule, and reject one that the run cannot follow."""
        needs = run.algorithm.needs if run.algorithm else frozenset()
        _schedule(run, run.local.rate("prompts", 1))
        reaches_zero = any(not values.lr for values in _schedule(run, run.local.rate("", 1)))
        # Such a method divides the change that gossip has made by the rate.
        if run.algorithm and reaches_zero and {"gossip", "plain steps"} <= needs:
            raise ConfigError(
                f"{self.as_setting}: this scheduler sets the learning rate to 0, by which "
                f"{run.algorithm.as_setting} divides; keep the rate positive"
            )
        if "momentum" not in scheduled_settings(run):
            return
        remedy = "pass cycle_momentum=False to the scheduler"
        if not run.optimizer.momentum:
            raise ConfigError(
                f"{self.as_setting}: this scheduler changes the momentum, but the optimizer has "
                f"none; set optimizer.momentum=0.9, or {remedy}"
            )
        if run.algorithm and "mean gradients" in needs:
            raise ConfigError(
                f"{self.as_setting}: this scheduler changes the momentum, which "
                f"{run.algorithm.as_setting} takes to be constant; {remedy}"
            )


class _FunctionScheduler(CallableComponent, Scheduler):
    """A scheduler that a user's function builds."""

    @property
    def reads_rounds(self) -> bool:
        """Whether the function takes the number of rounds."""
        bound = getattr(self.source[0], "keywords", {})
        return _ROUNDS in parameters(self.source[0]) and _ROUNDS not in bound

    def _build(self, optimizer: torch.optim.Optimizer, rounds: int) -> Any:
        length = {_ROUNDS: rounds} if self.reads_rounds else {}
        return self.source[0](optimizer, **length, **self.options)


@lru_cache(maxsize=256)
def _wrap(make: Callable[..., Any]) -> type[Part]:
    first, *_ = parameters(make)
    supplied = (first, _ROUNDS)
    types = option_types(without(parameters(make), *supplied), is_sklearn=False)
    return component_from_callable(_FunctionScheduler, make, supplied, types)


def scheduled_round(run: RunSettings, round: int, initial_lr: float) -> ScheduledRound:
    """Return the scheduler's values in a round or cycle, for an optimizer built with `initial_lr`.

    Like the built-in schedules, the scheduler starts after the warm-up.
    """
    schedule = _schedule(run, initial_lr)
    elapsed = round - 1 - run.local.warmup_rounds
    return schedule[min(max(elapsed, 0), len(schedule) - 1)]


def scheduled_settings(run: RunSettings) -> set[str]:
    """Return the names of the optimizer's settings that the run's scheduler, if any, changes."""
    if run.scheduler is None:
        return set()
    schedule = _schedule(run, run.local.rate("", 1))
    return {name for values in schedule for name in values.settings}


def _schedule(run: RunSettings, initial_lr: float) -> list[ScheduledRound]:
    rounds = max(1, training_rounds(run) - run.local.warmup_rounds)
    return _replay(run.scheduler, run.code("scheduler"), run.optimizer, initial_lr, rounds)


@lru_cache(maxsize=256)
def _replay(
    component: Scheduler, _code_hash: str, optimizer: Optimizer, initial_lr: float, rounds: int
) -> list[ScheduledRound]:
    """Step the scheduler through all rounds. The hash tells a function from its edited version."""
    options = {**optimizer._group_options, "lr": initial_lr}
    stand_in = _stand_in(options)
    schedule: list[ScheduledRound] = []
    try:
        with fixed_generators():
            scheduler = component._build(stand_in, rounds)
            _check_steps_alone(scheduler, stand_in)
            schedule.append(_current_values(stand_in, options))
            while len(schedule) < rounds:
                stand_in.step()  # PyTorch warns if the scheduler steps first.
                scheduler.step()
                schedule.append(_current_values(stand_in, options))
    except ConfigError as error:
        raise ConfigError(f"{component.as_setting}: {error}") from None
    except Exception as error:
        cause = " ".join(f"{type(error).__name__}: {error}".split())
        raise ConfigError(
            f"{component.as_setting}: the scheduler failed in round {len(schedule) + 1} of "
            f"{rounds} ({cause}); it must take an optimizer, and step once per round"
        ) from None
    return schedule


def _stand_in(options: dict[str, Any]) -> torch.optim.Optimizer:
    class StandIn(torch.optim.Optimizer):
        def step(self, closure: Any = None) -> Any:
            """Do nothing."""

    return StandIn([torch.zeros(1, device="cpu")], dict(options))


def _check_steps_alone(scheduler: Any, optimizer: torch.optim.Optimizer) -> None:
    """Reject anything but a scheduler of `optimizer` whose `step` needs no argument."""
    name = type(scheduler).__name__
    if scheduler is optimizer or not callable(getattr(scheduler, "step", None)):
        raise ConfigError(
            f"the function returned {name}, not a scheduler; return one, such as "
            "LambdaLR(optimizer, factor_of_round)"
        )
    if getattr(scheduler, "optimizer", optimizer) is not optimizer:
        raise ConfigError(
            f"this {name} controls another optimizer; build it for the function's first argument"
        )
    for parameter in parameters(scheduler.step).values():
        is_variadic = parameter.kind in (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)
        if parameter.default is Parameter.empty and not is_variadic:
            raise ConfigError(
                f"{name}.step() needs the argument {parameter.name}, but a schedule may depend "
                "only on the round; use a scheduler such as MultiStepLR"
            )


def _current_values(optimizer: torch.optim.Optimizer, initial: Mapping[str, Any]) -> ScheduledRound:
    (group,) = optimizer.param_groups
    lr = float(group["lr"])
    if not (math.isfinite(lr) and lr >= 0):
        raise ConfigError(f"the scheduler sets the learning rate {lr:g}; keep it at 0 or above")
    settings = {}
    for name, value in without(initial, "lr").items():
        if group[name] == value:
            continue
        if name == "momentum":
            settings["momentum"] = float(group[name])
        elif name == "betas" and tuple(group[name][1:]) == value[1:]:
            settings["beta1"] = float(group[name][0])
        else:
            raise ConfigError(
                f"the scheduler changes {name}; let it change only the rate and the momentum"
            )
    return ScheduledRound(lr, settings)
