"""The slots of a run: the base class of each, its part where nothing is said, what may fill it."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from typing import Any

from fedscale.config import loading
from fedscale.config.settings import (
    ConfigError,
    Leaf,
    changed,
    choices,
    combine,
    find,
    leaves,
    make,
)
from fedscale.config.user_errors import fault
from fedscale.data.base import Data, Dirichlet
from fedscale.data.catalogue import CATALOGUE
from fedscale.graphs.base import Graph, Regular
from fedscale.heads.base import Head, Trained
from fedscale.heads.metric import Metric
from fedscale.local.base import Local, Train
from fedscale.local.optimizers import Adam, Optimizer
from fedscale.merge.base import Merge
from fedscale.merge.ot import OT
from fedscale.models.base import Backbone, Prompts, VitB32
from fedscale.models.full import lstm  # noqa: F401  (which makes it a choice)
from fedscale.part import Part
from fedscale.regimes.base import Regime
from fedscale.regimes.gossip import Gossip
from fedscale.tasks import causal_lm  # noqa: F401  (which makes it a choice)
from fedscale.tasks.base import Task
from fedscale.tasks.classification import CLASSES
from fedscale.tasks.regression import Numbers

DEFAULTS: dict[str, Part] = {
    "task": CLASSES,
    "data": Dirichlet(),
    "backbone": VitB32(),
    "prompts": Prompts(),
    "local": Train(),
    "optimizer": Adam(),
    "merge": OT(),
    "graph": Regular(),
    "regime": Gossip(),
    "head": Trained(),
    "metric": Metric(),
}
"""Slot → its part where nothing is said: together D-FROST at its paper's scale."""

BASES: dict[str, type[Part]] = {
    each.slot: each
    for each in (
        Task,
        Data,
        Backbone,
        Prompts,
        Local,
        Optimizer,
        Merge,
        Graph,
        Regime,
        Head,
        Metric,
    )
}
"""Slot → the base class of its parts."""


def fill(slot: str, value: Any) -> Part:
    """Return the part that fills a slot.

    Raises:
        ValueError: it is none, or of another slot.
    """
    base = BASES[slot]
    if isinstance(value, Mapping):
        own = {**value}
        value = make(find(base, own.pop(base.selector, DEFAULTS[slot].key)), own)
    if not isinstance(value, base):
        kind = value.__name__ if isinstance(value, type) else type(value).__name__
        raise ValueError(f"{slot}={kind}: allowed: an object of a subclass of fs.{base.__name__}")
    try:
        loading.seal(type(value))
    except ConfigError as error:
        raise ValueError(f"{slot}: {error}") from None
    return value


def task_of(typed: Mapping[str, Any]) -> Task | None:
    """Return the task that a user named; None = none."""
    value = typed.get("task", typed.get("task.name"))
    return None if value is None else given("task", DEFAULTS["task"], value)  # type: ignore[return-value]


def agreed(task: Task, data: Data) -> tuple[Task, Data]:
    """Return a task and data that fit: labels are read as the task has them.

    Fractions among the labels make a regression unasked.
    """
    unread = data.labels_are is None and not data.sha256
    if unread or (task.takes == "numbers" and data.labels_are == "classes"):
        data = changed(data.reading(task.takes == "numbers"), Data, {})  # type: ignore[assignment]
    return (Numbers() if task == CLASSES and data.labels_are == "numbers" else task), data


def given(slot: str, old: Part, value: Any) -> Part:
    """Return the part that a user put in the place of a preset's."""
    try:
        if isinstance(value, str):
            if slot == "data" and value not in choices(Data) and _lies(value):
                raise ConfigError(
                    f"data={value}: is where data lie, not how they are shared out; allowed: "
                    f'**{{"data.name": "{value}"}}'
                )
            value = make(find(BASES[slot], value), {})
        elif not isinstance(value, BASES[slot] | Mapping) or (slot == "data" and _holds(value)):
            return changed(old, BASES[slot], BASES[slot].settings_for(value))
        return combine(old, fill(slot, value))
    except ConfigError:
        raise
    except ValueError as error:
        raise ConfigError(str(error)) from None


def _holds(value: Any) -> bool:
    """Whether it is a mapping of a user's arrays or datasets, not of settings."""
    return isinstance(value, Mapping) and any(
        hasattr(each, "__len__") and not isinstance(each, str) for each in value.values()
    )


def _lies(value: str) -> bool:
    """Whether data lie there, in the catalogue or on disk."""
    return value in CATALOGUE or os.path.exists(value)


def named(part: Part, code: str) -> dict[str, Leaf]:
    """Return the class and the settings of a part, by name; code: of a part from outside."""
    own = {"code": code} if part.origin else {}
    return {part.selector: part.display_name, **own, **dict(leaves(part))}


def asked(method: Any, argument: Any) -> Any:
    """Call a part's method; whatever a part from outside raises becomes one line."""
    part = method.__self__
    try:
        return method(argument)
    except Exception as error:
        if part.origin is None:
            raise
        raise fault(part, error) from None


def check_columns(part: Part, settings: Iterable[str]) -> None:
    """Refuse columns of a part from outside whose names the records need for something else."""
    from fedscale.records.schemas import SCHEMAS

    if isinstance(part.columns, str):
        raise ValueError(
            f"{part.as_setting}: columns={part.columns!r}: allowed: a tuple, ({part.columns!r},)"
        )
    known = {*settings, *(name for each in SCHEMAS.values() for name in each.names)}
    for kind in type(part).__mro__:
        if kind.__module__.startswith("fedscale."):
            known -= {*getattr(kind, "columns", ())}
    for column in part.columns:
        if column in known or not column.isidentifier():
            raise ValueError(
                f"{part.as_setting}: columns: {column!r}: allowed: a word "
                "that is no column of the records yet"
            )
