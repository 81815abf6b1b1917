"""A search space in which longer cycles do not give a trial more training."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fedscale.config import ConfigError, RunConfig
from fedscale.core.containers.mappings import without
from fedscale.sweep.axes import Space, setting_value


class EqualTrainingSpace(Space):
    """A space whose trials train no longer than their method's base configuration."""

    def run(self, point: Mapping[str, Any], seed: int | None = None) -> RunConfig:
        """Return a trial's run, with as many cycles of `regime.tau_a` steps as the budget has."""
        run = super().run(point, seed)
        # `regime.cycles` says whether the run's communication protocol trains in cycles.
        tunes_cycle_length = "regime.tau_a" in point and run.regime.cycles
        if not tunes_cycle_length:
            return run
        others = without(point, "regime.tau_a")
        budget = run.rounds * setting_value(super().run(others), "regime.tau_a")  # training steps
        length = setting_value(run, "regime.tau_a")
        if length > budget:
            raise ConfigError(
                f"regime.tau_a={length}: this number of training steps per cycle exceeds the "
                f"budget of {budget} steps for the whole run; narrow the search range of "
                "regime.tau_a or increase rounds"
            )
        return run.replace({"rounds": budget // length})
