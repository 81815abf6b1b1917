"""Remove keys from a mapping of settings."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def without(settings: Mapping[str, Any], *keys: str) -> dict[str, Any]:
    """Return a copy of `settings` that lacks the `keys`."""
    return {key: value for key, value in settings.items() if key not in keys}
