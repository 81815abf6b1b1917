"""Add a tuned sweep's winners to those that earlier sweeps have saved under the same name."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from fedscale.store.history import edits, revisions
from fedscale.store.history.versions import USES, Use
from fedscale.store.io import files
from fedscale.store.parquet import reading
from fedscale.store.run_ids import selections_by_run_id
from fedscale.store.searches import tuning
from fedscale.store.searches.tuning import Selection, replaces

if TYPE_CHECKING:
    import pandas as pd

log = logging.getLogger(__name__)


def saved_selections(folder: files.Place) -> list[Selection]:
    """Return the selections that a new tuned sweep in `folder` builds on."""
    try:
        return tuning.read(folder)
    except tuning.DamagedSelectionsError:  # Repeating a sweep's command rebuilds the file.
        return []


def add(folder: files.Place, selections: Sequence[Selection]) -> list[Selection]:
    """Save `selections` after the earlier ones that they do not replace, and return those."""
    saved = saved_selections(folder)
    uses = {use.version.code: use for use in sorted(USES.read(folder), key=lambda use: use.time)}
    kept = [
        old
        for old in saved
        if not any(replaces(new, old) and not _are_variants(new, old, uses) for new in selections)
    ]
    tuning.write(folder, [*kept, *selections])
    if not saved:
        _warn_of_hidden_runs(folder, selections)
    return kept


def _are_variants(new: Selection, old: Selection, uses: Mapping[str, Use]) -> bool:
    """Return whether two searches had different variants of a component. `uses` are by hash."""
    keys = [key for key in new.content if key.endswith(".code") and key in old.content]
    pairs = [(new.content[key], old.content[key]) for key in keys]
    return any(
        first != second and not edits.is_edit(uses[first], uses[second])
        for first, second in pairs
        if first in uses and second in uses
    )


def _warn_of_hidden_runs(folder: files.Place, selections: Sequence[Selection]) -> None:
    """Name the earlier runs that a sweep's first selections remove from its table."""
    try:
        runs = reading.open_runs(folder).runs
    except files.StoreError:  # Usually, the sweep has no runs yet.
        return
    hidden = runs[~runs["run_id"].isin(list(selections_by_run_id(selections, runs)))]
    if len(hidden):
        log.warning(
            "%s now shows only tuned runs, so its earlier runs of %s count as unselected; tune "
            "them too, or repeat their command with another --name",
            files.display_path(folder),
            ", ".join(sorted(set(hidden["method"]))),
        )


def former_winners(
    folder: files.Place, selections: Sequence[Selection], runs: pd.DataFrame
) -> list[Selection]:
    """Return the latest former selections that chose some of `runs` and have no successor."""
    run_ids = set(runs["run_id"])
    restored: list[Selection] = []
    for fields in revisions.past_items(folder, tuning.NAME):
        with suppress(TypeError):  # A former revision may be damaged.
            former = Selection(**fields)
            # The repeats of one search have separate seeds, and return together.
            rivals = [each for each in restored if not _are_repeats(each, former)]
            is_replaced = any(replaces(new, former) for new in [*selections, *rivals])
            if not is_replaced and run_ids & selections_by_run_id([former], runs).keys():
                restored.append(former)
    return restored


def _are_repeats(first: Selection, second: Selection) -> bool:
    return bool(first.seeds and second.seeds) and set(first.seeds).isdisjoint(second.seeds)
