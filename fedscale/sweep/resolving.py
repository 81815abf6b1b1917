"""Expand a sweep's methods, grid and seeds into run configurations, and collect warnings.

A `Point` is a method with one combination of settings. It has a label only if it is a named
baseline. A case is a named group of overrides. `sweep.config` builds a point's configuration; it
appends the keys that the method lacks to the list `spare`, or raises an error for them if there is
no list.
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
    bases = {point.method: sweep.config(request, point, spare=[]) for point in base_points}
    space = None
    search_points: list[Point] = []
    if is_search:
        space = Space(bases, sweep.axes)
        space.check()
        search_points = base_points
        points = [*points, *search_points]
    runs, ignored_by, duplicate_notes = _expand(sweep, request, points, only_check=search_points)

    user_keys = {*request.overrides, *sweep.overrides, *sweep.axes}
    ignored = sorted(user_keys & ignored_by.keys())
    for key in ignored:
        if len(ignored_by[key]) == len(points):  # No run has this setting.
            sweep.config(request, points[-1])  # raises the error that explains why

    base = bases[sweep.methods[0]]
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
        ignored_by: For each ignored key, one component's or method's name per point that lacks it.
        duplicate_notes: Warnings about cases or baselines that are the same run.
    """

    runs: list[tuple[RunConfig, str]]
    ignored_by: dict[str, list[str]]
    duplicate_notes: list[str]


def _expand(
    sweep: SweepSpec, request: Request, points: Sequence[Point], only_check: Sequence[Point]
) -> _Expansion:
    """Build one run per point and seed. If two names give the same run, the first one is kept.

    The points in `only_check` get no runs, because the trials of a search choose their own.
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
    part = getattr(config, key.partition(".")[0])
    if part and key not in config.ignored_settings:
        return part.as_setting
    return config.method


def _ignored_case_notes(sweep: SweepSpec, base: RunConfig, explicit: Collection[str]) -> list[str]:
    """Return a warning if the sweep defines `cases`, which a hyperparameter search ignores.

    Cases are named groups of settings that a grid compares. Without cases, the list is empty. The
    warning lists the values that the search uses instead.
    """
    cases = sweep.cases_at(base.scale)
    settings = base.flat()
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
    if further or not request.typed or not 1 < first <= MAX_HINTED_SEED:
        return []
    return [f"--seeds {first} runs only seed {first}; for {first} seeds use --seeds 0-{first - 1}"]


def _replaced_component_notes(runs: Sequence[tuple[RunConfig, str]]) -> list[str]:
    """Return a warning for each method that overrides have changed from its published form.

    This happens when a sweep of several methods replaces a method's local training algorithm
    (`local`) or aggregation rule (`merge`).
    """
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
    default = Train() if slot == "local" else None
    return declared.get(slot, default)


def _data_mismatch_notes(runs: Sequence[RunConfig], axes: Collection[str]) -> list[str]:
    """Return a warning if the compared methods have different `data.*` settings.

    The warning lists the KEY=VALUE arguments that would give all methods the same data.
    """
    if len({run.method for run in runs}) < 2:
        return []
    values_by_method: dict[str, dict[str, set[object]]] = {}
    for run in counted(runs, "comparing data settings"):
        for key, value in run.flat().items():
            if key.startswith("data.") and key not in ("data.eval_size", *axes):
                values_by_method.setdefault(run.method, {}).setdefault(key, set()).add(value)
    if not values_by_method:
        return []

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

    def common_values(key: str) -> set[object]:
        """Return the first method's values, or another's if it has none, as for `data.public`."""
        for settings in values_by_method.values():
            values = settings.get(key, {""})
            if values != {""}:
                return values
        return {""}

    arguments = []
    for key in dict.fromkeys(differing_keys):
        texts = sorted(map(str, common_values(key)))
        arguments.append(f"{key}={','.join(texts)}")
    return [
        f"{', '.join(differing_methods)}: not comparable with {first}, which uses different data; "
        f"add {' '.join(arguments)}"
    ]
