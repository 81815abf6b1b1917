"""Record a sweep's command and code, and compare its plan with those of earlier commands."""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import NamedTuple

from fedscale.config.recording import custom_components, recording
from fedscale.core.part import Part
from fedscale.identity.snapshot import take_snapshot
from fedscale.store.history.commands import COMMANDS, SweepRequest
from fedscale.store.history.versions import Version, of_runs
from fedscale.store.io import files
from fedscale.store.searches import trials
from fedscale.sweep.planning.plan import Plan


@contextmanager
def record(plan: Plan, request: SweepRequest | None = None) -> Iterator[None]:
    """Return the context in which a plan trains. No completed run may have been skipped yet."""
    is_grid = not (plan.request.tune or plan.space)
    with recording(
        plan.folder,
        plan.every,
        lambda: plan.run_ids,
        _experiment_hash(plan),
        is_grid=is_grid,
        request=request,
    ):
        try:
            yield
        finally:
            # After an error, the journals stay valid, and the next command retries.
            with suppress(files.StoreError):
                trials.commit_journals(plan.folder)


def earlier_run_ids(plan: Plan) -> set[str]:
    """Return the runs that this new plan had when it last ran, including those a search chose."""
    experiment = _experiment_hash(plan)
    for command in reversed(COMMANDS.read(plan.folder)):
        if command.has_ended and command.experiment == experiment:
            return set(command.run_ids)
    is_known_in_advance = not (plan.request.tune or plan.space) and plan.request.until is None
    return plan.run_ids if is_known_in_advance else set()


class _Experiment(NamedTuple):
    """What makes two commands the same experiment. Stored hashes depend on the fields' order."""

    run_ids: list[str]
    ranges: dict[str, list[object]]
    """The lower bound, upper bound and scale of each axis."""
    search: list[object]
    """The number of trials, and what they optimize."""
    tuner: list[object]
    """The budget and protocol of `--tune`."""
    validation_runs: list[object]
    """How the runs of a tuning trial differ from the test runs."""
    seeds: Sequence[int]
    until: float | None


def _experiment_hash(plan: Plan) -> str:
    request = plan.request
    sweep = plan.sweep
    axes = {**sweep.axes, **request.ranges}
    experiment = _Experiment(
        run_ids=sorted(config.run_id for config in plan.every),
        ranges={key: [axis.low, axis.high, axis.log] for key, axis in axes.items()},
        search=[plan.samples, plan.ranking, sweep.metric, sweep.mode],
        tuner=[request.tune, request._chosen_tuner, request.tune_batch, request.tune_repeats],
        validation_runs=[sweep.tune_seeds, sorted(map(str, sweep.tune_overrides.items()))],
        seeds=request.seeds,
        until=request.until,
    )
    return hashlib.sha256(json.dumps(experiment).encode()).hexdigest()[:16]


def notes(plan: Plan) -> Iterator[str]:
    """Say which custom components train again after being renamed or, in a dry run, edited."""
    components = custom_components(plan.every)
    if not components:
        return
    saved = {version for versions in of_runs(plan.recorded()) for version in versions}
    for version, component in components.items():
        earlier = [other for other in saved if other.slot == version.slot]
        saved_hashes = {other.code for other in earlier if other.class_name == version.class_name}
        if version.code in saved_hashes:
            continue
        if saved_hashes:
            if plan.request.dry_run:  # Otherwise, the sweep counts the runs that it repeats.
                yield f"{version.name} has changed since its runs were saved; they will be rerun"
        elif former := _former_names(version, component, earlier):
            yield (
                f"{version.class_name} seems to be {' or '.join(former)} renamed; the name is part "
                "of the run ID, so all of its runs will be trained again; to rename it only in "
                f"reports, keep the old name and pass --label {former[0]}={version.class_name}"
            )


def _former_names(version: Version, component: type[Part], earlier: list[Version]) -> list[str]:
    """Return the saved classes from the component's module that its source no longer defines."""
    names = {other.class_name for other in earlier if _module(other) == _module(version)}
    source = b"\n".join(take_snapshot(component).files.values()) if names else b""
    defined = re.findall(r"(?:class|def) +(\w+)", source.decode(errors="replace"))
    return sorted(names.difference(defined)) if version.class_name in defined else []


def _module(version: Version) -> str:
    location = version.name.rpartition(":")[0]
    return location.removesuffix(".py").rpartition(".")[2]
