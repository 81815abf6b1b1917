"""Read the class names that a pretrained model's config.json gives to its classifier's rows."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

_NAME_KEYS = ("label_names", "labels", "id2label")
"""The keys under which timm, its earlier versions and `transformers` save the class names."""


def names_in_config(config: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the class names in a model's configuration, by row; () if it has none."""
    for section in (config, config.get("pretrained_cfg")):
        if not isinstance(section, Mapping):
            continue
        names = next((section[key] for key in _NAME_KEYS if section.get(key)), None)
        if isinstance(names, Mapping):  # It may have gaps, and JSON stores its keys as text.
            name_by_row = {int(row): name for row, name in names.items() if str(row).isdecimal()}
            if sorted(name_by_row) == list(range(len(names))):
                return tuple(str(name_by_row[row]) for row in range(len(names)))
        if isinstance(names, list | tuple):
            return tuple(map(str, names))
    return ()
