"""The file NAME_fold_means of a cross-validation, which has its means in a paper's layout."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from fedscale.config import ConfigError
from fedscale.report import scales, tables
from fedscale.report.compare.comparison import compare
from fedscale.report.results import objective
from fedscale.report.table.model import TextTable
from fedscale.store.io import files


def table(results: files.Place, sweep: str, keys: Sequence[str]) -> TextTable | None:
    """Return each configuration's mean over the folds, given the swept settings."""
    rows = ["method", *tables.setting_keys(keys)]
    requested = objective.split(objective.requested_objective.get())[0]  # "" selects the saved one.
    last = tables.table_options.get().last
    try:
        means = compare(str(results), sweep, rows=rows, values=requested, last=last)
    except ConfigError as error:
        print(f"no file {sweep}_fold_means: {error}")
        return None
    return replace(means._table, title=f"{scales.titled(sweep)}: mean over the folds")
