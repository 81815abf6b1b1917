"""`fedscale.effects`: the effects of a stored grid's settings."""

from __future__ import annotations

import os
import warnings
from collections.abc import Mapping, Sequence
from typing import Any

import pandas as pd

from fedscale.config import ConfigError
from fedscale.report import scales
from fedscale.report.effects.table import SweepEffects
from fedscale.report.options import ReportOptions
from fedscale.report.search import tuning
from fedscale.report.values import roles
from fedscale.report.values.view import SweepView
from fedscale.store import user_tables
from fedscale.store.io import files


def effects(
    path_or_uri: files.Place, where: Mapping[str, Any] | None = None, *, objective: str = ""
) -> pd.DataFrame:
    """Return the effect of each setting of a grid, and the interaction of each pair.

    Each method, dataset and scale has its own rows. A warning names the values and seeds that are
    left out because some of their runs are missing or have diverged.

    Args:
        path_or_uri: The sweep's folder, such as `results/dfrost_eps`.
        where: Use only the runs with these settings, as in `load`.
        objective: A result column to use instead of the sweep's objective.

    Returns:
        The main effects and then the interactions, each with the largest first. `effect` is the
        score at the `second` value of `setting` minus that at its `first` value, averaged over the
        other settings. For an interaction, it is the change of that difference when `other_setting`
        goes from `other_first` to `other_second`. `effect_ci` is the half-width of a t-interval
        over the `seeds`, whose `confidence` makes all intervals hold together with 95 %, and
        `significant` says whether it excludes 0. `effort.note` states any unequal effort.

    Raises:
        ConfigError: No setting varies in a grid, or no run has recorded the objective.
        StoreError: The sweep does not exist or has a damaged file.

    Examples:
        >>> import fedscale as fs
        >>> small = {"backbone.name": "mlp", "data.clients": 4, "data.train_size": 200, "rounds": 1}
        >>> for rate in (0.001, 0.1):
        ...     run = fs.run(fs.preset("fedavg", **small, **{"local.lr": rate}), results="results")
        >>> fs.effects("results/runs")["setting"].tolist()
        ['local.lr']
    """
    if not isinstance(path_or_uri, str | os.PathLike):
        raise ConfigError(
            "effects: this function takes one sweep's folder, and not a table or a list; call "
            'fs.effects("results/NAME"), and select runs with its argument where'
        )
    filters = dict(where or {})
    if filters.get("reference") is False:  # The effects cover only the grid in any case.
        del filters["reference"]

    length = {"rounds": filters["rounds"]} if "rounds" in filters else {}
    by_scale = []
    for options in scales.each(path_or_uri, ReportOptions(objective=objective)):
        runs = scales.load(path_or_uri, options, "runs", length)
        cases = roles.swept_references(path_or_uri, runs)
        runs = user_tables.filtered(roles.as_swept(runs, cases), "runs", filters)
        if runs.empty:
            continue
        rounds = roles.as_swept(scales.load(path_or_uri, options, "rounds", length), cases)
        rounds = rounds[rounds["run_id"].isin(runs["run_id"])]
        by_scale.append((options.scale.name, of_results(path_or_uri, rounds, runs, options)))
    return to_frame(by_scale)


def of_results(
    folder: files.Place, rounds: pd.DataFrame, runs: pd.DataFrame, options: ReportOptions
) -> SweepEffects:
    """Return the effects among some of a sweep's runs."""
    return _of_view(SweepView(folder, runs, rounds, options=options))


def _of_view(view: SweepView) -> SweepEffects:
    """Return the effects among a view's runs, where a reference counts as its point of the grid."""
    rounds = view.as_swept(view.rounds)
    runs = view.as_swept(view.runs)
    return SweepEffects.of(tuning.full_summary(view.folder, rounds, runs, view.options), runs)


def for_report(view: SweepView) -> SweepEffects | None:
    """Return the effects if several settings vary; the comparison table covers a single one."""
    if view.swept_references:
        found = _of_view(view)
    elif len({*view.summary.swept_keys} - {"case"}) > 1:
        found = SweepEffects.of(view.summary, view.runs)
    else:
        return None
    has_several = any(len({*grid.settings} - {"case"}) > 1 for grid in found.grids)
    return found if has_several else None


def to_frame(by_scale: Sequence[tuple[str, SweepEffects]]) -> pd.DataFrame:
    """Join the effects of the named scales, and warn the user of what they leave out."""
    frames = []
    for scale, found in by_scale:
        for note in found.notes:
            warnings.warn(note, stacklevel=3)
        if found.effects:
            frames.append(found.to_frame().assign(scale=scale) if scale else found.to_frame())
    if not frames:
        raise ConfigError(
            "effects: these runs form no grid in which a setting varies; sweep lists of values, "
            "as in local.lr=0.01,0.1, or read a search with fs.load_study"
        )
    return pd.concat(frames, ignore_index=True)
