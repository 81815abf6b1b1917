"""The base class of the searchers, none of which uses Ray Tune's checkpoints."""

from __future__ import annotations

from typing import Any

from ray.tune.search import Searcher


class SweepSearcher(Searcher):
    """A Ray Tune searcher that resumes from the sweep's saved results and search logs."""

    def __getstate__(self) -> dict[str, Any]:
        """Return an empty state for Ray Tune to pickle."""
        return {}

    def set_search_properties(self, *_: Any, **__: Any) -> bool:
        """Return True to accept Ray Tune's metric and mode, which the searcher does not need."""
        return True

    def save(self, checkpoint_path: str) -> None:
        """Do nothing when Ray Tune checkpoints."""

    def restore(self, checkpoint_path: str) -> None:
        """Ignore Ray Tune's checkpoint."""
