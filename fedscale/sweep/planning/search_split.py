"""Score the trials of `--search` on validation data, unless the user has chosen the split."""

from __future__ import annotations

from fedscale.config import ConfigError
from fedscale.sweep.planning import sources
from fedscale.sweep.planning.request import Point, Request
from fedscale.sweep.planning.spec import SweepSpec
from fedscale.sweep.planning.trial_configs import TrialConfigs
from fedscale.sweep.tuning.validation_split import hold_out

_KEY = "data.validation"


def hold_out_validation_data(sweep: SweepSpec, request: Request) -> list[str]:
    """Add `data.validation` to the settings of this copy of the sweep, and return a note on it.

    The references get the setting too, because they are compared with the trials.

    Raises:
        ConfigError: The data cannot be split.
    """
    if _KEY in sweep.axes:
        return []
    bases = TrialConfigs(sweep, request).bases.values()
    trained = [run for run in bases if run.total_steps or "rounds" in sweep.axes]
    on_test_set = [run for run in trained if not run.data.validation]
    if not on_test_set:
        return []
    run = on_test_set[0]
    if _is_stated(sweep, request, run.method):
        result = "Pareto front" if request._has_two_objectives else "best score"
        return [f"warning: {_KEY}=0 selects on the test set, so the {result} is optimistic"]

    alternative = f"{_KEY}=0 selects on the test set instead"
    try:
        data = hold_out(run if run.total_steps else run.replace({"rounds": 1}), {}).data
    except ConfigError as error:
        raise ConfigError(f"{error} (a search needs validation data; {alternative})") from None
    sweep.overrides = {**sweep.overrides, _KEY: data.validation}
    source = f"held-out training data ({_KEY}={data.validation:g})"
    if data._uses_validation_files:
        source = "the validation set"
    return [f"the trials are scored on {source}; {alternative}"]


def _is_stated(sweep: SweepSpec, request: Request, method: str) -> bool:
    entries = sources.resolve(sweep, request, Point(method, {})).entries
    return any(_KEY in entry.stated for entry in entries.values())
