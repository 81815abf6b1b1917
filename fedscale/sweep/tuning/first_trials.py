"""Compare a method with its baseline at equal values, without further runs.

Each search begins with the untuned values and the same seed. `--tuner tpe` has no runs besides its
trials, so these first trials take the place of a race's `baseline_check`.
"""

from __future__ import annotations

from fedscale.store.run_ids import search_id
from fedscale.store.searches.baseline_check import BaselineCheck
from fedscale.store.searches.tuning import Selection


def compare(own: Selection, baseline: Selection, mode: str) -> BaselineCheck | None:
    """Return the check, unless the winners have equal values or the first trials do not."""
    shared_keys = [key for key in own.chosen if key in baseline.chosen]
    differing_keys = [key for key in shared_keys if own.chosen[key] != baseline.chosen[key]]
    starts_alike = all(_start(own, key) == _start(baseline, key) for key in shared_keys)
    if not (differing_keys and starts_alike and own.metric == baseline.metric):
        return None
    score = own.best[0]
    baseline_score = baseline.best[0]
    if score is None or baseline_score is None:
        return None
    return BaselineCheck(
        search=search_id(baseline),
        keys=differing_keys,
        difference=score - baseline_score,
        mode=mode,
    )


def _start(selection: Selection, key: str) -> tuple[object, str | None]:
    """Return a setting's untuned value, and the range to which the first trial clips it."""
    return selection.defaults.get(key, selection.chosen[key]), selection.ranges.get(key)
