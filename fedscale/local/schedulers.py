"""The component for a scheduler of `torch.optim.lr_scheduler`, which `local.lr_schedule` selects.

The scheduler is stepped through all rounds in advance, on an optimizer with the same parameter
groups as a client's. The values of a round thus depend only on its number, whichever clients take
part and wherever a run resumes. A round has `steps_per_round` positions in the schedule, over which
`group_schedules.py` spreads a client's steps.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import lru_cache, partial
from inspect import Parameter
from itertools import count, islice
from types import FunctionType
from typing import Annotated, Any, ClassVar, NamedTuple, cast

from pydantic import Field

from fedscale.core.containers.mappings import without
from fedscale.core.factories import CallableComponent, component_from_callable, parameters
from fedscale.core.lazy import torch
from fedscale.core.part import ConfigError, Part, RunSettings
from fedscale.data import stored_runs
from fedscale.local import torch_trials
from fedscale.local.base import training_rounds
from fedscale.local.optimizers import SGD, Adam, AdamW, Optimizer
from fedscale.local.torch_trials import GroupOptions, Layout, fixed_generators
from fedscale.tasks.metrics.options import option_types

_ROUNDS = "rounds"
"""The parameter in which a function receives the number of rounds that the schedule spans."""
_STEPS = "steps_per_round"
_StepsPerRound = Annotated[int, Field(ge=1, le=100_000)]
MAX_POSITIONS = 1_000_000
"""The longest schedule. Stepping through it takes about a minute."""
_MIN_JUDGED_ROUNDS = 5
"""A shorter run is a trial, which may well end within its warm-up."""
_EVIDENT_RATIO = 10
"""A warm-up that lasts this many times as long as the run does not count rounds."""
_MAX_LOOK_AHEAD = 20_000


class ScheduledRound(NamedTuple):
    """What a scheduler has set for one round, or for one position in it."""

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

    steps_per_round: _StepsPerRound = 1
    """How often the scheduler steps in a round. For one that steps after every mini-batch, this is
    your project's batches per epoch. Each client spreads its own steps evenly over them."""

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
        if _scheduled_rounds(run) * self.steps_per_round > MAX_POSITIONS:
            raise ConfigError(
                f"scheduler.{_STEPS}={self.steps_per_round}: the schedule has over "
                f"{MAX_POSITIONS:,} steps; lower this setting or rounds"
            )
        _schedule(run, run.local.rate("prompts", 1))
        if self.steps_per_round > 1:
            self._check_steps_within_rounds(run)
        self._check_unit(run)
        self._check_one_rate(run)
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
        if not getattr(run.optimizer, "momentum", True):
            raise ConfigError(
                f"{self.as_setting}: this scheduler changes the momentum, but the optimizer has "
                f"none; set optimizer.momentum=0.9, or {remedy}"
            )
        if run.algorithm and "mean gradients" in needs:
            raise ConfigError(
                f"{self.as_setting}: this scheduler changes the momentum, which "
                f"{run.algorithm.as_setting} takes to be constant; {remedy}"
            )

    def _check_steps_within_rounds(self, run: RunSettings) -> None:
        """Reject the methods that need a rate or a momentum that is constant within a round."""
        setting = f"scheduler.{_STEPS}={self.steps_per_round}"
        remedy = f"set scheduler.{_STEPS}=1, and let the scheduler count rounds"
        methods = [part for part in run.parts if part.needs & torch_trials.SGD_TAGS]
        has_prompt_rate = run.local.rate("prompts", 1) != run.local.rate("", 1)
        for method in methods:
            if method is run.algorithm or has_prompt_rate:
                raise ConfigError(
                    f"{setting}: {method.as_setting} takes the learning rate to be constant "
                    f"within a round; {remedy}"
                )
        is_standard = type(run.optimizer) in (SGD, Adam, AdamW)
        if scheduled_settings(run) and not (is_standard or run.optimizer._builds_torch_optimizer):
            raise ConfigError(
                f"{setting}: {run.optimizer.as_setting} cannot change its momentum within a "
                "round; pass cycle_momentum=False to the scheduler"
            )

    def _check_unit(self, run: RunSettings) -> None:
        """Reject a schedule that evidently counts more steps than the run takes."""
        replay = _replay_of(run, _trial_layout(run, run.local.rate("", 1)))
        if replay.rounds < _MIN_JUDGED_ROUNDS or stored_runs.is_restoring.get():
            return
        if _stays_in_warm_up(replay):
            raise ConfigError(
                f"{self.as_setting}: its warm-up lasts over {_EVIDENT_RATIO * replay.length:,} "
                f"steps, but the scheduler steps only {replay.length:,} times; if it counts "
                f"mini-batches, set scheduler.{_STEPS} to your project's batches per epoch"
            )

    def _check_one_rate(self, run: RunSettings) -> None:
        """Reject a schedule from which a method could not recover the gradients."""
        methods = [part for part in run.parts if part.needs & torch_trials.SGD_TAGS]
        if not methods:
            return
        schedule = group_schedule(run, _trial_layout(run, run.local.rate("", 1)))
        if any(group != groups[0] for groups in schedule for group in groups):
            raise ConfigError(
                f"{self.as_setting}: this scheduler treats the parameter groups differently, but "
                f"{methods[0].as_setting} divides all changes by one rate; give them one schedule"
            )
        if "momentum" in scheduled_settings(run) and not hasattr(run.optimizer, "momentum"):
            raise ConfigError(
                f"{self.as_setting}: this scheduler changes the momentum, which "
                f"{methods[0].as_setting} must know; give the optimizer a parameter momentum"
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
        if _STEPS in parameters(self.source[0]):
            length[_STEPS] = self.steps_per_round
        return self.source[0](optimizer, **self.options | length)


@lru_cache(maxsize=256)
def _wrap(make: Callable[..., Any]) -> type[Part]:
    first, *_ = parameters(make)
    supplied = (first, _ROUNDS, _STEPS)
    types = option_types(without(parameters(make), *supplied), is_sklearn=False)
    steps = parameters(make).get(_STEPS)
    own_steps = {}
    if steps is not None and isinstance(steps.default, int):
        own_steps = {_STEPS: (_StepsPerRound, steps.default)}
    return component_from_callable(_FunctionScheduler, make, supplied, types, redeclared=own_steps)


def scheduled_round(
    run: RunSettings, round: int, initial_lr: float, position: int | None = None
) -> ScheduledRound:
    """Return the scheduler's values in a round or cycle, for an optimizer built with `initial_lr`.

    Of several parameter groups, the one with that rate counts, or else the one with the highest.
    Without a `position` in the round, the rate is the round's mean, and the momentum its first.
    """
    values = in_round(_schedule(run, initial_lr), run, round)
    if position is not None:
        return values[position]
    return values[0]._replace(lr=sum(each.lr for each in values) / len(values))


def in_round[Values](schedule: list[Values], run: RunSettings, round: int) -> list[Values]:
    """Return a round's items. Like the built-in schedules, a scheduler starts after the warm-up."""
    count = cast(Scheduler, run.scheduler).steps_per_round
    start = (round - 1 - run.local.warmup_rounds) * count
    if start < 0:
        return schedule[:1] * count
    return schedule[start : start + count] or schedule[-1:] * count


def scheduled_settings(run: RunSettings) -> set[str]:
    """Return the names of the optimizer's settings that the run's scheduler, if any, changes."""
    if run.scheduler is None:
        return set()
    return _changed_settings(_replay_of(run, _trial_layout(run, run.local.rate("", 1))))


@lru_cache(maxsize=64)
def _changed_settings(replay: _Replay) -> set[str]:
    return {name for values in _leading_group(replay) for name in values.settings}


def group_schedule(run: RunSettings, layout: Layout) -> list[list[GroupOptions]]:
    """Return the options of every parameter group at every position after the warm-up."""
    return _stepped_through(_replay_of(run, layout))


def _scheduled_rounds(run: RunSettings) -> int:
    return max(1, training_rounds(run) - run.local.warmup_rounds)


class _Replay(NamedTuple):
    """All that a schedule depends on. `code_hashes` tell functions from their edited versions."""

    component: Scheduler
    settings: Optimizer
    code_hashes: tuple[str, str]
    layout: Layout
    rounds: int

    @property
    def length(self) -> int:
        """The number of positions."""
        return self.rounds * self.component.steps_per_round


def _replay_of(run: RunSettings, layout: Layout) -> _Replay:
    code_hashes = run.code("scheduler"), run.code("optimizer")
    scheduler = cast(Scheduler, run.scheduler)
    return _Replay(scheduler, run.optimizer, code_hashes, layout, _scheduled_rounds(run))


def _trial_layout(run: RunSettings, initial_lr: float) -> Layout:
    shapes = torch_trials.trial_shapes(run.optimizer) if run.optimizer._has_own_groups else ()
    return Layout(((initial_lr, shapes),))


def _schedule(run: RunSettings, initial_lr: float) -> list[ScheduledRound]:
    return _leading_group(_replay_of(run, _trial_layout(run, initial_lr)))


@lru_cache(maxsize=64)
def _leading_group(replay: _Replay) -> list[ScheduledRound]:
    """Return the schedule of the parameter group that stands for the whole optimizer."""
    ((initial_lr, _),) = replay.layout.groups
    initial = torch_trials.group_options(_optimizer(replay))
    rates = [group["lr"] for group in initial]
    leading = rates.index(initial_lr if initial_lr in rates else max(rates))
    schedule = []
    for groups in _stepped_through(replay):
        group = groups[leading]
        changed = {name for name in group if group[name] != initial[leading].get(name)}
        values = {"momentum": float(group["momentum"])} if "momentum" in changed else {}
        if "betas" in changed:
            values["beta1"] = float(group["betas"][0])
        schedule.append(ScheduledRound(group["lr"], values))
    return schedule


@lru_cache(maxsize=64)
def _stepped_through(replay: _Replay) -> list[list[GroupOptions]]:
    """Step the scheduler through all rounds."""
    component = replay.component
    schedule: list[list[GroupOptions]] = []
    try:
        with fixed_generators(), _without_order_warning():
            schedule += islice(_stepped(replay), replay.length)
    except ConfigError as error:
        raise ConfigError(f"{component.as_setting}: {error}") from None
    except Exception as error:
        cause = " ".join(f"{type(error).__name__}: {error}".split())
        count = component.steps_per_round
        pace = "once" if count == 1 else f"{count} times (scheduler.{_STEPS})"
        raise ConfigError(
            f"{component.as_setting}: the scheduler failed in round {len(schedule) // count + 1} "
            f"of {replay.rounds} ({cause}); it must take an optimizer, and step {pace} per round"
        ) from None
    return schedule


@lru_cache(maxsize=256)
def _stays_in_warm_up(replay: _Replay) -> bool:
    """Return whether the rate keeps rising long after the run, and to twice the run's highest."""
    look_ahead = _EVIDENT_RATIO * replay.length + 1
    if look_ahead > _MAX_LOOK_AHEAD:
        return False
    rates: list[float] = []
    # A scheduler may raise an error beyond the length for which it was built.
    with fixed_generators(), _without_order_warning(), suppress(Exception):
        for groups in islice(_stepped(replay), look_ahead):
            rate = max(group["lr"] for group in groups)
            if rates and rate <= rates[-1]:
                return False
            rates.append(rate)
        return rates[-1] > 2 * rates[replay.length - 1]
    return False


@contextmanager
def _without_order_warning() -> Iterator[None]:
    """Hide PyTorch's warning that the scheduler steps before its optimizer, which never steps."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", r"Detected call of `lr_scheduler.step\(\)` before")
        yield


def _stepped(replay: _Replay) -> Iterator[list[GroupOptions]]:
    """Yield the options of the optimizer's groups at each position, without an end."""
    optimizer = _optimizer(replay)
    initial = [without(group, "params", "lr") for group in optimizer.param_groups]
    scheduler = replay.component._build(optimizer, replay.rounds)
    _check_scheduler(scheduler, optimizer)
    advance = _step_function(scheduler, replay.component.steps_per_round)
    for finished_steps in count(1):
        for group, initial_options in zip(optimizer.param_groups, initial, strict=True):
            _check_changes(group, initial_options)
        yield torch_trials.group_options(optimizer)
        advance(finished_steps)


def _optimizer(replay: _Replay) -> torch.optim.Optimizer:
    """Return the user's optimizer, or else one that has the options of the run's single group."""
    if replay.settings._has_own_groups:
        return torch_trials.build_for(replay.settings, replay.layout)
    ((initial_lr, _),) = replay.layout.groups
    options = {**replay.settings._group_options, "lr": initial_lr}
    return torch.optim.Optimizer([torch.zeros(1, device="cpu")], options)


def _check_scheduler(scheduler: Any, optimizer: torch.optim.Optimizer) -> None:
    """Reject anything but a scheduler of `optimizer`."""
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


def _step_function(scheduler: Any, steps_per_round: int) -> Callable[[int], object]:
    """Return the function that advances a scheduler, given the number of finished steps."""
    name = type(scheduler).__name__
    counts_epochs = getattr(scheduler, "t_in_epochs", None)  # timm's schedulers declare their unit.
    if counts_epochs is False:
        if steps_per_round == 1:
            raise ConfigError(
                f"this {name} counts mini-batches; set scheduler.{_STEPS} to your project's "
                "batches per epoch"
            )
        step_update: Callable[[int], object] = scheduler.step_update
        return step_update
    if counts_epochs and steps_per_round > 1:
        raise ConfigError(f"this {name} counts epochs; set scheduler.{_STEPS}=1")
    variadic = Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD
    required = [
        parameter.name
        for parameter in parameters(scheduler.step).values()
        if parameter.default is Parameter.empty and parameter.kind not in variadic
    ]
    if "Plateau" in name:  # timm's takes the metric as an optional argument.
        required.append("metric")
    if others := [each for each in required if each != "epoch"]:
        raise ConfigError(
            f"{name}.step() needs the argument {others[0]}, but a schedule may depend only on "
            "the round; use a scheduler such as MultiStepLR"
        )
    return scheduler.step if required else lambda _: scheduler.step()


def _check_changes(group: Mapping[str, Any], initial: Mapping[str, Any]) -> None:
    lr = float(group["lr"])
    if not (math.isfinite(lr) and lr >= 0):
        raise ConfigError(f"the scheduler sets the learning rate {lr:g}; keep it at 0 or above")
    for name, value in without(initial, "momentum", "initial_lr").items():
        old, new = value, group[name]
        if name == "betas":  # The first one is Adam's momentum.
            old, new = tuple(old[1:]), tuple(new[1:])
        if new is not old and new != old:
            raise ConfigError(
                f"the scheduler changes {name}; let it change only the rate and the momentum"
            )
