"""Compute run IDs from stored settings, without building a configuration."""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from fedscale.core.containers.mappings import without

if TYPE_CHECKING:
    import pandas as pd

    from fedscale.store.searches.tuning import Selection


def hash_settings(content: Mapping[str, object]) -> str:
    """Return the run ID, `METHOD-sSEED-HASH`, for the settings that affect results."""
    text = json.dumps(content, sort_keys=True, separators=(",", ":"))
    digest = hashlib.sha256(text.encode()).hexdigest()[:12]
    return f"{content['method']}-s{content['seed']}-{digest}"


def search_id(selection: Selection) -> str:
    """Identify a search by its fixed settings, which stay the same if it is run again."""
    tuned_keys = {*selection.chosen, *selection.defaults}
    fixed = without(selection.content, *tuned_keys)
    return hash_settings({**fixed, "seed": 0})


def seed_of(run_id: str) -> int | None:
    """Return the seed that a run ID states, as in `fedavg-s3-3f2a81c09b1e`."""
    match = re.search(r"-s(\d+)-\w+$", run_id)
    return int(match[1]) if match else None


def selections_by_run_id(
    selections: Sequence[Selection], records: pd.DataFrame
) -> dict[str, Selection]:
    """Map each winner's run ID, at its seeds or those in `records`, to its selection."""
    seeds = records["seed"].unique().tolist()
    return {
        hash_settings({**selection.content, "seed": seed}): selection
        for selection in selections
        for seed in selection.seeds or seeds
    }
