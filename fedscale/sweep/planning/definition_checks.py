"""Check a sweep's definition against the options of one invocation, before any run is built.

A sweep is a grid, a grid with tuning at each point (`--tune`), or a single search that chooses all
configurations (`--search optuna`). Several options suit only some of these three kinds.
"""

from __future__ import annotations

import math

from fedscale.benchmarks.definition.base import TUNERS
from fedscale.config import ConfigError
from fedscale.core.folds import FOLD, FOLDS
from fedscale.sweep.axes import check_name
from fedscale.sweep.planning.request import (
    MAX_RUNS,
    MAX_SEARCH_RUNS,
    MAX_SEEDS,
    PRUNING_RULES,
    Request,
)
from fedscale.sweep.planning.spec import SweepSpec

_MIN_REPEATS = 3
"""Tables show no interval over fewer repeats."""


def check(sweep: SweepSpec, request: Request) -> None:
    """Raise ConfigError if the sweep is invalid or conflicts with the options in `request`."""
    check_name(sweep.name)
    for key in ("seed", "workers"):
        if key in sweep.overrides:
            raise ConfigError(
                f"{key}={sweep.overrides[key]}: this is not a setting of a sweep; pass seeds as "
                "Sweep(seeds=(0, 1)) and the number of workers as sweep.run(workers=2)"
            )
    if request.colors:
        from fedscale.report.figures import legends

        legends.check(request.colors)
    if request.track:
        from fedscale.sweep.output import tracking

        tracking.check(request.track, request.results)
    if type(sweep.search) is not int or sweep.search < 0:
        raise ConfigError(
            f"search={sweep.search!r}: must be the number of hyperparameter combinations to "
            "try; use an integer such as 20, or 0 to run the full grid"
        )
    if not request.seeds:
        raise ConfigError(
            "seeds=(): the sweep has no random seeds; give at least one seed, such as seeds=[0]"
        )
    _check_folds(sweep, request)
    _check_two_objectives(sweep, request)
    _check_tuning(sweep, request)
    _check_tuner(request)
    _check_repeats(request)
    # Only a search or tuning can use a range, such as 0.001..1. `request.ranges` has the ranges
    # that the command line has added for tuning.
    allows_ranges = not _is_grid(request) or bool(request.tune)
    for key, axis in {**sweep.axes, **request.ranges}.items():
        axis.check(key, search=allows_ranges)
    _check_size(sweep, request)
    if sweep.mode not in ("", "max", "min"):
        raise ConfigError(
            f"mode={sweep.mode!r}: must be 'max' or 'min', to maximize or minimize the metric"
        )
    _check_search_options(sweep, request)


def _check_folds(sweep: SweepSpec, request: Request) -> None:
    """Refuse to optimize the fold, or to tune on another fold than the one that is tested."""
    axes = {**sweep.axes, **request.ranges}
    if FOLDS not in {*axes, *sweep.overrides, *request.overrides, *sweep.tune_overrides}:
        return  # A custom partition may have a setting `fold` of its own.
    for key in (FOLD, FOLDS):
        if key in sweep.tune_overrides:
            raise ConfigError(
                f"{key}={sweep.tune_overrides[key]}: trials on another split would see the test "
                "samples; remove the setting from tune_overrides"
            )
        if key in axes and not (axes[key].values and _is_grid(request)):
            raise ConfigError(
                f"{key}={axes[key].text(search=True)}: a search would pick the easiest fold; list "
                "the values, as in 0,1,2 or 0-2, and use --tune 16 instead of --search to search "
                "within each fold"
            )


def _check_two_objectives(sweep: SweepSpec, request: Request) -> None:
    """Raise ConfigError if a sweep with two objectives has an option that needs a single one."""
    if not request._has_two_objectives:
        return
    prefix = "--" if request.typed else ""
    is_used = {
        f"{prefix}tune": bool(request.tune),
        f"{prefix}prune": bool(request.prune),
        f"{prefix}until": request.until is not None,
        "penalty": sweep.penalty is not None,
    }
    for option in filter(is_used.get, is_used):
        raise ConfigError(
            f"objective={request.objective}: {option} needs a single objective by which to rank "
            f"runs; remove {option}, or give one objective"
        )


def _check_tuning(sweep: SweepSpec, request: Request) -> None:
    """Raise ConfigError if the number of `--tune` trials is invalid or an option conflicts."""
    if type(request.tune) is not int or request.tune < 0:
        raise ConfigError(
            f"tune={request.tune!r}: must be the number of tuning trials per method; use an "
            "integer such as 16, or 0 to disable tuning"
        )
    if type(sweep.tune_seeds) is not int or sweep.tune_seeds < 1:
        raise ConfigError(
            f"tune_seeds={sweep.tune_seeds!r}: must be an integer of at least 1; "
            "give the number of seeds to average in each tuning trial, such as 2"
        )
    if request.tune and not _is_grid(request):
        raise ConfigError(
            f"tune={request.tune}: tuning already runs a hyperparameter search for each "
            "method, so it cannot be combined with --search (in Python: search=); remove one "
            "of the two"
        )
    if request.tune and "data.validation" in sweep.axes:
        raise ConfigError(
            "data.validation: the validation fraction cannot be swept with --tune, because "
            "all trials must use the same split; give one value, such as data.validation=0.2"
        )


def _check_tuner(request: Request) -> None:
    """Raise ConfigError if an option of the tuner is invalid or would have no effect."""
    if request.tuner not in ("", *TUNERS):
        raise ConfigError(
            f"tuner={request.tuner!r}: unknown tuner; choose from {', '.join(TUNERS)}"
        )
    if type(request.tune_batch) is not int or request.tune_batch < 0:
        raise ConfigError(
            f"tune_batch={request.tune_batch!r}: must be the number of trials that run at once; "
            "use an integer such as 16"
        )
    for name in ("tuner", "tune_batch", "tune_repeats"):
        value = getattr(request, name)
        if not request.tune and value != getattr(Request, name):
            remedy = "add --tune 12 (in Python: tune=12)"
            if not _is_grid(request):
                remedy = "remove it"
            elif request.tune_batch and request._stated_tuner == "tpe":
                remedy = "add --tune 12 --tuner race (in Python: tune=12, tuner='race')"
            raise ConfigError(f"{name}={value}: this option applies only to tuning; {remedy}")
    is_race = request.tune and request._chosen_tuner == "race"
    if request.tune_batch and request.prune:
        raise ConfigError(
            f"tune_batch={request.tune_batch}: only a race has batches, and its trials cannot be "
            "pruned; remove --tune-batch or --prune (in Python: tune_batch= or prune=)"
        )
    if request.tune_batch and not is_race:
        raise ConfigError(
            f"tune_batch={request.tune_batch}: only a race has batches; add --tuner race (in "
            "Python: tuner='race')"
        )
    if request.prune and is_race:
        raise ConfigError(
            f"prune={request.prune}: a race runs its trials side by side, so pruning would depend "
            "on timing; remove this option, or use --tuner tpe (in Python: tuner='tpe')"
        )


def _check_repeats(request: Request) -> None:
    """Raise ConfigError unless the test seeds can be divided evenly among the repeats."""
    repeats = request.tune_repeats
    if type(repeats) is not int or (repeats != 1 and repeats < _MIN_REPEATS):
        raise ConfigError(
            f"tune_repeats={repeats!r}: an interval needs at least {_MIN_REPEATS} repeats; use an "
            "integer such as 5, or 1 to search once"
        )
    if repeats > 1 and request.until is not None:
        raise ConfigError(
            f"tune_repeats={repeats}: further test seeds cannot replace further searches; remove "
            "--until (in Python: until=)"
        )
    num_seeds = len(request.seeds)
    if num_seeds % repeats:
        enough = repeats * math.ceil(num_seeds / repeats)
        raise ConfigError(
            f"tune_repeats={repeats}: {num_seeds} test seeds cannot be divided evenly among the "
            f"repeats; use --seeds 0-{enough - 1} (in Python: seeds={enough})"
        )


def _check_size(sweep: SweepSpec, request: Request) -> None:
    """Raise ConfigError if the sweep has too many seeds, trials or runs."""
    num_seeds = len(request.seeds)
    if num_seeds > MAX_SEEDS:
        raise ConfigError(f"seeds: too many seeds; use at most {MAX_SEEDS:,} seeds")
    if _is_grid(request):
        num_configs = _count_grid_points(sweep, request.scale)
        max_runs = MAX_RUNS
    else:
        num_configs = request.num_samples  # Each trial of the search is one configuration.
        if num_configs > MAX_RUNS:
            raise ConfigError(
                f"search={num_configs}: the search has too many trials; use at most {MAX_RUNS:,}"
            )
        max_runs = MAX_SEARCH_RUNS
    num_configs += len(sweep.references)
    tuning_runs = num_configs * request.tune * sweep.tune_seeds * request.tune_repeats
    if tuning_runs > MAX_SEARCH_RUNS:
        raise ConfigError(
            f"tune={request.tune}: tuning would need {tuning_runs:,} validation runs, above "
            f"the limit of {MAX_SEARCH_RUNS:,}; use fewer trials or grid values"
        )
    num_runs = num_configs * num_seeds
    if num_runs > max_runs:
        raise ConfigError(
            f"this sweep has {num_runs:,} runs ({num_configs:,} configurations × {num_seeds:,} "
            f"seeds), above the limit of {max_runs:,}; use fewer values or seeds, or try only "
            "some configurations with --search optuna --num-samples 100 (in Python: "
            "search=100)"
        )


def _count_grid_points(sweep: SweepSpec, scale: str) -> int:
    """Return the number of combinations of a method, a case and a value of each axis."""
    num_cases = max(1, len(sweep.cases_at(scale)))
    # An axis without values is a range to tune, which adds no grid points.
    num_combinations = math.prod(len(axis.values) or 1 for axis in sweep.axes.values())
    return len(sweep.methods) * num_cases * num_combinations


def _check_search_options(sweep: SweepSpec, request: Request) -> None:
    """Raise ConfigError if an option or the axes do not suit a grid or a search."""
    is_command_line = request.typed  # The messages then name flags instead of Python arguments.
    if request.prune not in ("", *PRUNING_RULES):
        raise ConfigError(
            f"prune={request.prune}: unknown rule for stopping trials early; choose from "
            f"{', '.join(PRUNING_RULES)}"
        )
    if request.prune and _is_grid(request) and not request.tune:
        option = "--prune" if is_command_line else "prune=True"
        remedy = "--tune 16 (in Python: tune=16)"
        if request._stated_tuner == "race":
            remedy = "--tune 16 --tuner tpe (in Python: tune=16, tuner='tpe')"
        raise ConfigError(
            f"{option}: pruning applies only to searches, but this sweep is a grid; remove the "
            f"option, or add {remedy}"
        )
    if _is_grid(request):
        return
    if request.until is not None:
        option = "--until" if is_command_line else "until"
        raise ConfigError(
            f"{option}: seeds can be added automatically only to grids, not to hyperparameter "
            "searches; remove this option, or use --tune 16 instead of --search (in Python: "
            "tune=16)"
        )
    if not sweep.axes:
        raise ConfigError(
            "search=optuna: this sweep has no hyperparameter to search; add a range, such as "
            "local.lr=0.001..1:log"
        )


def _is_grid(request: Request) -> bool:
    """Return whether an invocation runs the full grid, with or without tuning at each point.

    Otherwise, `request.search` is "optuna", and a single search chooses the configurations.
    """
    return request.search == "grid"
