"""The lines of `--dry-run` that say what a sweep trains, and where it departs from the defaults."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

from fedscale.config import ConfigError, RunConfig, preset
from fedscale.config.stated import stated_settings
from fedscale.core.containers.mappings import without
from fedscale.core.credentials import without_credentials
from fedscale.sweep.axes import Axis, label, slot_of
from fedscale.sweep.planning import sources
from fedscale.sweep.planning.plan import Plan
from fedscale.sweep.planning.request import Point

_EXPERIMENT_KEYS = ("data.name", "data.partition", "data.clients", "backbone.name")
"""The settings that are shown even if they have their defaults."""
_Settings = Mapping[str, Any]


def describe(plan: Plan) -> Iterator[str]:
    """Yield each method's data and model, and then the settings that the user has chosen."""
    sweep = plan.sweep
    axes = sources.with_fixed_settings(sweep, plan.request)
    runs = _representatives(plan)
    yield from _experiments(runs, swept_keys=axes)

    yield "settings that differ from the defaults (`fedscale run METHOD --dry-run` lists all):"
    yield from _changed_settings(plan, runs, swept_keys=axes)
    for key, axis in axes.items():
        yield f"  {key} = {_describe_axis(axis, is_search=plan.space is not None)}"
    more = "" if plan.request.until is None else "; --until adds more as needed"
    yield f"  seed = {', '.join(map(str, plan.request.seeds))}  (each run once{more})"
    if plan.space is None:  # A search ignores the cases.
        for name, overrides in sweep.cases_at(plan.request.scale).items():
            yield f"  case {name!r}: {_join(overrides)}"
    elif not plan.request._has_two_objectives:  # One of the plan's notes names both.
        yield f"  objective: {plan.mode}imize {plan.metric}"
    for name, (method, overrides) in sweep.references.items():
        yield f"  reference {name!r}: {', '.join(filter(None, [method, _join(overrides)]))}"


def _representatives(plan: Plan) -> list[RunConfig]:
    """Return one run for each method, case, dataset and choice of components, but no reference."""
    runs = plan.space.examples() if plan.space else [run for run, name in plan.grid if not name]
    distinct = {(run.method, run.case, run.data.name, *map(type, run.parts)): run for run in runs}
    return list(distinct.values())


def _experiments(runs: Sequence[RunConfig], swept_keys: Collection[str]) -> Iterator[str]:
    """Yield a line for each group of methods, with the data and model that all its runs share."""
    keys = [
        key for key in _EXPERIMENT_KEYS if key not in swept_keys and slot_of(key) not in swept_keys
    ]
    shared: dict[str, _Settings] = {}
    for run in runs:
        settings = run.flat()
        earlier = shared.get(run.method, settings)
        shared[run.method] = {
            key: settings[key] for key in keys if earlier.get(key) == settings[key]
        }
    methods_by_text = defaultdict[str, list[str]](list)
    for method, shown in shared.items():
        methods_by_text[_join(shown)].append(method)
    for text, methods in methods_by_text.items():
        yield ": ".join(filter(None, [", ".join(methods), text]))


def _changed_settings(
    plan: Plan, runs: Sequence[RunConfig], swept_keys: Collection[str]
) -> Iterator[str]:
    """Yield a line for each fixed value that is not the default of every method that uses it."""
    methods = plan.sweep.methods
    methods_by_line = defaultdict[str, list[str]](list)
    changed_lines = set()
    for method in methods:
        defaults = _defaults(plan, method)
        for key, value in without(_fixed_values(plan, method, runs), *swept_keys).items():
            line = without_credentials(f"  {key} = {value}")
            methods_by_line[line].append(method)
            if defaults.get(key, "none") != value:
                changed_lines.add(line)
    for line, users in methods_by_line.items():
        if line in changed_lines:
            yield line if len(users) == len(methods) else f"{line}  ({', '.join(users)})"


def _fixed_values(plan: Plan, method: str, runs: Sequence[RunConfig]) -> dict[str, Any]:
    """Return the settings that are given for all runs, as the runs of a method have them."""
    settings_by_run = [(run.case, run.flat()) for run in runs if run.method == method]
    cases = plan.sweep.cases_at(plan.request.scale)
    values: dict[str, Any] = {}
    for override, given in plan.sweep.changes(plan.request, Point(method, {})).items():
        for key, stated in stated_settings(override, given).items():
            # A case may replace the value, and a swept component may lack the setting.
            unchanged = (flat for case, flat in settings_by_run if key not in cases.get(case, {}))
            used = [settings[key] for settings in unchanged if key in settings]
            if used:
                values[key] = used[0]
            elif isinstance(stated, str) and stated == "none":  # It switches a component off.
                values[key] = stated
    return values


def _defaults(plan: Plan, method: str) -> _Settings:
    """Return a method's default settings; none if it cannot run without overrides."""
    request = plan.request
    source = plan.sweep._algorithms.get(method, method)
    with suppress(ConfigError):
        return {**preset(source, request.scale, benchmark=request.benchmark).flat(), "workers": 1}
    return {"workers": 1}


def _join(settings: _Settings) -> str:
    words = (f"{key}={label(value)}" for key, value in settings.items())
    return without_credentials(", ".join(words))


def _describe_axis(axis: Axis, *, is_search: bool) -> str:
    """Return a setting's list of values or its range, and how the sweep uses it."""
    # With `search=True`, `text` shows the axis's range, if it has one, instead of its values.
    if is_search:
        return f"{axis.text(search=True)}  (searched)"
    if axis.values:
        return f"{axis.text(search=False)}  (swept)"
    # A grid cannot use a range without values, so this range is searched by `--tune`.
    return f"{axis.text(search=True)}  (tuned)"
