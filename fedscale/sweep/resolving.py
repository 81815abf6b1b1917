"""Expand a sweep's methods, grid and seeds into run configurations, and collect warnings.

A `Point` is a method with one combination of settings. `resolve_runs` builds a run for each point
and seed, and the functions whose names end in `_notes` or `_hint` produce its warnings.

Besides a grid of values, a sweep may compare cases and baselines. A case is a named group of
settings. A baseline is a point with a label, which is its name; all other points have the label "".
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple

from fedscale.config import RunConfig
from fedscale.local.base import Train
from fedscale.methods import METHODS
from fedscale.part import Part
from fedscale.sweep._counting import counted
from fedscale.sweep.axes import Space
from fedscale.sweep.request import Point, Request
from fedscale.sweep.spec import SweepSpec

MAX_HINTED_SEED = 30
"""`--seeds N` up to this value may have been meant as a count, so it triggers a hint."""


def resolve_runs(
    sweep: SweepSpec, request: Request, points: Sequence[Point]
) -> tuple[RunConfig, list[tuple[RunConfig, str]], tuple[str, ...], Space | None]:
    """Build one run configuration for each method, combination of grid values and seed.

    Duplicate runs are dropped, and a method ignores settings that it does not have. The result has
    four items: the first method's configuration without grid values, the runs as (configuration,
    baseline name or "") pairs, warnings for the user, and the search space (None for a grid).

    Raises:
        ConfigError: A configuration is invalid, or no method has one of the keys.
    """
    is_search = request.search != "grid"
    # A base is a method's configuration without grid values. A search needs one for every method.
    base_methods = sweep.methods if is_search else sweep.methods[:1]
    base_points = [Point(method, {}) for method in base_methods]
    # `sweep.config` raises an error for a key that the method does not have, unless it is given a
    # list `spare`, to which it then appends such keys. Here they are discarded.
    bases = {point.method: sweep.config(request, point, spare=[]) for point in base_points}
    space = None
    if is_search:
        space = Space(bases, sweep.axes)
        space.check()
    # The trials of a search create their own runs later, so its bases are only checked for the
    # keys that they ignore.
    only_check = base_points if is_search else []
    all_points = [*points, *only_check]
    runs, ignored_by, duplicate_notes = _expand(sweep, request, all_points, only_check)

    # These keys were set on the command line, in the sweep's definition, or as axes of its grid.
    user_keys = {*request.overrides, *sweep.overrides, *sweep.axes}
    ignored = sorted(user_keys & ignored_by.keys())
    for key in ignored:
        is_ignored_by_all = len(ignored_by[key]) == len(all_points)
        if is_ignored_by_all:
            # Without `spare`, this call raises the error that explains why the key does not apply.
            sweep.config(request, all_points[-1])

    base = bases[sweep.methods[0]]
    # These configurations, which exclude the baselines, should all use the same data.
    compared = list(bases.values()) if is_search else [run for run, label in runs if not label]
    notes = []
    if is_search:
        notes += _ignored_case_notes(sweep, base, user_keys)
    for key in ignored:
        names = ", ".join(dict.fromkeys(ignored_by[key]))
        notes.append(f"{key} does not apply to {names} and is ignored there")
    notes += duplicate_notes
    notes += _replaced_component_notes(runs)
    notes += _data_mismatch_notes(compared, sweep.axes)
    notes += _seed_count_hint(request)
    return base, runs, tuple(notes), space


class _Expansion(NamedTuple):
    """The runs of a sweep's points, and what was noticed while building them.

    Attributes:
        runs: The distinct runs, each with its point's label.
        ignored_by: For each key that some points ignore, a list with one entry per such point: the
            name of the component or method that does not have the setting.
        duplicate_notes: Warnings about cases or baselines that are the same run.
    """

    runs: list[tuple[RunConfig, str]]
    ignored_by: dict[str, list[str]]
    duplicate_notes: list[str]


def _expand(
    sweep: SweepSpec, request: Request, points: Sequence[Point], only_check: Sequence[Point]
) -> _Expansion:
    """Build one run per point and seed. If two points give the same run, the first one is kept.

    The points in `only_check` get no runs, but the keys that they ignore are recorded.
    """
    by_run_id: dict[str, tuple[RunConfig, str]] = {}
    ignored_by: dict[str, list[str]] = {}
    duplicate_notes: dict[str, str] = {}
    for point in counted(points, "planning", "configurations"):  # `counted` prints the progress.
        unused_keys: list[str] = []
        config = sweep.config(request, point, spare=unused_keys)
        for key in unused_keys:
            ignored_by.setdefault(key, []).append(_ignored_by(config, key))
        if point in only_check:
            continue
        for seed in counted(request.seeds, "planning", "seeds"):
            run = config.replace({"seed": seed})
            # The run ID is a hash of the settings. If an earlier point has given the same ID, its
            # run is the listed one. Otherwise this run is, and the two names below are equal.
            listed_run, listed_label = by_run_id.setdefault(run.run_id, (run, point.label))
            name = point.label or config.case
            listed_name = listed_label or listed_run.case
            if name != listed_name:
                duplicate_notes[name] = _duplicate_note(name, listed_name)
    return _Expansion(list(by_run_id.values()), ignored_by, list(duplicate_notes.values()))


def _duplicate_note(name: str, listed_name: str) -> str:
    """Say that two cases or baselines are the same run. A plain grid point has the name ""."""
    subject = repr(name) if name else "a swept run"
    original = repr(listed_name) if listed_name else "a swept run"
    return f"{subject} has the same settings as {original} and is listed once"


def _ignored_by(config: RunConfig, key: str) -> str:
    """Return the name of the component or method that ignores the setting `key`, for messages."""
    # For the key "merge.epsilon", this is the aggregation rule, or None if the method has none.
    component = getattr(config, key.partition(".")[0])
    # `ignored_settings` has the keys that a component accepts but that have no effect in this run.
    if not component or key in config.ignored_settings:
        return config.method
    return component.as_setting  # for example, "merge.name=mean"


def _ignored_case_notes(sweep: SweepSpec, base: RunConfig, explicit: Collection[str]) -> list[str]:
    """Return a warning if the sweep defines `cases`, which a hyperparameter search ignores.

    The warning lists the values that the search uses for the settings that the cases would vary. It
    leaves out the keys in `explicit`, which the user has set, and is omitted if none remain.
    """
    cases = sweep.cases_at(base.scale)  # {case name: {key: value}}
    settings = base.flat()  # {dotted key: value}
    keys = dict.fromkeys(key for case in cases.values() for key in case if key in settings)
    defaults = ", ".join(f"{key}={settings[key]}" for key in keys if key not in explicit)
    if not defaults:
        return []
    return [f"a search ignores the cases ({', '.join(cases)}) and uses {defaults}"]


def _seed_count_hint(request: Request) -> list[str]:
    """Return a hint that, for example, `--seeds 5` runs only seed 5 rather than five seeds.

    The list is empty unless the user typed a single small seed greater than 1.
    """
    first, *further = request.seeds
    is_from_command_line = request.typed
    looks_like_count = not further and 1 < first <= MAX_HINTED_SEED
    if not (is_from_command_line and looks_like_count):
        return []
    return [f"--seeds {first} runs only seed {first}; for {first} seeds use --seeds 0-{first - 1}"]


def _replaced_component_notes(runs: Sequence[tuple[RunConfig, str]]) -> list[str]:
    """Return a warning for each method that overrides have changed from its published form.

    This happens when a sweep of several methods replaces a method's local training algorithm
    (`local`) or aggregation rule (`merge`).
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
    if len({method for method, _ in used_classes}) < 2:
        return []

    notes = []
    for (method, slot), classes in used_classes.items():
        published = _published_component(method, slot)
        if published is not None and type(published) not in classes:
            notes.append(
                f"{method} is no longer the published method, because an override replaces its "
                f"{slot}.name={published.display_name}"
            )
    return notes


def _published_component(method: str, slot: str) -> Part | None:
    """Return the component that a method declares. A custom method has those of FedAvg."""
    declared = METHODS.get(method, METHODS["fedavg"]).parts
    default = Train() if slot == "local" else None  # `Train` is ordinary local training.
    return declared.get(slot, default)


_DataValues = dict[str, set[object]]
"""For each `data.*` setting, the values that it takes in the runs of one method."""


def _data_mismatch_notes(runs: Sequence[RunConfig], axes: Collection[str]) -> list[str]:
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
    """Collect the `data.*` settings of each method, except `data.eval_size` and the swept ones."""
    values_by_method: dict[str, _DataValues] = {}
    for run in counted(runs, "comparing data settings"):
        for key, value in run.flat().items():
            if key.startswith("data.") and key not in ("data.eval_size", *axes):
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
