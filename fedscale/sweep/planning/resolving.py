"""Expand a sweep's methods, grid and seeds into run configurations, and collect warnings.

A `Point` is a method with one combination of settings. `Plan.make` lists the points with
`planned_points`, and `resolve` builds a run for each point and seed, in one way for a grid and in
another for a hyperparameter search. The functions whose names end in `_notes` or `_hint` produce
its warnings.

Besides a grid of values, a sweep may compare cases and baselines. A case is a named group of
settings. A baseline is a point with a label, which is its name; all other points have the label "".
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from fedscale.config import ConfigError, RunConfig
from fedscale.config.known_keys import known_keys
from fedscale.core.containers.mappings import without
from fedscale.core.folds import FOLD, FOLDS
from fedscale.sweep.axes import Space
from fedscale.sweep.output.counting import counted
from fedscale.sweep.planning import comparability, fold_axis, sources
from fedscale.sweep.planning.request import Point, Request
from fedscale.sweep.planning.settings_check import SettingsCheck
from fedscale.sweep.planning.spec import SweepSpec
from fedscale.sweep.planning.trial_configs import TrialConfigs
from fedscale.sweep.tuning.equal_training import EqualTrainingSpace

MAX_HINTED_SEED = 30
"""`--seeds N` up to this value may have been meant as a count, so it triggers a hint."""


_LabelledRun = tuple[RunConfig, str]
"""A run's configuration, and the label of the point from which it was built."""


class _Resolved(NamedTuple):
    """The runs of a sweep, and what planning has found out about them.

    Attributes:
        base: The configuration of the grid's first point, or the base of a search's first method.
        runs: The distinct runs.
        notes: Warnings for the user.
        space: The search space, or None for a grid.
        swept_references: For each reference that is also a grid point, that point's case by label.
    """

    base: RunConfig
    runs: list[_LabelledRun]
    notes: tuple[str, ...]
    space: Space | None
    swept_references: dict[str, str]


def resolve(sweep: SweepSpec, request: Request, points: Sequence[Point]) -> _Resolved:
    """Build the runs. Duplicates are dropped, and a method ignores settings that it lacks."""
    if request.search == "grid":
        return _resolve_grid(sweep, request, points)
    return _resolve_search(sweep, request, points)


def _resolve_grid(sweep: SweepSpec, request: Request, points: Sequence[Point]) -> _Resolved:
    """Resolve a grid, whose `points` are its baselines and all combinations of its values."""
    base = _build_config(sweep, request, next(point for point in points if not point.label))
    distinct, notes = _expand(sweep, request, points, only_check=[])
    runs = list(distinct.by_run_id.values())
    without_baselines = [run for run, label in runs if not label]
    notes += comparability.replaced_component_notes(runs)
    notes += comparability.data_mismatch_notes(without_baselines, sweep.axes)
    notes += _seed_count_hint(request)
    return _Resolved(base, runs, tuple(notes), None, distinct.swept_references)


def _resolve_search(sweep: SweepSpec, request: Request, baselines: Sequence[Point]) -> _Resolved:
    """Resolve a hyperparameter search, in which only the `baselines` get their runs in advance.

    Each trial creates its own runs later, by applying sampled values to the base configuration of
    a method.
    """
    fold_axis.check_search(sweep, request)
    configs = TrialConfigs(sweep, request)
    base_by_method = configs.bases
    # Otherwise, a front of accuracy against cost would mainly show that longer training helps.
    trains_equally = request._has_two_objectives and "rounds" not in sweep.axes
    space_class = EqualTrainingSpace if trains_equally else Space
    space = space_class(base_by_method, sweep.axes, _builder=configs.build)
    space.check()  # This rejects invalid ranges, and searched settings that no method has.

    examples = [Point(*example) for example in space._example_settings]
    base_points = [Point(method, {}) for method in sweep.methods]
    distinct, expansion_notes = _expand(sweep, request, baselines, [*base_points, *examples])
    runs = list(distinct.by_run_id.values())
    base = base_by_method[sweep.methods[0]]
    notes = _ignored_case_notes(sweep, base, _user_keys(sweep, request))
    notes += expansion_notes
    if trains_equally and "regime.tau_a" in sweep.axes:
        notes.append("rounds is adjusted to regime.tau_a, so that longer cycles train no longer")
    notes += comparability.replaced_component_notes(runs)
    notes += comparability.data_mismatch_notes(list(base_by_method.values()), sweep.axes)
    notes += _seed_count_hint(request)
    return _Resolved(base, runs, tuple(notes), space, swept_references={})


def fit_search_axes(sweep: SweepSpec, request: Request) -> None:
    """Adapt the axes of a search, in this copy of the sweep, to the other sources of settings."""
    sweep.axes = sources.with_fixed_settings(sweep, request)
    known = (key for key in sweep.axes if key in known_keys(RunConfig))
    candidates = [key for key in known if sources.may_be_left_over(sweep, request, key)]
    if not candidates:
        return
    configs = TrialConfigs(sweep, request)
    space = Space(configs.bases, sweep.axes, _builder=configs.build)
    unused = [key for key in candidates if not space._uses(key)]
    if len(unused) < len(sweep.axes):  # Otherwise, `Space.check` refuses the empty search.
        sweep.axes = without(sweep.axes, *unused)
        notes = [f"{key} applies to no run of this command and is not searched" for key in unused]
        sweep._grid_notes = [*sweep._grid_notes, *notes]


def _user_keys(sweep: SweepSpec, request: Request) -> set[str]:
    """Return the keys that were set on the command line, in the sweep's definition, or as axes."""
    return {*request.overrides, *sweep.overrides, *sweep.axes}


def _build_config(sweep: SweepSpec, request: Request, point: Point) -> RunConfig:
    """Return a point's configuration, without the settings that do not apply to it."""
    return sweep.config(request, point, spare=[])


def planned_points(sweep: SweepSpec, request: Request) -> list[Point]:
    """Return the baselines and, unless a search chooses them, the points of the grid."""
    baselines = sweep.reference_points()
    points: list[Point] = []
    if request.search == "grid":
        points = fold_axis.on_all_folds(sweep, request, sweep.points(request.scale))
    # A custom partition may have a setting `fold` of its own, without any cross-validation.
    if (
        baselines
        and points
        and FOLD in sweep.axes
        and _build_config(sweep, request, points[0]).data._fold.folds
    ):
        baselines = _on_every_fold(baselines, points)
    return [*(_made_valid(sweep, request, baseline) for baseline in baselines), *points]


def _made_valid(sweep: SweepSpec, request: Request, baseline: Point) -> Point:
    """Give a baseline the first values of those axes whose defaults are invalid in this sweep."""

    def with_values(values: Mapping[str, Any]) -> Point:
        return Point(baseline.method, {**values, **baseline.overrides}, baseline.label)

    def is_valid(values: Mapping[str, Any]) -> bool:
        with suppress(ConfigError):
            return bool(_build_config(sweep, request, with_values(values)))
        return False

    needed = {key: axis._first for key, axis in sweep.axes.items()}
    if is_valid({}) or not is_valid(needed):
        return baseline
    for key in sweep.axes:
        fewer = without(needed, key)
        if is_valid(fewer):
            needed = fewer
    return with_values(needed)


def _adapted_baseline_notes(sweep: SweepSpec, points: Sequence[Point]) -> list[str]:
    """Name the values that `_made_valid` has chosen."""
    notes = [
        f"the reference {point.label!r} uses {key}={sweep.axes[key]._label_of(value)}, because the "
        "default is invalid"
        for point in points
        if point.label
        for key, value in point.overrides.items()
        if key not in (FOLD, FOLDS, *sweep.references[point.label][1])
    ]
    return list(dict.fromkeys(notes))


def _on_every_fold(baselines: Sequence[Point], grid: Sequence[Point]) -> list[Point]:
    """Repeat the baselines for the grid's folds, because comparisons need the same test samples."""
    folds = dict.fromkeys(
        tuple((key, point.overrides[key]) for key in (FOLDS, FOLD) if key in point.overrides)
        for point in grid
    )
    return [
        Point(baseline.method, {**dict(fold), **baseline.overrides}, baseline.label)
        for baseline in baselines
        for fold in folds
    ]


def _expand(
    sweep: SweepSpec, request: Request, points: Sequence[Point], only_check: Sequence[Point]
) -> tuple[_DistinctRuns, list[str]]:
    """Return one run per point and seed, and warnings about settings and duplicate runs.

    The points in `only_check` get no runs, but the keys that they ignore are reported too.
    """
    all_points = [*points, *only_check]
    distinct = _DistinctRuns()
    settings = SettingsCheck(sweep, request)
    # `counted` prints the progress.
    for index, point in enumerate(counted(all_points, "planning", "configurations")):
        config = settings.build(point)
        if index >= len(points):
            continue
        for run in config._with_seeds(counted(request.seeds, "planning", "seeds")):
            distinct.add(run, point.label)

    settings.check()
    notes = [*settings.notes(), *sweep._grid_notes, *_adapted_baseline_notes(sweep, points)]
    return distinct, [*notes, *distinct.note_by_name.values()]


class _DistinctRuns:
    """Collects runs, and keeps only the first of those that have the same settings.

    Attributes:
        by_run_id: The runs that were kept. A run's ID is a hash of its settings.
        note_by_name: A warning for each case or baseline that repeats a run of another name.
        swept_references: The labels of the baselines that a grid point repeats, each with its case.
    """

    def __init__(self) -> None:
        self.by_run_id: dict[str, _LabelledRun] = {}
        self.note_by_name: dict[str, str] = {}
        self.swept_references: dict[str, str] = {}

    def add(self, run: RunConfig, label: str) -> None:
        """Keep a new run, or record a warning if it was added before under another name."""
        run_id = run.run_id
        if run_id not in self.by_run_id:
            self.by_run_id[run_id] = (run, label)
            return
        earlier_run, earlier_label = self.by_run_id[run_id]
        if earlier_label and not label:
            self.swept_references.setdefault(earlier_label, run.case)
        # A baseline is named by its label, and any other run by its case, which may be "".
        name = label or run.case
        earlier_name = earlier_label or earlier_run.case
        if name != earlier_name:
            self.note_by_name[name] = _duplicate_note(name, earlier_name)


def _duplicate_note(name: str, earlier_name: str) -> str:
    """Say that two cases or baselines are the same run. A plain grid point has the name ""."""
    subject = repr(name) if name else "a swept run"
    original = repr(earlier_name) if earlier_name else "a swept run"
    return f"{subject} has the same settings as {original} and is listed once"


def _ignored_case_notes(sweep: SweepSpec, base: RunConfig, explicit: Collection[str]) -> list[str]:
    """Return a warning if the sweep defines `cases`, which a hyperparameter search ignores.

    The warning lists the values that the search uses for the settings that the cases would vary. It
    leaves out the keys in `explicit`, which the user has set, and is omitted if none remain.
    """
    cases = sweep.cases_at(base.scale)  # {case name: {key: value}}
    settings = base.flat()  # {dotted key: value}
    keys = dict.fromkeys(key for case in cases.values() for key in case if key not in explicit)
    if not keys:
        return []
    note = f"a search ignores the cases ({', '.join(cases)})"
    defaults = ", ".join(f"{key}={settings[key]}" for key in keys if key in settings)
    return [f"{note} and uses {defaults}" if defaults else note]


def _seed_count_hint(request: Request) -> list[str]:
    """Return a hint that, for example, `--seeds 5` runs only seed 5 rather than five seeds.

    The list is empty unless the user typed a single small seed greater than 1.
    """
    first, *further = request.seeds
    is_from_command_line = request.typed  # It is False for a sweep that is started from Python.
    looks_like_count = not further and 1 < first <= MAX_HINTED_SEED
    if not (is_from_command_line and looks_like_count):
        return []
    return [f"--seeds {first} runs only seed {first}; for {first} seeds use --seeds 0-{first - 1}"]
