"""The slots of a run: roles such as `data`, `graph` or `merge` that each hold one component.

This module lists each slot's default component and base class, and converts the values that a user
may give for a slot, such as a name or a mapping of settings, to components. Its last functions help
`RunConfig` to record a component's settings, to call its methods and to check its result columns.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from typing import Any

from fedscale.algorithms.runtime.base import Algorithm
from fedscale.config import loading
from fedscale.config.early_stopping import EarlyStopping
from fedscale.config.exits import exit_as_error
from fedscale.config.settings import (
    ConfigError,
    Leaf,
    apply_overrides,
    choices,
    combine,
    find_component_class,
    iter_settings,
    make_component,
)
from fedscale.config.user_errors import wrap_component_error
from fedscale.config.warm_start import WarmStart
from fedscale.config.weight_averaging import EMA, WeightAveraging
from fedscale.core.credentials import public_value
from fedscale.core.introspection.classes import is_builtin_class
from fedscale.core.keys import OPTIONAL_SLOTS
from fedscale.core.part import Part
from fedscale.data.base import Data, Dirichlet
from fedscale.data.catalogue import CATALOGUE
from fedscale.heads.base import Head, Trained
from fedscale.local import hetlora, torch_optimizers  # noqa: F401  (to register them)
from fedscale.local.augment import Augment
from fedscale.local.base import Local, Train
from fedscale.local.batch_transform import BatchTransform
from fedscale.local.loss import Loss
from fedscale.local.optimizers import Adam, Optimizer
from fedscale.local.schedulers import Scheduler
from fedscale.merge import (
    barycenter,  # noqa: F401  (importing registers the component)
    robust,  # noqa: F401  (importing registers the components)
)
from fedscale.merge.base import Merge
from fedscale.merge.ot import OT
from fedscale.merge.server_optimizers.base import ServerOptimizer
from fedscale.merge.server_optimizers.fedopt import ServerSGD
from fedscale.models import resolve  # noqa: F401  (registers timm:, hf: and custom models)
from fedscale.models.base import Backbone, Prompts, VitB32
from fedscale.models.builtin import cnn, lstm, standard  # noqa: F401  (to register them)
from fedscale.models.lora import LoRA
from fedscale.regimes.base import Regime
from fedscale.regimes.gossip import Gossip
from fedscale.regimes.graphs.base import Graph, Regular
from fedscale.regimes.timing import device_table  # noqa: F401  (importing registers the component)
from fedscale.regimes.timing.devices import Devices, Uniform
from fedscale.tasks import causal_lm, generation, segmentation  # noqa: F401  (to register them)
from fedscale.tasks.base import Task
from fedscale.tasks.classification import CLASSES
from fedscale.tasks.metrics.component import Metric
from fedscale.tasks.regression import Regression
from fedscale.updates import adaptive_clipping, backdoor, dp_sgd  # noqa: F401  (components)
from fedscale.updates.attacks import Attack, SignFlip
from fedscale.updates.compression import Compression, TopK
from fedscale.updates.privacy import GaussianPrivacy, Privacy
from fedscale.updates.transform import Transform

DEFAULTS: dict[str, Part] = {
    "task": CLASSES,
    "data": Dirichlet(),
    "backbone": VitB32(),
    "prompts": Prompts(),
    "lora": LoRA(),
    "algorithm": Algorithm(),
    "local": Train(),
    "optimizer": Adam(),
    "scheduler": Scheduler(),
    "augment": Augment(),
    "batch_transform": BatchTransform(),
    "loss": Loss(),
    "merge": OT(),
    "server": ServerSGD(),
    "graph": Regular(),
    "regime": Gossip(),
    "head": Trained(),
    "metric": Metric(),
    "devices": Uniform(),
    "transform": Transform(),
    "privacy": GaussianPrivacy(),
    "attack": SignFlip(),
    "compression": TopK(),
    "early_stopping": EarlyStopping(),
    "warm_start": WarmStart(),
    "weight_averaging": EMA(),
}
"""The default component of each slot. Together they form D-FROST at paper scale.

An optional slot gets its default only when one of its settings is given.
"""

BASES: dict[str, type[Part]] = {
    base.slot: base
    for base in (
        Task,
        Data,
        Backbone,
        Prompts,
        LoRA,
        Algorithm,
        Local,
        Optimizer,
        Scheduler,
        Augment,
        BatchTransform,
        Loss,
        Merge,
        ServerOptimizer,
        Graph,
        Regime,
        Head,
        Metric,
        Devices,
        Transform,
        Privacy,
        Attack,
        Compression,
        EarlyStopping,
        WarmStart,
        WeightAveraging,
    )
}
"""The base class of each slot's components."""


def _means_none(name: Any) -> bool:
    return name is None or (isinstance(name, str) and name == "none")


def is_switched_off(slot: str, value: Any) -> bool:
    """Return whether `value` disables an optional component: it is None or the name "none"."""
    if slot not in OPTIONAL_SLOTS:  # Only these slots, such as "privacy", may stay empty.
        return False
    if not isinstance(value, Mapping):  # For example, privacy=None or privacy="none".
        return _means_none(value)
    # A slot's `selector` is the setting that chooses the class, such as `name` in `privacy.name`.
    # The mapping {"name": "none"} disables the slot, but {"clip": 2} configures its default.
    selector = BASES[slot].selector
    return selector in value and _means_none(value[selector])


def with_defaults(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return a run's components by kind, such as "merge", with defaults for those not in `values`.

    An optional slot is left out if it is disabled or missing from `values`.
    """
    components = {}
    for slot in BASES:
        given = values.get(slot)  # A missing slot gives None, which disables an optional one.
        if not is_switched_off(slot, given):
            components[slot] = values.get(slot, DEFAULTS[slot])
    return components


def fill_slot(slot: str, value: Any) -> Part:
    """Convert `value`, a component or a mapping of its settings, to a validated component.

    `slot` is the expected kind of component, such as "merge" for the aggregation rule.

    Raises:
        ValueError: the value is not a component for this slot.
    """
    base = BASES[slot]
    if isinstance(value, Mapping):
        settings = {**value}
        # A component's `key` is the name that selects it, such as "gossip".
        name = settings.pop(base.selector, DEFAULTS[slot].key)
        value = make_component(find_component_class(base, name), settings)
    if not isinstance(value, base):
        type_name = value.__name__ if isinstance(value, type) else type(value).__name__
        raise ValueError(
            f"{slot}={type_name}: this value cannot be used as a component; pass an instance of a "
            f"subclass of fs.{base.__name__}"
        )
    try:
        # For a user's class, this checks that it overrides a hook, and records where it came from.
        loading.register_custom_class(type(value))
    except ConfigError as error:
        raise ValueError(f"{slot}: {error}") from None
    return value


def requested_task(typed: Mapping[str, Any]) -> Task | None:
    """Return the task, such as regression, that the overrides `typed` select, or None."""
    choice = typed.get("task", typed.get("task.name"))
    if choice is None:
        return None
    return resolve_component("task", DEFAULTS["task"], choice)  # type: ignore[return-value]


def with_labels_for_task(parts: dict[str, Any], task: Task | None) -> dict[str, Any]:
    """Return `parts` with data whose labels are parsed for the requested `task`, if any."""
    if not task:
        return parts
    is_regression = task.target_type == "continuous"
    is_segmentation = task.target_type == "masks"
    return parts | {"data": parts["data"].reading(amounts=is_regression, masks=is_segmentation)}


def reconcile_task_and_data(task: Task, data: Data) -> tuple[Task, Data]:
    """Make the task and the dataset agree on whether labels are classes or regression targets.

    A regression task makes the dataset read its labels as numbers, and fractional labels turn the
    default classification task into regression. Return the adjusted (task, data).
    """
    # `target_type` is the type of labels that the task needs.
    is_regression = task.target_type == "continuous"
    is_segmentation = task.target_type == "masks"
    if _needs_reading(data, is_regression, is_segmentation):
        data = _read_for_task(data, is_regression, is_segmentation)
    if task == CLASSES and data.labels_are == "numbers":  # `CLASSES` is the default task.
        return Regression(), data
    return task, data


def _needs_reading(data: Data, is_regression: bool, is_segmentation: bool) -> bool:
    """Return whether a dataset is still unread, or was read in a way that the task cannot use."""
    # Reading a dataset determines the type of its labels, `labels_are`, and its hash, `sha256`.
    is_unread = data.labels_are is None and not data.sha256
    if is_unread:
        return True
    # Integer labels, such as ages, are read as classes unless the task asks for numbers.
    if is_regression and data.labels_are in ("classes", "several"):
        return True
    # A folder of masks must be read as the labels for segmentation, and for no other task.
    reads_masks_as_labels = data.read_options.masks
    return reads_masks_as_labels != is_segmentation


def _read_for_task(data: Data, is_regression: bool, is_segmentation: bool) -> Data:
    """Return a copy of the data component that has read its labels as the task requires."""
    # `reading` only changes the settings. A data component reads its dataset when it is validated,
    # and `apply_overrides` returns a validated copy, even without any overrides.
    unread_data = data.reading(is_regression, is_segmentation)
    return apply_overrides(unread_data, Data, {})  # type: ignore[return-value]


def resolve_component(
    slot: str, old: Part, value: Any, _settings: Mapping[str, Any] | None = None
) -> Part:
    """Build the component that an override such as `merge="ot"` selects.

    `value` is a name, a component, a mapping of settings, or a plain object such as a model or a
    dataset. `old` is the component that the new one replaces.
    """
    try:
        if isinstance(value, str):
            return _replace(slot, old, _component_by_name(slot, value))
        if is_plain_object(slot, value):
            # In `backbone=module`, for example, the module is not a component itself.
            # `settings_for` returns the overrides that make the slot's component use it.
            overrides = BASES[slot].settings_for(value)
            if _settings and isinstance(old, Data) and "name" in overrides:
                old = old._with_column_settings(_settings)  # A table may be invalid without them.
            return apply_overrides(old, BASES[slot], overrides)
        return _replace(slot, old, value)
    except ConfigError:
        raise
    except ValueError as error:
        raise ConfigError(str(error)) from None


def _replace(slot: str, old: Part, value: Any) -> Part:
    """Return the component for `value`, a component or its settings, as the successor of `old`."""
    # `combine` carries over the settings that both have, unless the new component sets them itself.
    return combine(old, fill_slot(slot, value))


def _component_by_name(slot: str, name: str) -> Part:
    """Return the component that `name` selects for a slot, with its default settings."""
    # The components of the slot "data" are partitions, such as "dirichlet". `choices` lists them.
    if slot == "data" and name not in choices(Data) and _names_dataset(name):
        raise ConfigError(
            f"data={name}: this argument selects the partition, not the dataset; use "
            f'**{{"data.name": "{name}"}}'
        )
    return make_component(find_component_class(BASES[slot], name), {})


def is_plain_object(slot: str, value: Any) -> bool:
    """Return whether a value is an object such as a model, and not a component or its settings."""
    if slot == "data" and _contains_data(value):
        return True
    return not isinstance(value, BASES[slot] | Mapping)


def _contains_data(value: Any) -> bool:
    """Return whether a value is a mapping of arrays or datasets rather than of settings."""
    return isinstance(value, Mapping) and any(
        hasattr(item, "__len__") and not isinstance(item, str) for item in value.values()
    )


def _names_dataset(value: str) -> bool:
    """Return whether a string names a built-in dataset or an existing path."""
    return value in CATALOGUE or os.path.exists(value)


def component_settings(part: Part, code: str) -> dict[str, Leaf]:
    """Return a component's name and settings as a dict, with the hash `code` if it is custom."""
    # The result has a form such as {"name": "ot", "steps": 5}. Only a custom component has an
    # `origin`, the place from which its class was loaded. It also gets the hash of its source code,
    # so that editing the code changes the run ID.
    code_hash = {"code": code} if part.origin else {}
    settings = {name: public_value(name, value) for name, value in iter_settings(part)}
    return {part.selector: part.display_name, **code_hash, **settings}


def call_config_hook(method: Any, argument: Any) -> Any:
    """Call a component's method while a configuration is being built, and return its result.

    An exception from a user-defined component is converted to a one-line ConfigError.
    """
    part = method.__self__
    try:
        with exit_as_error(ValueError):
            return method(argument)
    except Exception as error:
        if part.origin is None:  # The component is built in.
            raise
        raise wrap_component_error(part, error) from None


def check_columns(part: Part, settings: Iterable[str]) -> None:
    """Reject custom result columns whose names are invalid or already in use.

    `part.columns` names the columns that the component adds to the results. `settings` names the
    run's top-level settings, such as "rounds", which are result columns too.
    """
    if isinstance(part.columns, str):
        # `as_setting` names the component in messages, as in "merge.name=ot".
        raise ValueError(
            f"{part.as_setting}: columns={part.columns!r} is a string, but this attribute must "
            f"list the names of the component's custom metrics; use a tuple, ({part.columns!r},)"
        )
    taken = _reserved_columns(settings) - _inherited_columns(part)
    for column in part.columns:
        if column in taken or not column.isidentifier():
            raise ValueError(
                f"{part.as_setting}: the custom metric name {column!r} in `columns` is invalid or "
                "taken; use a valid identifier that is not already a result column"
            )


def _reserved_columns(settings: Iterable[str]) -> set[str]:
    """Return the names of the built-in result columns, including the top-level `settings`."""
    from fedscale.core.columns import RATE
    from fedscale.store.parquet.schemas import SCHEMAS

    # `SCHEMAS` has the built-in columns of each result table.
    built_in = {*settings, *(name for schema in SCHEMAS.values() for name in schema.names)}
    # An optional slot, such as "privacy", has only dotted columns, so its own name stays free.
    free = {*OPTIONAL_SLOTS, RATE} - {"loss"}  # The training loss has a column of that name.
    return built_in - free


def _inherited_columns(part: Part) -> set[str]:
    """Return the result columns of a component's built-in base classes, which it may repeat."""
    built_in_bases = [cls for cls in type(part).__mro__ if is_builtin_class(cls)]
    return {column for cls in built_in_bases for column in getattr(cls, "columns", ())}
