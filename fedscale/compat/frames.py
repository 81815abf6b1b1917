"""Tables whose columns are also known by the names that they had in earlier versions."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable
from typing import Any

import pandas as pd

from fedscale.compat import clusters, settings
from fedscale.compat.decorators import warn_once

KEPT = {f"regime.{name}" for name in clusters.NOW}


class Records(pd.DataFrame):
    """A table of `fedscale.load`: a column comes into being when an earlier name is asked for."""

    @property
    def _constructor(self) -> Callable[..., Records]:
        return Records

    def __getitem__(self, key: Any) -> Any:
        """Return columns or rows."""
        return pd.DataFrame.__getitem__(_with(self, [key]), key)


def _with(frame: pd.DataFrame, asked: Iterable[Any]) -> pd.DataFrame:
    """Return a table with the columns that are asked for by earlier names."""
    names = [n for each in asked for n in (each if isinstance(each, list | tuple) else [each])]
    for name in names:
        if not isinstance(name, str) or name in frame.columns:
            continue
        now = settings.replaced(name)
        if name in clusters.GONE and {*frame.columns} >= KEPT:
            now, values = "regime.clustering", clusters.column(name, frame)
        elif now != name and now in frame.columns:
            values = settings.before(name, frame[now])
        else:
            continue
        warn_once(f"{name} is now {now}")
        frame = frame.assign(**{name: values})
    return frame


def _knowing(method: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(method)
    def call(self: pd.DataFrame, *args: Any, **kwargs: Any) -> Any:
        return method(_with(self, [*args, *kwargs.values()]), *args, **kwargs)

    return call


for _name in ("groupby", "sort_values", "set_index", "pivot", "pivot_table", "drop_duplicates"):
    setattr(Records, _name, _knowing(getattr(pd.DataFrame, _name)))
