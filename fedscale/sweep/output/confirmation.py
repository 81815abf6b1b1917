"""Say how to compare a search's best trial with the defaults, on seeds that did not choose it."""

from __future__ import annotations

import shlex

from fedscale.config import ConfigError, RunConfig
from fedscale.config.rerun import command_for
from fedscale.store.io import files
from fedscale.sweep.axes import Plain
from fedscale.sweep.execution.interrupt import qualify_commands
from fedscale.sweep.planning.plan import Plan

_NUM_SEEDS = 5
_START = "confirm the best on fresh seeds"


def advice(plan: Plan) -> list[str]:
    """Return one line for a search that has a best trial, and otherwise none."""
    request = plan.request
    if not (plan.space and plan.findings) or request._has_two_objectives:
        return []
    best = plan.study._best_number(plan.failed_points())
    if best is None:
        return []
    point = plan.study.points[best]
    best_run = plan.runs(point)[0]
    default_run = plan.runs({key: point[key] for key in ("method",) if key in point})[0]
    first = max(request.seeds) + 1
    commands = _commands(default_run, best_run) if request.typed else []
    if not commands:
        split = ", without data.validation" if best_run.data.validation else ""
        best_values = f"fs.load_study({files.display_path(plan.folder)!r}).best_params"
        cases = f"cases={{'defaults': {{}}, 'best': {best_values}}}"
        settings = plan.space._settings(point)  # `best_params` has only the label of an object.
        if not all(key != "method" and isinstance(settings[key], Plain) for key in point):
            cases = "the best and the default values"
        seeds = f"seeds=range({first}, {first + _NUM_SEEDS})"
        return [f"{_START}: run a sweep with {cases} and {seeds}{split}"]
    options = ["--seeds", f"{first}-{first + _NUM_SEEDS - 1}"]
    options += ["--name", f"{plan.sweep.name}-confirm"]
    if request.objective:
        options += ["--objective", plan.ranking or request.objective]
    if (results := files.display_path(request.results)) != "results":
        options += ["--results", results]
    complete = [f"{qualify_commands(command)} {shlex.join(options)}" for command in commands]
    return [f"{_START}: {' && '.join(complete)}"]


def _commands(default_run: RunConfig, best_run: RunConfig) -> list[str]:
    """Return the sweeps that together test both runs, or none if no command can express them."""
    if default_run.privacy and not default_run.privacy._is_noise_stated:
        default_run = best_run  # The search has chosen the noise, which has no default.
    try:
        default_run, best_run = (
            run.replace({"seed": 0, "data.validation": 0.0}) for run in (default_run, best_run)
        )
    except ConfigError:  # The run may need its validation data.
        return []
    commands = list(dict.fromkeys(command_for(run, "sweep") for run in (default_run, best_run)))
    if not all(command.startswith("fedscale") for command in commands):
        return []
    defaults = default_run.flat()
    changed = {key: value for key, value in best_run.flat().items() if defaults.get(key) != value}
    if len(changed) != 1:  # A grid would also train the combinations in between.
        return commands
    ((key, value),) = changed.items()
    if type(value) not in (int, float) or key not in defaults:
        return commands
    words = [word for word in shlex.split(commands[0]) if not word.startswith(f"{key}=")]
    return [shlex.join([*words, f"{key}={defaults[key]},{value}"])]
