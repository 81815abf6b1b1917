"""Compare the images of stored runs with the files that the built-in datasets have now."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedscale.data import image_hashes
from fedscale.store.history import images
from fedscale.store.parquet import reading

if TYPE_CHECKING:
    import pandas as pd


def in_folder(folder: str) -> dict[str, str]:
    """Return why each run with other images must start over, by run ID; the sweep may be new."""
    if not reading.is_sweep(folder):
        return {}
    _, runs = reading.retry_read(lambda: reading.open_runs(folder))
    return find(runs)


def find(runs: pd.DataFrame) -> dict[str, str]:
    """Like `in_folder`, given the sweep's table `runs`."""
    return images.replaced(runs, image_hashes.of_run)
