"""The file NAME_fold_means of a cross-validation, which has its means in a paper's layout."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from fedscale.config import ConfigError
from fedscale.report import scales, tables
from fedscale.report.compare.comparison import arrange
from fedscale.report.options import ReportOptions
from fedscale.report.table.model import TextTable
from fedscale.report.values import objective
from fedscale.store.io import files


def table(
    results: files.Place, sweep: str, keys: Sequence[str], options: ReportOptions
) -> TextTable | None:
    """Return each configuration's mean over the folds, given the swept settings."""
    rows = ["method", *tables.setting_keys(keys)]
    requested = objective.split(options.objective)[0]  # "" selects the saved one.
    final_values_only = replace(options, target=None, at=())
    try:
        means = arrange(str(results), sweep, final_values_only, rows=rows, values=requested)
    except ConfigError as error:
        print(f"no file {sweep}_fold_means: {error}")
        return None
    return replace(means._table, title=f"{scales.titled(sweep, options)}: mean over the folds")
