"""Keep `local.lr_schedule` and the optional component `scheduler` in agreement.

Users select a PyTorch scheduler with `local.lr_schedule`. Its function becomes the run's
`scheduler`, so that its code is hashed, stored and sent to workers like that of any component.
`local.lr_schedule` then holds the scheduler's label, and decides whether the run keeps it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fedscale.config import loading
from fedscale.config.settings import ConfigError
from fedscale.config.slots import is_switched_off
from fedscale.core.containers.mappings import without
from fedscale.core.keys import SCHEDULE_KEY
from fedscale.core.part import Part, declaring_class
from fedscale.local.base import Local, is_custom_schedule
from fedscale.local.schedulers import Scheduler

_SELECTORS = ("scheduler.name", "scheduler")


def with_scheduler(parts: Mapping[str, Any], may_load: bool = False) -> dict[str, Any]:
    """Return a run's components with the scheduler that their `local.lr_schedule` names, if any.

    Only with `may_load` is a file executed, because the setting may come from stored results.
    """
    local = parts["local"]
    schedule = vars(local)["lr_schedule"]
    is_built_in_setting = declaring_class(type(local), "lr_schedule") is Local
    if not (is_built_in_setting and is_custom_schedule(schedule)):
        return without(parts, "scheduler")
    scheduler = parts.get("scheduler")
    if may_load or not isinstance(schedule, str):
        scheduler = _scheduler(schedule, scheduler)
    if scheduler is None:
        raise ConfigError(
            f"{SCHEDULE_KEY}={schedule}: the configuration lacks this scheduler; create it with "
            "fs.preset, or pass the function itself"
        )
    if schedule != scheduler.label:
        local = local.model_copy(update={"lr_schedule": scheduler.label})
    return {**parts, "local": local, "scheduler": scheduler}


def select_scheduler(
    values: Mapping[str, Any], overrides: Mapping[str, Any]
) -> tuple[Mapping[str, Any], Mapping[str, Any]]:
    """Put the scheduler that `overrides` select into `values`, so that its settings are known.

    Return both. A stored run's settings also have `scheduler.name`, which takes precedence.
    """
    current = values.get("scheduler")
    choice = next((overrides[key] for key in _SELECTORS if key in overrides), "")
    schedule = overrides.get(SCHEDULE_KEY)
    overrides = without(overrides, *_SELECTORS)
    is_removed = is_switched_off("scheduler", choice)

    if choice and not is_removed and (schedule is None or is_custom_schedule(schedule)):
        schedule = choice
    elif schedule is None and is_removed and current is not None:
        schedule = "constant"
    elif schedule is None:
        return values, overrides
    elif not is_custom_schedule(schedule):
        return {**values, "scheduler": None}, overrides

    scheduler = None if schedule == "constant" else _scheduler(schedule, current)
    label = scheduler.label if scheduler else "constant"
    return {**values, "scheduler": scheduler}, {**overrides, SCHEDULE_KEY: label}


def _scheduler(schedule: Any, current: Part | None) -> Scheduler:
    """Return the component for a function, its FILE.py:NAME, or the label of `current`."""
    if isinstance(current, Scheduler) and schedule == current.label:
        return current
    name = getattr(schedule, "__name__", schedule)
    try:
        kind = _scheduler_class(schedule)
        if kind is not None:
            loading.register_custom_class(kind)
    except ConfigError as error:
        raise ConfigError(f"{SCHEDULE_KEY}={name}: {error}") from None
    if kind is None:
        raise ConfigError(
            f"{SCHEDULE_KEY}={name}: this is no schedule; use constant, cosine, step, or a "
            "function that takes an optimizer and returns its scheduler, as FILE.py:NAME"
        )
    scheduler = schedule if isinstance(schedule, Scheduler) else kind()
    assert isinstance(scheduler, Scheduler)
    return scheduler


def _scheduler_class(schedule: Any) -> type[Part] | None:
    if isinstance(schedule, Scheduler):
        return type(schedule)
    if isinstance(schedule, type) and issubclass(schedule, Scheduler):
        return schedule
    if isinstance(schedule, str):
        return loading.load(schedule, Scheduler) if ":" in schedule else None
    return Scheduler.class_for(schedule)
