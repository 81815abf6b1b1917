"""A run as the tables of `fedscale.compare` arrange it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from fedscale.report.values.rank import ENDED
from fedscale.store.searches import baselines
from fedscale.store.searches.tuning import Selection

CLIENT = "client"
"""The key by which a table shows the results of each client separately."""
SPLIT = "split"
"""The key of the data on which a run was evaluated, such as "validation"."""


@dataclass(frozen=True)
class Run:
    """A run's row of the `runs` table, and its actual settings, including tuned ones."""

    row: Mapping[Any, Any]
    settings: Mapping[str, Any]
    """The run's value for each key, including "method", "sweep" and "benchmark"."""
    selection: Selection | None
    """The result of `--tune` that chose the hyperparameters, or None for an untuned run."""
    inherited_from: str = ""
    """Where the values in `selection` were tuned, unless that was in the run's own sweep."""
    is_tuned: bool = False
    """Whether the run has all values of `selection`'s search, and not only some inherited ones."""
    reference_label: str = ""
    """If this grid point is the second role of a reference's run: that reference's label."""

    @property
    def id(self) -> str:
        """The run ID, which identifies the run's records in all result tables."""
        return str(self.row["run_id"])

    @property
    def is_completed(self) -> bool:
        """Whether the run has a result."""
        return bool(self.row["status"] == "completed")

    @property
    def is_unfinished(self) -> bool:
        """Whether the run is still running, or was stopped or pruned."""
        return self.row["status"] not in ENDED

    @property
    def client(self) -> str | None:
        """The client whose values a cell shows, or None for those of the whole run."""
        # For a table by client, `clients.py` makes one copy of the run per client, with this key.
        return self.settings.get(CLIENT)

    @property
    def is_stored(self) -> bool:
        """Whether it is one of a benchmark's stored baselines, which the user did not train."""
        return self.row.get(baselines.STORED) is True
