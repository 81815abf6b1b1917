"""The runs of a sweep's references that are also points of its grid.

Such a run is stored once, with the reference's label, so the sweep declares its second role here.
"""

from __future__ import annotations

import json
from collections.abc import Mapping

from fedscale.store.history import revisions
from fedscale.store.io import files

NAME = "_swept_references.json"


def read(folder: files.Place) -> dict[str, str]:
    """Return the case of each such run's grid point, which may be "", by run ID."""
    try:
        stored = json.loads(revisions.read(folder, NAME) or "{}")
        return {run_id: str(case) for run_id, case in stored.items()}
    except ValueError, AttributeError:  # Repeating the command rebuilds a damaged file.
        return {}


def is_declared(folder: files.Place) -> bool:
    """Return whether a sweep has stored a list of these runs."""
    return bool(revisions.read(folder, NAME))


def add(
    folder: files.Place, case_by_run_id: Mapping[str, str], *, even_if_empty: bool = False
) -> None:
    """Declare further runs. The earlier ones stay, because they stay in the sweep's tables."""
    if not (case_by_run_id or even_if_empty):
        return
    stored = read(folder)
    declared = {**stored, **case_by_run_id}
    if declared != stored or not is_declared(folder):
        revisions.write(folder, NAME, json.dumps(declared).encode())
