"""Read the present state of a sweep, without a copy of every setting in every round."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from fedscale.records import files, reading
from fedscale.records._current import StoredSweep

if TYPE_CHECKING:
    import pandas as pd


def runs_and_rounds(
    folder: files.Place, settings: Sequence[str]
) -> tuple[pd.DataFrame, pd.DataFrame]:
    """Return all stored runs, and their rounds with only the given `settings`."""

    def read() -> tuple[pd.DataFrame, pd.DataFrame]:
        sweep = StoredSweep(folder)
        runs = sweep.runs.reset_index(drop=True)
        narrow = runs.filter(["run_id", *reading._RUN_COLUMNS, *settings])
        return runs, reading._select(sweep._stored._replace(runs=narrow), "rounds", None)

    return reading._retry_read(read)
