"""Build the configurations of a search's trials from a sweep's definition."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from fedscale.config import ConfigError, RunConfig
from fedscale.config.stated import stated_settings
from fedscale.core.containers.mappings import without
from fedscale.core.part import Part
from fedscale.sweep.axes import Plain
from fedscale.sweep.planning.request import Point, Request
from fedscale.sweep.planning.spec import SweepSpec


class TrialConfigs:
    """Applies sampled values to a sweep's fixed settings.

    Attributes:
        bases: Each method's configuration before any value is sampled.
        deferred: By method, the fixed settings that its base ignores. A sampled component may use
            them, as the choice `merge.name=trimmed_mean` uses `merge.fraction`.
    """

    def __init__(self, sweep: SweepSpec, request: Request) -> None:
        self._sweep = sweep
        self._request = request
        self.bases: dict[str, RunConfig] = {}
        self.deferred: dict[str, dict[str, Any]] = {}
        self._has_valid_defaults: dict[str, bool] = {}
        for method in sweep.methods:
            point = Point(method, {})
            ignored: list[str] = []
            self.bases[method] = sweep.config(request, point, ignored)
            fixed = sweep.changes(request, point)
            self.deferred[method] = {key: fixed[key] for key in ignored if key in fixed}
            self._has_valid_defaults[method] = self._is_valid(point)

    def _is_valid(self, point: Point) -> bool:
        try:
            self._sweep._preset(self._request, point, spare=[])
        except ConfigError:
            return False
        return True

    def identity(self, examples: Sequence[RunConfig]) -> dict[str, Any]:
        """Return what determines the trials, although neither the bases nor the labels show it."""
        identity: dict[str, Any] = {}
        for run in examples:
            used = run.content()
            base = self.bases[run.method].content()
            for key in self.deferred[run.method]:
                if key in used and used[key] != base.get(key):
                    identity[f"{run.method}: sampled with {key}"] = used[key]
        # The label of a graph, for example, stays the same if an edge moves.
        objects = [
            self.build(method, {key: value}).run_id
            for method in self.bases
            for key, axis in self._sweep.axes.items()
            for value in axis.values
            if not isinstance(value, Plain | Part | type)
        ]
        return {**identity, "objects": objects} if objects else identity

    def build(self, method: str, values: Mapping[str, Any]) -> RunConfig:
        """Return the configuration of a method with all or some of a trial's values."""
        # The run IDs of stored searches come from this derivation, so it has priority. In a few
        # cases, a sampled component gets other defaults from it than from the method's preset.
        if self._has_valid_defaults[method]:
            sampled = [name for item in values.items() for name in stated_settings(*item)]
            deferred = without(self.deferred[method], *sampled)
            with suppress(ConfigError):
                return self.bases[method].replace({**deferred, **values}, spare=[])
        return self._sweep.config(self._request, Point(method, values), spare=[])
