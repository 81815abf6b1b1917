"""Combine a sweep's definition with the options of one invocation into the fields of a `Request`.

An option takes priority over the definition. Where both are silent, an earlier, tuned sweep
(`--from`) or a benchmark may supply the value.

An argument `flags` has one item per option of `fedscale sweep`, such as {"scale": "paper",
"search": "grid", "seeds": (0, 1), "dry_run": False, …}.
"""

from __future__ import annotations

import os
import shlex
from collections.abc import Mapping, Sequence
from typing import Any, Protocol

from fedscale.benchmarks.definition.base import Benchmark
from fedscale.config import ConfigError, benchmarks, parse_overrides
from fedscale.core.containers.mappings import without
from fedscale.sweep.axes import Axis, parse_axis
from fedscale.sweep.options import DEFAULT_SAMPLES
from fedscale.sweep.planning.request import Request, half_width
from fedscale.sweep.planning.spec import SweepSpec
from fedscale.sweep.planning.winners import Winners


class _Sweep(SweepSpec, Protocol):
    """A `Sweep`, with the arguments that options can replace. Its docstring describes them."""

    benchmark: str | Benchmark | None
    baselines: str
    start_from: str | os.PathLike[str]
    objective: str
    tuner: str
    tune_batch: int
    tune_repeats: int
    until: float | str | None
    labels: Mapping[str, str]
    colors: Mapping[str, str]
    _states_seeds: bool


def from_command_line(sweep: _Sweep, overrides: Sequence[str], flags: Mapping[str, Any]) -> Request:
    """Return the request for a command's `flags` and its KEY=VALUE arguments, the `overrides`."""
    settings = parse_overrides(overrides)
    inheritable = inheritable_fields(sweep, flags)
    is_grid = flags["search"] == "grid"
    cases = sweep.cases_at(inheritable["scale"]) if is_grid else {}
    _check_command_line_settings(sweep, settings, cases)
    if is_grid and flags["num_samples"] is not None:
        is_tuned = sweep.tune if flags.get("tune") is None else flags["tune"]
        alternative = "" if is_tuned else "add --search optuna or "
        raise ConfigError(
            f"--num-samples {flags['num_samples']}: applies only to searches, but this sweep "
            f"is a grid; {alternative}remove --num-samples"
        )

    # Each flag is the field of `Request` with the same name, except for these three. They
    # supply the fields `winners`, `labels` and `colors`.
    converted = ("start_from", "label", "color")
    same_name = without(flags, *converted)
    fields = same_name | inheritable | _fields_with_defaults(sweep, flags)
    fields |= _tuner_fields(sweep, flags)

    # With tuning, an argument such as local.lr=0.001..1 is a range to search and not a value.
    ranges = _parse_ranges(settings) if fields["tune"] else {}
    fixed = without(settings, *ranges)
    return Request(overrides=fixed, ranges=ranges, **fields)


def inheritable_fields(sweep: _Sweep, flags: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of `Request` that a benchmark or an earlier, tuned sweep can supply.

    `flags` holds the options of this invocation, which take priority over the sweep's own.
    """
    # A benchmark takes the place of a scale. `choose` returns the one that either option names.
    scale = flags["scale"]
    benchmark = benchmarks.choose(scale, flags.get("benchmark") or sweep.benchmark)
    winners = None
    if tuned_folder := flags.get("start_from") or sweep.start_from:
        winners = Winners.load(tuned_folder)
        # This returns the saved name, and raises an error if the user has requested another.
        scale = winners.scale(requested=benchmark.name if benchmark else scale)
        # Results do not store the code of a custom benchmark, so it has to come from the request.
        benchmark = benchmarks.choose(scale, benchmark)
    objective = _choose_objective(sweep, flags, benchmark, winners)
    baselines = flags.get("baselines") or sweep.baselines
    if baselines not in ("", "stored"):
        raise ConfigError(
            f"baselines={baselines!r}: the only value is 'stored'; to train baselines, list "
            "them among the methods or in references="
        )
    return {
        "scale": benchmark.name if benchmark else scale,
        "benchmark": benchmark,
        "baselines": baselines,
        "objective": objective,
        "winners": winners,
    }


def _choose_objective(
    sweep: _Sweep, flags: Mapping[str, Any], benchmark: Benchmark | None, winners: Winners | None
) -> str:
    """Return the user's objective, or else that of the tuned sweep or of the benchmark."""
    objective: str = flags.get("objective") or sweep.objective
    # An inherited objective would replace `metric` as the column that tuning optimizes, so a
    # sweep with its own metric inherits none.
    if objective or sweep.metric:
        return objective
    if winners:
        objective = winners.objective
    if benchmark and not objective:
        objective = benchmark.objective
    return objective


def _check_command_line_settings(
    sweep: _Sweep, settings: Mapping[str, str], cases: Mapping[str, Mapping[str, Any]]
) -> None:
    """Raise ConfigError if a KEY=VALUE argument fixes a varied setting or needs an option."""
    varied = {*sweep.axes, *(key for case in cases.values() for key in case), "case"}
    remedy = "remove the argument, or edit the cases in a copy of the script"
    if cases:
        remedy = f"select a case, as in {shlex.quote(f'case={next(iter(cases))}')}, {remedy}"
    for key, value in settings.items():
        if key in varied:
            raise ConfigError(
                f"{key}={value}: this sweep already varies this setting in its definition; {remedy}"
            )
    for key, flag in (("seed", "--seeds"), ("workers", "--workers")):
        if key in settings:
            raise ConfigError(
                f"{key}={settings[key]}: a sweep takes this setting as an option, not as "
                f"KEY=VALUE; use {flag} {settings[key]}"
            )


def _fields_with_defaults(sweep: _Sweep, flags: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of `Request` that take the sweep's value unless a flag gives one."""
    until = flags.get("until")
    tune = flags.get("tune")
    return {
        "num_samples": flags["num_samples"] or sweep.search or DEFAULT_SAMPLES,
        # `half_width` parses `until` into the target half-width of the confidence intervals.
        "until": half_width(sweep.until if until is None else until),
        # `--label` and `--color` may be repeated, so each gives a sequence of pairs.
        "labels": {**sweep.labels, **dict(flags.get("label", ()))},
        "colors": {**sweep.colors, **dict(flags.get("color", ()))},
        "tune": sweep.tune if tune is None else tune,
        "_states_seeds": sweep._states_seeds or flags.get("_states_seeds", True),
    }


def _tuner_fields(sweep: _Sweep, flags: Mapping[str, Any]) -> dict[str, Any]:
    """Return the tuner's options. `--tune 0` also switches off those of the sweep's definition."""
    defaults = Request() if flags.get("tune") == 0 else sweep
    default_batch = 0 if flags.get("tuner") == "tpe" else defaults.tune_batch
    return {
        "tuner": flags.get("tuner") or defaults.tuner,
        "tune_batch": flags.get("tune_batch") or default_batch,
        "tune_repeats": flags.get("tune_repeats") or defaults.tune_repeats,
    }


def _parse_ranges(settings: Mapping[str, str]) -> dict[str, Axis]:
    """Return the search range of each KEY=LOW..HIGH argument."""
    ranges = {}
    for key, value in settings.items():
        axis = parse_axis(key, value) if ".." in value else None
        # A value may contain ".." without being a range, so `searched` confirms that it is one.
        if axis and axis.searched:
            ranges[key] = axis
    return ranges
