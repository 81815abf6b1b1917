"""Select the items of a mapping by their keys."""

from __future__ import annotations

from collections.abc import Mapping


def without[Value](items: Mapping[str, Value], *keys: str) -> dict[str, Value]:
    """Return a copy of `items` that lacks the `keys`."""
    excluded = set(keys)
    return {key: value for key, value in items.items() if key not in excluded}


def select_prefix[Value](items: Mapping[str, Value], prefix: str) -> dict[str, Value]:
    """Return the items whose keys start with `prefix`, under their keys without it."""
    return {
        key.removeprefix(prefix): value for key, value in items.items() if key.startswith(prefix)
    }
