"""A DataFrame that also accepts the column names of older releases."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable
from typing import Any

import pandas as pd

from fedscale.compat import clusters, settings
from fedscale.compat.decorators import warn_once

KEPT = {f"regime.{name}" for name in clusters.CURRENT_SETTINGS}
"""The columns of SSD-FL's clustering settings: `regime.clustering`, `.split` and `.order`."""


class Records(pd.DataFrame):
    """The DataFrame that `fedscale.load` returns, which also accepts old column names.

    A column that existed only in an older release is computed from the current columns on access.
    """

    @property
    def _constructor(self) -> Callable[..., Records]:
        """The class that pandas uses for derived frames, so that they accept old names too."""
        return Records

    def __getitem__(self, key: Any) -> Any:
        """Select columns or rows, accepting old column names."""
        return pd.DataFrame.__getitem__(_add_old_columns(self, [key]), key)


def _add_old_columns(frame: pd.DataFrame, arguments: Iterable[Any]) -> pd.DataFrame:
    """Return `frame` with the old columns that `arguments` name, computed from the current ones."""
    for name in _strings_in(arguments):
        if name in frame.columns:
            continue
        current_name = settings.current_key(name)  # This is `name` unless the setting was renamed.
        if name in clusters.REMOVED_KEYS and KEPT.issubset(frame.columns):
            # SSD-FL's `regime.rule` and `regime.accept` were removed. `clusters.column` computes
            # their values from the columns in `KEPT`.
            values = clusters.column(name, frame)
            warn_once(f"{name} is now regime.clustering")
        elif current_name != name and current_name in frame.columns:
            # Some renamed settings also had other values, which `to_old_column` restores.
            values = settings.to_old_column(name, frame[current_name])
            warn_once(f"{name} is now {current_name}")
        else:
            continue  # The string names no old column, so pandas handles it as usual.
        frame = frame.assign(**{name: values})
    return frame


def _strings_in(arguments: Iterable[Any]) -> list[str]:
    """Return the arguments that are strings, and the strings in those that are lists or tuples."""
    items = []
    for argument in arguments:
        items += list(argument) if isinstance(argument, list | tuple) else [argument]
    return [item for item in items if isinstance(item, str)]


def _accept_old_columns(method: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a DataFrame method, any of whose arguments may name old columns."""

    @functools.wraps(method)
    def call(self: pd.DataFrame, *args: Any, **kwargs: Any) -> Any:
        return method(_add_old_columns(self, [*args, *kwargs.values()]), *args, **kwargs)

    return call


# These methods take column names as arguments, so `Records` overrides each with a wrapper.
for _name in ("groupby", "sort_values", "set_index", "pivot", "pivot_table", "drop_duplicates"):
    setattr(Records, _name, _accept_old_columns(getattr(pd.DataFrame, _name)))
