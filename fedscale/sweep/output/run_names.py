"""Name a sweep's runs by the settings in which they differ, while further runs arrive."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Mapping
from typing import Any

from fedscale.core.keys import LAYOUT_KEYS

_Settings = Mapping[str, Any]
_MAX_BYTES = 200
"""The limit for a name without its seed and hash, which keeps it a valid file name."""


class RunNames:
    """Gives names such as "fedavg local.lr=0.1 seed=0 3f2a81", which end in a part of the run ID.

    A name has the settings that vary within its method and case, or within its reference.
    """

    def __init__(self) -> None:
        self._runs: dict[str, dict[str, _Settings]] = defaultdict(dict)
        self._varying: dict[str, set[str]] = defaultdict(set)

    def add(self, run_id: str, label: str, settings: _Settings) -> dict[str, str]:
        """Return the names of a run and of the earlier runs that it renames, by run ID."""
        title = f"{label or settings['method']} {settings.get('case', '')}".strip()
        runs = self._runs[title]
        runs[run_id] = settings
        first = next(iter(runs.values()))
        differing = {key for key in {*first, *settings} if first.get(key) != settings.get(key)}
        new_keys = set(filter(_is_shown, differing)) - self._varying[title]
        self._varying[title] |= new_keys
        return {other: self._name(title, other) for other in (runs if new_keys else [run_id])}

    def _name(self, title: str, run_id: str) -> str:
        settings = self._runs[title][run_id]
        words = [title]
        for key in sorted(self._varying[title] & settings.keys()):
            value = settings[key]
            words.append(f"{key}={value:.4g}" if isinstance(value, float) else f"{key}={value}")
        text = re.sub(r"[^\w .=+-]", "_", " ".join(words))
        shortened = text.encode()[:_MAX_BYTES].decode(errors="ignore")
        return f"{shortened} seed={settings['seed']} {run_id.rpartition('-')[2][:6]}"


def _is_shown(key: str) -> bool:
    return key not in ("seed", *LAYOUT_KEYS) and not key.endswith((".code", "sha256"))
