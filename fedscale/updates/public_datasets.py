"""Tell public datasets, on which private runs are experiments, from the user's own data."""

from __future__ import annotations

from typing import Any

from fedscale.core.feature_checks import custom_hooks
from fedscale.data.catalogue import CATALOGUE
from fedscale.data.custom import named


def is_public(data: Any) -> bool:
    """Return whether a run's `data` component loads a built-in dataset."""
    if custom_hooks(data, "load"):
        return False
    return data.name in CATALOGUE or bool(data._synthetic or named.find(data.name))
