"""Report each scale of a sweep separately, if its folder holds runs of several.

Inside `each`, reports read one scale through `load`, and write their files to `figures_folder`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from typing import NamedTuple, TypeVar

import pandas as pd

from fedscale.core.containers.context import set_temporarily
from fedscale.store import current
from fedscale.store.io import files
from fedscale.store.searches import baselines

Output = TypeVar("Output")
_SIZES = {"offline": -1, "paper": 1}
"""All other scales and benchmarks lie between these."""


class _ShownScale(NamedTuple):
    folder: str | None = None
    """The sweep's folder, or None outside `each`."""
    name: str = ""
    """It is "" if the folder has only one scale."""
    run_ids: Sequence[str] = ()
    is_largest: bool = True


_NO_SCALE = _ShownScale()
_shown = ContextVar("shown scale", default=_NO_SCALE)
"""The scale of the enclosing call of `each`."""


def each(folder: files.Place, write: Callable[[], Sequence[Output]]) -> list[Output]:
    """Call `write` for each scale, and join its results. A nested call keeps the outer scale."""
    if _shown.get().folder == str(folder):
        return [*write()]
    outputs: list[Output] = []
    for scale in _find(folder):
        with set_temporarily(_shown, scale):
            outputs += write()
    return outputs


def _find(folder: files.Place) -> list[_ShownScale]:
    problem = ["data.name", "backbone.name"]
    runs = current.load(folder, "runs").reindex(columns=["run_id", "scale", *problem])
    # A run without a stored scale gets that of the other runs on the same problem.
    inferred = runs.groupby(problem, dropna=False)["scale"].transform("first")
    scales = runs["scale"].fillna(inferred).astype(object).fillna("unknown")
    names = sorted(scales.unique(), key=lambda name: (_SIZES.get(name, 0), name))
    # Stored baselines belong to the whole folder.
    if len(names) < 2 or baselines.read(folder, with_runs=False):
        return [_ShownScale(str(folder))]
    return [
        _ShownScale(
            str(folder), name, runs.loc[scales == name, "run_id"].tolist(), name == names[-1]
        )
        for name in names
    ]


def load(folder: files.Place, table: str = "rounds") -> pd.DataFrame:
    """Return the rows of a result table that the present report shows."""
    scale = _shown.get()
    is_divided = scale.name and scale.folder == str(folder)
    return current.load(folder, table, {"run_id": scale.run_ids} if is_divided else None)


def name() -> str:
    """Return the scale that is being reported, or "" if the sweep has only one."""
    return _shown.get().name


def titled(title: str) -> str:
    """Append the scale to a title or a sweep's name, if the sweep has several."""
    return f"{title} (scale {name()})" if name() else title


def figures_folder(results: files.Place) -> str:
    """Return the folder for tables and figures.

    The largest scale has the usual one, so that a small trial never replaces a paper's figure.
    """
    if _shown.get().is_largest:
        return files.join(results, "figures")
    return files.join(results, "figures", re.sub(r"[^\w-]", "_", name()))
