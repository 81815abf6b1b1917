"""Report each scale of a sweep separately, if its folder holds runs of several.

With the options from `each`, a report reads one scale through `load`, and writes its files to
`figures_folder`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import pandas as pd

from fedscale.report.options import ReportOptions, ShownScale
from fedscale.store import current
from fedscale.store.io import files
from fedscale.store.searches import baselines

_SIZES = {"offline": -1, "paper": 1}
"""All other scales and benchmarks lie between these."""


def each(folder: files.Place, options: ReportOptions) -> list[ReportOptions]:
    """Return the options for each scale in a folder, or only `options` if they select one."""
    if options.scale.folder == str(folder):
        return [options]
    return [replace(options, scale=scale) for scale in _find(folder)]


def _find(folder: files.Place) -> list[ShownScale]:
    problem = ["data.name", "backbone.name"]
    runs = current.load(folder, "runs").reindex(columns=["run_id", "scale", *problem])
    # A run without a stored scale gets that of the other runs on the same problem.
    inferred = runs.groupby(problem, dropna=False)["scale"].transform("first")
    scales = runs["scale"].fillna(inferred).astype(object).fillna("unknown")
    names = sorted(scales.unique(), key=lambda name: (_SIZES.get(name, 0), name))
    # Stored baselines belong to the whole folder.
    if len(names) < 2 or baselines.read(folder, with_runs=False):
        return [ShownScale(str(folder))]
    return [
        ShownScale(
            str(folder), name, runs.loc[scales == name, "run_id"].tolist(), name == names[-1]
        )
        for name in names
    ]


def load(
    folder: files.Place,
    options: ReportOptions,
    table: str = "rounds",
    where: Mapping[str, Any] | None = None,
) -> pd.DataFrame:
    """Return the rows of a result table that belong to the scale of `options`."""
    scale = options.scale
    filters = dict(where or {})
    if scale.name and scale.folder == str(folder):
        filters["run_id"] = scale.run_ids
    return current.load(folder, table, filters)


def titled(title: str, options: ReportOptions) -> str:
    """Append the scale to a title or a sweep's name, if the sweep has several."""
    return f"{title} (scale {options.scale.name})" if options.scale.name else title


def figures_folder(results: files.Place, options: ReportOptions) -> str:
    """Return the folder for tables and figures.

    The largest scale has the usual one, so that a small trial never replaces a paper's figure.
    """
    if options.scale.is_largest:
        return files.join(results, "figures")
    return files.join(results, "figures", re.sub(r"[^\w-]", "_", options.scale.name))
