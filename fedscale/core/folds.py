"""Tell from a run's settings on which fold of a cross-validation it is tested."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

FOLD = "data.fold"
FOLDS = "data.folds"


def fold_of(settings: Mapping[str, Any]) -> tuple[Any, Any] | None:
    """Return the number of folds and the run's fold, or None without cross-validation."""
    total = settings.get(FOLDS)
    fold = settings.get(FOLD) or 0
    is_custom_setting = isinstance(total, str) or isinstance(fold, str)
    return (total, fold) if total and not is_custom_setting else None
