"""Describe the files that a run reads, such as its data, as versions like those of its code.

The `slot` of such a version is the setting that holds the file's hash. Its `name` is the file's
location, followed by one line for each setting that also affects the hash.
"""

from __future__ import annotations

import posixpath
from collections.abc import Iterator, Mapping
from functools import cache
from typing import TYPE_CHECKING, Any

from fedscale.core import split_marks
from fedscale.core.credentials import without_credentials
from fedscale.store.history.versions import Version

if TYPE_CHECKING:
    import pandas as pd

DATA = "data.sha256"
VALIDATION_FILES = "data.split_sha256"
WARM_START = "warm_start.sha256"
LOCATION_KEYS = {
    DATA: "data.name",
    VALIDATION_FILES: "data.name",
    "data.public_sha256": "data.public",
    "backbone.sha256": "backbone.weights",
    "devices.sha256": "devices.file",
    "graph.sha256": "graph.file",
    WARM_START: "warm_start.path",
}
"""The setting that locates each kind of input, by the setting that holds its hash."""
_READ_OPTIONS = (
    *("data.label", "data.text", "data.client", "data.layout", "data.amounts"),
    *("data.masks", "data.mask_classes", "data.mask_ignore"),
    *("data.use_validation", "data.group_by", "data.keep_columns", "data.exclude_columns"),
    *("data.split_column", "data.folds", "data.exact_labels", "data.order_by"),
)
_OPTIONS = {
    DATA: _READ_OPTIONS,
    VALIDATION_FILES: (*_READ_OPTIONS, "data.test_client"),
    WARM_START: ("warm_start.run",),
}
KEYS = frozenset(
    {*LOCATION_KEYS, *LOCATION_KEYS.values(), *_READ_OPTIONS}
    | {"warm_start.run", "data.partition", "data.test_client"}
)
"""All settings that `of_settings` reads."""


def of_settings(settings: Mapping[str, Any]) -> Iterator[Version]:
    """Yield the inputs of a run with these flat settings."""
    for key, location_key in LOCATION_KEYS.items():
        location = without_credentials(str(settings.get(location_key) or ""))
        if not (settings.get(key) and location and _is_file_hash(key, location, settings)):
            continue
        names = _OPTIONS.get(key, ())
        options = [f"{name}={settings[name]}" for name in names if settings.get(name)]
        is_folder = location_key == "data.name" and not posixpath.splitext(location)[1]
        if is_folder and settings.get("data.partition") == "natural":  # Its levels may be clients.
            options.append("data.partition=natural")
        yield Version(key, "\n".join([location, *options]), str(settings[key]))


def _is_file_hash(key: str, location: str, settings: Mapping[str, Any]) -> bool:
    """Return whether a hash changes only if the content at `location` does."""
    if key == VALIDATION_FILES:
        may_have_files = settings.get("data.layout") or settings.get("data.use_validation")
        is_mark = split_marks.is_mark(str(settings[key]), str(settings.get(DATA)))
        return bool(may_have_files) and not is_mark
    if key == "backbone.sha256":
        return location != "pretrained"
    return location != "synthetic" and not location.startswith("arrays:")


def of_runs(runs: pd.DataFrame) -> list[tuple[Version, ...]]:
    """Return the inputs of each row of a `runs` table."""
    settings = runs.filter(list(KEYS))
    varying = [key for key in settings if len(settings[key].unique()) > 1]
    groups = [0] * len(runs)
    if varying:
        groups = settings.groupby(varying, dropna=False).ngroup().tolist()
    example_rows = {group: position for position, group in enumerate(groups)}

    @cache
    def of_group(group: int) -> tuple[Version, ...]:
        return tuple(of_settings(dict(settings.iloc[example_rows[group]].dropna())))

    return list(map(of_group, groups))
