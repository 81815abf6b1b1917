"""Match stored runs with the hyperparameters that tuning selected.

A `Selection` is the result of `--tune` for one method and configuration. Its `content` holds the
winning trial's settings. A run ID is derived from the settings and the seed, so the IDs of the
winner's test runs can be computed without having been stored.
"""

from __future__ import annotations

from collections.abc import Sequence

import pandas as pd

from fedscale.config.run import run_id_of
from fedscale.records.tuning import Selection


def selections_by_run_id(
    selections: Sequence[Selection], records: pd.DataFrame
) -> dict[str, Selection]:
    """Map each winner's run ID, at every seed in `records`, to its selection."""
    seeds = records["seed"].unique().tolist()
    return {
        run_id_of({**selection.content, "seed": seed}): selection
        for selection in selections
        for seed in seeds
    }
