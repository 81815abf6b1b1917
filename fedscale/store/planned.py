"""The runs that a sweep's unfinished command has planned, for those that have not started yet.

The command writes `_planned.json` as soon as it holds the lock, and deletes it when it finishes.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from pydantic import TypeAdapter

from fedscale.core.credentials import without_credentials
from fedscale.store.io import files

if TYPE_CHECKING:
    import pandas as pd

NAME = "_planned.json"


@dataclass(frozen=True)
class Planned:
    """The settings of the planned runs. A search has chosen no runs in advance."""

    swept_keys: list[str] = field(default_factory=list)
    """The settings that tell the runs of one method apart."""
    keys: list[str] = field(default_factory=list)
    """All settings that any run may have."""
    shared: dict[str, Any] = field(default_factory=dict)
    """The values that all runs have."""
    runs: dict[str, dict[str, Any]] = field(default_factory=dict)
    """The other values of each run, by run ID."""

    def with_swept_keys(self, keys: Sequence[str], runs: pd.DataFrame) -> list[str]:
        """Add to `keys` the swept settings that do not yet vary among the stored `runs`."""
        return list(dict.fromkeys([*keys, *(key for key in self.swept_keys if key in runs)]))

    def to_frame(self) -> pd.DataFrame:
        """Return one row per run, with its ID and a column for each of the `keys`."""
        import pandas as pd

        rows = [{"run_id": run_id, **values} for run_id, values in self.runs.items()]
        columns = dict.fromkeys(["run_id", *self.keys])
        own = pd.DataFrame(rows, columns=[key for key in columns if key not in self.shared])
        return own.join(pd.DataFrame(self.shared, index=own.index)).astype(object)


def write(folder: files.Place, planned: Planned) -> None:
    """Replace the record in a sweep's folder."""
    files.write_bytes(folder, NAME, without_credentials(json.dumps(vars(planned))).encode())


def read(folder: files.Place) -> Planned:
    """Return the record, which is empty if the file is missing or damaged."""
    content = files.read_bytes(folder, NAME)
    try:
        return TypeAdapter(Planned).validate_json(content) if content else Planned()
    except ValueError:
        return Planned()


def remove(folder: files.Place) -> None:
    """Delete the record, because the stored runs now say the same."""
    files.remove(folder, NAME)
