"""Find the runs that were trained before the files of a built-in dataset were replaced.

The ID of such a run has only the dataset's name, so the run cannot be kept beside its repetition,
as that of an edited custom dataset is. Its row has the hash of its images. A run without that hash
always counts.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    import pandas as pd

COLUMN = "images_sha256"


class ImageSettings(NamedTuple):
    """The data settings that select a run's built-in images."""

    name: str
    train_size: int
    test_size: int
    public: str


class _Run(NamedTuple):
    start: str
    id: str
    settings: ImageSettings
    sha256: str


def replaced(
    runs: pd.DataFrame, present_hash: Callable[[ImageSettings], str] | None = None
) -> dict[str, str]:
    """Return why each run with outdated images does not count, by run ID.

    A run's images are outdated if the sweep's latest run on the same dataset has others, or if they
    differ from the `present_hash` of the files, which is "" if it is unknown.
    """
    hashed = _hashed_runs(runs)
    latest = {run.settings: run.sha256 for run in sorted(hashed)}
    present = cache(present_hash or latest.__getitem__)
    return {
        run.id: _cause(run.settings)
        for run in hashed
        if run.sha256 != latest[run.settings] or present(run.settings) not in ("", run.sha256)
    }


def _hashed_runs(runs: pd.DataFrame) -> list[_Run]:
    if COLUMN not in runs:
        return []
    keys = [f"data.{name}" for name in ImageSettings._fields]
    rows = runs.reindex(columns=["start", "run_id", COLUMN, *keys]).astype(object).fillna("")
    hashed = []
    for start, run_id, sha256, name, train_size, test_size, public in rows.to_numpy():
        if sha256:
            settings = ImageSettings(name, int(train_size or 0), int(test_size or 0), public)
            hashed.append(_Run(start, run_id, settings, sha256))
    return hashed


def _cause(settings: ImageSettings) -> str:
    is_dataset = settings.public and not settings.public.isdecimal()
    names = f"{settings.name} or {settings.public}" if is_dataset else settings.name
    return f"the images or labels of {names} have changed"
