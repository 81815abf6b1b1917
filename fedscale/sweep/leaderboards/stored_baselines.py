"""`--baselines stored`: check that a benchmark's stored baselines are comparable with a sweep.

A benchmark can ship the results of its tuned baselines, so that a sweep can show them without
training them again. `comparable` returns these results after two checks. First, the benchmark and
the baseline methods must be unchanged since the results were stored. Second, the sweep must use the
same conditions: the settings that define the experiment, such as the data and the model.

In this module, `shown` holds the stored results that appear beside the sweep's own methods. `notes`
describes them, and `save` copies them to the sweep's folder.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from fedscale.benchmarks.definition.base import Benchmark, is_condition
from fedscale.config import ConfigError, preset
from fedscale.config.benchmarks import conditions
from fedscale.config.custom_methods import custom_method
from fedscale.config.methods import METHODS
from fedscale.config.run import RunConfig, run_id_of
from fedscale.core.keys import fill_added_settings
from fedscale.core.nested import leaves
from fedscale.data.custom.loading import with_current_hashes, with_earlier_hashes
from fedscale.store.history import revisions
from fedscale.store.io import files
from fedscale.store.searches import baselines
from fedscale.store.searches.baselines import Baselines
from fedscale.sweep.leaderboards import board_text, stored_images

if TYPE_CHECKING:
    from fedscale.sweep.planning.plan import Plan

log = logging.getLogger(__name__)

_OPTION = "--baselines stored"
_EVALUATION = ("eval_every", "data.eval_size")
"""These settings leave the final score unchanged, but not the curves, `--last` or `--target`."""


def load(benchmark: Benchmark | None) -> Baselines:
    """Return a benchmark's stored baselines.

    Raises:
        ConfigError: There is no benchmark, or it has no stored baselines.
    """
    if benchmark is None:
        raise ConfigError(
            f"{_OPTION}: stored baselines belong to a benchmark; add --benchmark NAME (in Python: "
            "benchmark=NAME), with a name from `fedscale benchmarks`"
        )
    # `_stored` reads the benchmark's file. Without `with_runs`, it returns only the summary.
    stored = benchmark._stored(with_runs=True)
    if stored is None:
        name = benchmark.name if benchmark._is_built_in else "FILE.py:NAME"
        raise ConfigError(
            f"{_OPTION}: the benchmark {benchmark.name} has no stored baselines; name the "
            f"baselines among the sweep's methods, or store them with: fedscale benchmarks {name} "
            "--store"
        )
    return stored


def outdated(benchmark: Benchmark, stored: Baselines) -> list[str]:
    """Return the stored methods that would now be run with other settings than were stored.

    Each method is configured again. A run ID is a hash of the settings, so it reveals any change.
    A custom method can be checked only if the benchmark lists it among its baselines.
    """
    # `preset` configures a built-in method from its name, and a custom one from its `Algorithm`.
    methods_by_name: dict[str, Any] = {name: name for name in METHODS}
    for baseline in benchmark.baselines:
        # `custom_method` returns (name, settings) for a custom method, and None for a built-in one.
        if custom := custom_method(baseline):
            name, _ = custom
            methods_by_name[name] = baseline

    # Only each method's first run is checked. A dict keeps the last value that is written for a
    # key, so the runs are visited in reverse order.
    first_runs = {
        run["method"]: run for run in reversed(stored.runs) if run["method"] in methods_by_name
    }
    outdated_methods = []
    for name, run in first_runs.items():
        current_config = preset(methods_by_name[name], benchmark=benchmark, seed=run["seed"])
        if run["run_id"] not in _run_ids(current_config):
            outdated_methods.append(name)
    return sorted(outdated_methods)


def _run_ids(run: RunConfig) -> list[str]:
    """Return a run's ID, followed by its IDs under the other hashes of its data folder."""
    return [run.run_id, *map(run_id_of, with_earlier_hashes(run.content()))]


def comparable(plan: Plan) -> Baselines | None:
    """Return the stored baselines to show beside a sweep's own methods, or None if it has none.

    Raises:
        ConfigError: The sweep asks for stored baselines that are not comparable with its runs.
    """
    request = plan.request
    if not request.baselines:
        return None
    from fedscale.report.compare.citations import method_title

    stored = load(request.benchmark)
    assert request.benchmark is not None
    shown = _baselines_to_show(plan, stored)
    if outdated_names := outdated(request.benchmark, shown):
        raise ConfigError(
            f"{_OPTION}: {_describe_change(plan, stored)} since the results of "
            f"{', '.join(outdated_names)} were stored; restore it, or store them again with: "
            f"{stored.command}"
        )
    if causes := baselines.invalidated_runs(shown):
        raise ConfigError(
            f"{_OPTION}: {len(causes)} stored run(s) may be wrong, because {min(causes.values())}; "
            f"store them again with: {stored.command}"
        )
    if conflict := next(_conflicts(plan, stored), None):
        raise ConfigError(f"{_OPTION}: {conflict}")
    if difference := stored_images.difference(plan, stored):
        raise ConfigError(
            f"{_OPTION}: {difference}; move these files away to download the official ones, or "
            "name the baselines among the sweep's methods instead, to train them on your images"
        )

    runs = _with_sweep_conditions(plan, shown.runs)
    # Stored results that change the experiment, such as those with IID clients, get no row in the
    # table. Its caption mentions their scores instead: "For reference, … scores …".
    caption = list(board_text.reference_notes(stored, request.seeds, method_title))
    # The caption also names each baseline whose stored hyperparameters are known to be poor.
    caption += board_text.undertuned_notes(shown, method_title)
    if not runs:
        return None
    return replace(shown, runs=runs, notes=caption)


def _baselines_to_show(plan: Plan, stored: Baselines) -> Baselines:
    """Return the comparable baselines that the sweep does not train, at the sweep's seeds."""
    seeds = plan.request.seeds
    not_trained = [name for name in board_text.rivals(stored) if name not in plan.sweep.methods]
    shown = stored.rows(not_trained)  # This copy has only the results with these names.
    runs_at_seeds = [run for run in shown.runs if run["seed"] in seeds]
    return replace(shown, seeds=list(seeds), runs=runs_at_seeds)


def _with_sweep_conditions(plan: Plan, runs: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the stored runs, with the sweep's conditions written into their configurations.

    The same data and model can have other paths on this machine. A report would then treat the
    stored runs and the sweep's own runs as different experiments.
    """
    base_config = json.loads(plan.base.json_text())
    shared_fields = {field: value for field, value in base_config.items() if is_condition(field)}
    # "overridden" lists the settings in which a run departs from its benchmark. A stored baseline
    # has none, because its tuned hyperparameters count as part of the benchmark.
    shared_fields["overridden"] = ""
    return [{**run, "config": run["config"] | shared_fields} for run in runs]


def _differing_keys(current: Mapping[str, object], stored: Mapping[str, object]) -> list[str]:
    return [key for key in {**current, **stored} if current.get(key) != stored.get(key)]


def _describe_change(plan: Plan, stored: Baselines) -> str:
    """Say what has changed since the baselines were stored, given that some are outdated."""
    # `plan.base` includes the sweep's own overrides, which are not changes of the benchmark. A
    # built-in method is therefore configured again, from the benchmark alone.
    method = stored.runs[0]["method"]
    run = preset(method, benchmark=plan.request.benchmark) if method in METHODS else plan.base
    # `with_current_hashes` replaces any other hash of the same data folder.
    keys = _differing_keys(conditions(run), with_current_hashes(stored.conditions))
    if "data.sha256" in keys or "data.public_sha256" in keys:
        return "the data has changed"
    if keys:
        return f"the benchmark has changed in {', '.join(keys[:3])}"
    return "the benchmark or the method has changed"


def _conflicts(plan: Plan, stored: Baselines) -> Iterator[str]:
    """Yield the reasons why a sweep cannot be compared with the stored baselines, with remedies."""
    request = plan.request
    seeds = ",".join(map(str, stored.seeds))
    if request.search != "grid":
        remedy = f"use --tune {stored.trials or 12} instead of --search"
        yield f"a search is scored on validation data, unlike the baselines; {remedy}"
    if request.until is not None:  # `--until` adds seeds until the confidence intervals are narrow.
        yield f"the baselines have only the seeds {seeds}, so none can be added; remove --until"
    if not set(request.seeds) <= set(stored.seeds):
        yield f"runs are paired by seed, and the baselines have only {seeds}; use --seeds {seeds}"
    # A `Sweep` may add labelled runs of its own (`references`), or repeat its methods under several
    # named groups of settings (cases). The stored runs have no counterpart of either.
    if plan.sweep.references or plan.sweep.cases_at(request.scale):
        yield "the stored runs belong to no case or reference; compare plain methods with them"
    are_baselines_tuned = bool(stored.trials)  # `trials` is the number of tuning trials per method.
    if are_baselines_tuned and (plan.metric, plan.mode) != (stored.metric, stored.mode):
        objective = f"{stored.metric}:{stored.mode}"
        yield f"the baselines were tuned for {stored.metric}; use --objective {objective}"
    # Each axis holds the values of one swept setting. It is `searched` if it has a range to tune.
    axes = {**plan.sweep.axes, **request.ranges}
    for key, axis in axes.items():
        if axis.searched and is_condition(key):
            yield f"{key} is the same for all baselines, so it cannot be tuned; remove its range"
    yield from _setting_conflicts(plan, stored)


def _setting_conflicts(plan: Plan, stored: Baselines) -> Iterator[str]:
    """Yield the conditions and evaluation settings in which a run differs from the baselines."""
    # `fill_added_settings` supplies the settings that did not exist yet when the run was stored.
    stored_settings = dict(leaves(fill_added_settings(stored.runs[0]["config"])))
    stored_conditions = with_current_hashes(stored.conditions)
    # `plan.every` has the sweep's unfinished grid runs, and samples from its search space.
    for run in plan.every:
        differing_keys = _differing_keys(conditions(run), stored_conditions)
        settings = run.flat()
        # One override can change several settings. The message names the settings that the user
        # has typed, if any of them differ, and otherwise all differing settings.
        overridden_keys = (run.overridden or "").split()
        typed_keys = [key for key in differing_keys if key in overridden_keys]
        for key in typed_keys or differing_keys:
            yield (
                f"{run.method} has {_format_setting(key, settings)}, but the baselines have "
                f"{_format_setting(key, stored_settings)}; remove that setting, or name the "
                "baselines among the sweep's methods to train them too"
            )
        for key in _EVALUATION:
            ours = _format_setting(key, settings)
            theirs = _format_setting(key, stored_settings)
            if ours != theirs:
                yield (
                    f"{run.method} has {ours}, so its learning curve is not comparable with those "
                    f"of the baselines; use {theirs}"
                )


def _format_setting(key: str, settings: Mapping[str, Any]) -> str:
    """Return "KEY=VALUE" for a setting, or "no KEY" if it has no value."""
    value = settings.get(key)
    return f"no {key}" if value is None else f"{key}={value}"


def notes(plan: Plan, shown: Baselines | None) -> Iterator[str]:
    """Yield lines that name the stored baselines `shown`, and warn of unequal tuning."""
    request = plan.request
    if shown:
        yield f"stored baselines, which are not trained: {', '.join(shown.scores)}"
    elif request.baselines:
        yield "no stored baseline is shown, because the sweep trains all of them"
    if shown and request.tune > shown.trials:
        yield (
            f"warning: the baselines had {shown.trials} tuning trials each, so --tune "
            f"{request.tune} favours the sweep's own methods"
        )
    if shown and request.tune:
        tuners = {selection.get("tuner", "tpe") for selection in shown.selections.values()}
        for tuner in tuners - {request._chosen_tuner}:
            yield f"warning: the baselines were tuned with --tuner {tuner}, unlike this sweep"
    # A method starts from the hyperparameters that were tuned for its stored baseline, even without
    # `--baselines stored`. A benchmark whose `_starts_tuned` is false has this turned off.
    if stored := request._starting_baselines():
        yield from _starting_point_notes(plan, stored, shows_baselines=bool(shown))


def _starting_point_notes(plan: Plan, stored: Baselines, shows_baselines: bool) -> Iterator[str]:
    """Yield lines that say which of a sweep's methods start from tuned hyperparameters."""
    # `stored.selections` has the outcome of tuning, by method name.
    tuned_names = [name for name in plan.sweep.methods if name in stored.selections]
    if tuned_names:
        yield f"starting from the benchmark's tuned hyperparameters: {', '.join(tuned_names)}"
    if plan.request.tune:  # With `--tune`, the sweep tunes the other methods itself.
        return
    untuned_names = [name for name in plan.sweep.methods if name not in tuned_names]
    # An untuned method is at a disadvantage if the sweep trains or shows a tuned one.
    has_tuned_rivals = stored.trials > 0 and (bool(tuned_names) or shows_baselines)
    if untuned_names and has_tuned_rivals:
        listed = ", ".join(untuned_names)
        yield f"not tuned, unlike the others: {listed}; add --tune {stored.trials}"


def save(folder: str, stored: Baselines | None) -> None:
    """Copy the baselines into the folder of a sweep, or remove those of an earlier command."""
    if stored:
        baselines.write(folder, baselines.NAME, stored)
    else:
        revisions.remove(folder, baselines.NAME)


def with_earlier(plan: Plan, shown: Baselines | None) -> Baselines | None:
    """Add the stored baselines that the sweep's folder shows, unless this command replaces them."""
    try:
        earlier = baselines.read(plan.folder)
    except files.StoreError:  # Repeating a command rebuilds a damaged file.
        return shown
    if earlier is None or not earlier.runs:
        return shown
    benchmark = earlier.runs[0]["config"].get("scale")
    changed = _differing_keys(conditions(plan.base), with_current_hashes(earlier.conditions))
    has_same_name = earlier.runs[0]["config"]["data"]["name"] == plan.base.data.name
    is_corrected = has_same_name and "data.sha256" in changed and not plan.base.overridden
    if changed and (shown or (is_corrected and benchmark == plan.base.scale)):
        log.warning(
            "the earlier stored baselines of %s leave this sweep's table, because they differ in "
            "%s; use another --name to show them",
            benchmark,
            ", ".join(changed[:3]),
        )
        return shown
    if not (shown or changed) and (difference := stored_images.difference(plan, earlier)):
        log.warning("%s, which therefore leave this sweep's table", difference)
        return None
    if shown:
        stored = load(plan.request.benchmark).rows(shown.scores)
        seeds = [seed for seed in stored.seeds if seed in {*earlier.seeds, *shown.seeds}]
        runs = [run for run in stored.runs if run["seed"] in seeds]
        return replace(shown, seeds=seeds, runs=_with_sweep_conditions(plan, runs))
    kept = earlier.rows(
        name for name in earlier.scores if changed or name not in plan.sweep.methods
    )
    return kept if kept.runs else None
