"""Build the run with which a race tries its winner's values on its baseline.

Two searches try different values, so a method can lead its baseline merely through a luckier
learning rate. The baseline then reaches the same validation score with that rate.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import Any

from fedscale.config import ConfigError, RunConfig, preset
from fedscale.store.searches.tuning import Selection
from fedscale.sweep.tuning.default_ranges import untuned_value
from fedscale.sweep.tuning.race_space import RATE, equivalent_rate
from fedscale.sweep.tuning.search import Search
from fedscale.sweep.tuning.validation_split import hold_out


def shared_values(winner: RunConfig, baseline: RunConfig, keys: Collection[str]) -> dict[str, Any]:
    """Return the changes that give `baseline` the winner's values of the tuned `keys`.

    The learning rate is converted, so that both methods have the same effective rate.
    """
    values = {key: untuned_value(winner, key) for key in keys}
    if RATE in values:
        values[RATE] = equivalent_rate(values[RATE], winner.flat(), {**baseline.flat(), **values})
    if "regime.tau_a" in values:  # Longer cycles mean fewer of them.
        values["rounds"] = winner.rounds
    return {key: value for key, value in values.items() if _differs(baseline, key, value)}


def _differs(run: RunConfig, key: str, value: Any) -> bool:
    own = untuned_value(run, key)
    return not math.isclose(own, value) if isinstance(value, float) else bool(own != value)


def restored_trial(baseline: Selection, search: Search) -> RunConfig:
    """Rebuild the validation run of a saved winner, which is the baseline of `search`.

    Raises:
        ConfigError: The present code or data cannot repeat that winner.
    """
    sweep = search.final.sweep
    request = search.final.request
    name = baseline.content["method"]
    parents = {parent.__name__: parent for parent in type(search.base.algorithm).__mro__}
    overrides = sweep.changes(request, search.point)
    # The baseline's own algorithm settings come from its stored content.
    changes = {key: value for key, value in overrides.items() if not key.startswith("algorithm")}
    changes["data.validation"] = 0.0
    run = preset(parents.get(name, name), request.scale, changes, [], benchmark=request.benchmark)
    untuned = run.content()
    stored = {key: value for key, value in baseline.content.items() if untuned.get(key) != value}
    if any(key.endswith((".code", ".sha256")) for key in stored):
        raise ConfigError("its code or data has changed since it was tuned; tune it again")
    run = run.replace(stored).replace(sweep.tune_overrides, spare=[])
    return hold_out(run, {**overrides, **sweep.tune_overrides})
