"""Warn if a sweep's methods are not comparable, because of overrides or of different data."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from fedscale.config import RunConfig
from fedscale.config.methods import METHODS
from fedscale.core.part import Part
from fedscale.local.base import Train
from fedscale.sweep.output.counting import counted


def replaced_component_notes(runs: Sequence[tuple[RunConfig, str]]) -> list[str]:
    """Return a warning for each method that overrides have changed from its published form.

    This happens when a sweep of several methods replaces a method's local training algorithm
    (`local`) or aggregation rule (`merge`). Each run comes with its label, which is "" unless the
    run is a named baseline.
    """
    # A slot is the place of a component in a configuration. This maps (method, slot) to the classes
    # that the method's runs have there.
    used_classes: dict[tuple[str, str], set[type]] = {}
    for run, label in runs:
        if label:  # A baseline has a name of its own.
            continue
        for slot in ("local", "merge"):
            part = getattr(run, slot)
            if part is not None:  # AFL, for example, does not train.
                used_classes.setdefault((run.method, slot), set()).add(type(part))
    methods = {method for method, _ in used_classes}
    if len(methods) < 2:
        return []

    notes = []
    for (method, slot), classes in used_classes.items():
        published = published_component(method, slot)
        if published is not None and type(published) not in classes:
            notes.append(
                f"{method} is no longer the published method, because an override replaces its "
                f"{slot}.name={published.display_name}"
            )
    return notes


def published_component(method: str, slot: str) -> Part | None:
    """Return the component that a method declares. A custom method has those of FedAvg."""
    declared = METHODS.get(method, METHODS["fedavg"]).parts
    default = Train() if slot == "local" else None  # `Train` is ordinary local training.
    return declared.get(slot, default)


_DataValues = dict[str, set[object]]
"""For each `data.*` setting, the values that it takes in the runs of one method."""


def data_mismatch_notes(runs: Sequence[RunConfig], axes: Collection[str]) -> list[str]:
    """Return a warning if the compared methods have different `data.*` settings.

    The warning lists the KEY=VALUE arguments that would give all methods the same data.
    """
    if len({run.method for run in runs}) < 2:
        return []
    values_by_method = _data_values_by_method(runs, axes)
    if not values_by_method:
        return []

    # Every other method is compared with the first one.
    first, *other_methods = values_by_method
    differing_keys = []
    differing_methods = []
    for method in other_methods:
        keys = [
            key
            for key, values in values_by_method[first].items()
            if values_by_method[method].get(key) != values
        ]
        if keys:
            differing_keys += keys
            differing_methods.append(method)
    if not differing_keys:
        return []

    arguments = []
    for key in dict.fromkeys(differing_keys):
        texts = sorted(map(str, _suggested_values(values_by_method, key)))
        arguments.append(f"{key}={','.join(texts)}")
    return [
        f"{', '.join(differing_methods)}: not comparable with {first}, which uses different data; "
        f"add {' '.join(arguments)}"
    ]


def _data_values_by_method(
    runs: Sequence[RunConfig], axes: Collection[str]
) -> dict[str, _DataValues]:
    """Collect the `data.*` settings of each method, except swept or unread ones and `eval_size`."""
    values_by_method: dict[str, _DataValues] = {}
    for run in counted(runs, "comparing data settings"):
        unread = ["data.test_size"] if run.data.validation else []
        for key, value in run.flat().items():
            if key.startswith("data.") and key not in ("data.eval_size", *unread, *axes):
                method_values = values_by_method.setdefault(run.method, {})
                method_values.setdefault(key, set()).add(value)
    return values_by_method


def _suggested_values(values_by_method: dict[str, _DataValues], key: str) -> set[object]:
    """Return the values of `key` in the first method that does not leave the setting empty.

    For example, `data.public` is "" in FedAvg, but a method that distils on public data needs a
    value. Only that method's value suits both.
    """
    empty: set[object] = {""}
    for method_values in values_by_method.values():
        values = method_values.get(key, empty)
        if values != empty:
            return values
    return empty
