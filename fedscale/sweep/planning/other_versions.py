"""Find the stored runs that are other versions of a plan's configurations.

A version differs from a planned run only in its seed, number of rounds, evaluation settings or
privacy key, or in values that tuning or a search chooses.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Collection
from functools import cached_property
from typing import NamedTuple

from fedscale.core.nested import leaves
from fedscale.store.history import requests, reruns
from fedscale.store.history.commands import COMMANDS, Command
from fedscale.store.searches.selection_updates import saved_selections
from fedscale.sweep.output.counting import counted
from fedscale.sweep.planning.plan import Plan


class _Version(NamedTuple):
    configuration: str
    """JSON of what all versions share."""
    rounds: int
    seed: int


class OtherVersions:
    """Compares a new plan, which has not yet skipped any run, with the runs in its folder."""

    def __init__(self, plan: Plan) -> None:
        self._plan = plan
        self._stored_runs = plan.recorded()

    @cached_property
    def _commands(self) -> list[Command]:
        return COMMANDS.read(self._plan.folder)

    @cached_property
    def _chosen_keys(self) -> set[str]:
        """The settings whose values tuning or a search chooses."""
        plan = self._plan
        keys = {*plan.request.ranges, *(plan.space.axes if plan.space else ())}
        if plan.request.tune:
            keys.update(key for key, axis in plan.sweep.axes.items() if not axis.values)
            for selection in saved_selections(plan.folder):
                keys.update(selection.chosen, selection.defaults)
        return keys

    @cached_property
    def _planned_rounds(self) -> dict[str, set[int]]:
        """The requested numbers of rounds of each configuration."""
        rounds = defaultdict(set)
        for run in counted(self._plan.every, "comparing with saved runs"):
            version = _describe(run.json_text(), self._chosen_keys)
            rounds[version.configuration].add(version.rounds)
        return dict(rounds)

    @cached_property
    def _stored(self) -> dict[str, _Version]:
        """The stored versions of the planned configurations, by run ID."""
        pairs = self._stored_runs[["run_id", "config"]].itertuples(index=False)
        versions = {run_id: _describe(config, self._chosen_keys) for run_id, config in pairs}
        return {
            run_id: version
            for run_id, version in versions.items()
            if version.configuration in self._planned_rounds
        }

    @cached_property
    def _axis_points(self) -> set[tuple[str, int]]:
        """Each configuration and length that an earlier command has had beside another length."""
        points: set[tuple[str, int]] = set()
        for command in self._commands:
            rounds = defaultdict(set)
            for run_id in self._stored.keys() & command.run_ids:
                version = self._stored[run_id]
                rounds[version.configuration].add(version.rounds)
            for configuration, lengths in rounds.items():
                if len(lengths) > 1:
                    points.update((configuration, length) for length in lengths)
        return points

    def _is_other_point(self, version: _Version) -> bool:
        """Return whether a run belongs to an axis of rounds, at a value that is not planned."""
        if version.rounds in self._planned_rounds[version.configuration]:
            return False
        is_searched = "rounds" in self._chosen_keys
        return is_searched or (version.configuration, version.rounds) in self._axis_points

    def with_other_rounds(self) -> dict[str, bool]:
        """Return the runs that the plan leaves out for their length (True), or brings back."""
        lengths = {*self._stored_runs.get("rounds", ()), *(run.rounds for run in self._plan.every)}
        if self._stored_runs.empty or len(lengths) < 2:
            return {}
        left_out = requests.with_other_rounds(self._commands, self._stored)
        changes = {}
        for run_id, version in self._stored.items():
            if version.rounds in self._planned_rounds[version.configuration]:
                if run_id in left_out:
                    changes[run_id] = False
            elif not self._is_other_point(version):
                changes[run_id] = True
        return changes

    def outdated_by_fresh(self) -> set[str]:
        """Return the runs that could count in place of the planned ones, or be continued by them.

        With `--until`, these have any seed.
        """
        request = self._plan.request
        return {
            run_id
            for run_id, version in self._stored.items()
            if (request.until is not None or version.seed in request.seeds)
            and not self._is_other_point(version)
        }


def _describe(config_text: str, chosen_keys: Collection[str]) -> _Version:
    config = json.loads(config_text)
    settings, code = reruns.split_config(config)
    rounds = settings.pop("rounds")
    shared = {key: value for key, value in leaves(settings) if key not in chosen_keys}
    return _Version(json.dumps([shared, code], sort_keys=True), rounds, config["seed"])
