"""Find the settings of stored runs that tuning has determined, and not the user.

A rerun after an edit may get other values for them, and still repeats the same request.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from fedscale.store.io import files
from fedscale.store.searches.inherited import all_values
from fedscale.store.searches.tuning import Selection

if TYPE_CHECKING:
    import pandas as pd


def find(
    folder: files.Place,
    runs: pd.DataFrame,
    selections: Sequence[Selection],
    without_history: Collection[str],
) -> dict[str, set[str]]:
    """Return the keys of each run's tuned or inherited settings, by run ID.

    `without_history` has the outdated runs whose former inherited values were not kept.
    """
    tuned: dict[str, set[str]] = defaultdict(set)
    for selection in selections:
        tuned[selection.content["method"]].update(selection.chosen, selection.defaults)
    inherited = all_values(folder)

    found = {}
    hash_keys = [key for key in runs.columns if key.endswith((".code", "sha256"))]
    for _, peers in runs.groupby(["method", *hash_keys], dropna=False):
        method = peers["method"].iloc[0]
        values = inherited.get(method, {})
        candidates = [key for key in values if key in peers]
        swept = _swept_keys(peers, candidates, values) if candidates else set()
        for run in peers[["run_id", *candidates]].to_dict("records"):
            keys = set(candidates) - swept
            if run["run_id"] not in without_history:
                keys = {key for key in keys if run[key] in values[key]}
            found[run["run_id"]] = keys | tuned[method]
    return found


def _swept_keys(
    peers: pd.DataFrame, keys: Collection[str], inherited: Mapping[str, Collection[Any]]
) -> set[str]:
    """Return the `keys` that vary among otherwise equal runs, beyond their inherited values."""
    others = [key for key in peers.columns if "." in key and key not in keys]
    by_condition = peers.groupby(["method", *others], dropna=False)
    explicit = [key for key in keys if not peers[key].isin(list(inherited[key])).all()]
    return {key for key in explicit if by_condition[key].nunique().max() > 1}
