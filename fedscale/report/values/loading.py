"""`fedscale.load`: read the stored tables, or each run's final values, into pandas."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from fedscale.store import conflicts, current, user_tables
from fedscale.store.io.files import Place
from fedscale.store.parquet import reading
from fedscale.store.parquet.frames import as_list
from fedscale.store.parquet.schemas import SCHEMAS

if TYPE_CHECKING:
    import pandas as pd


def load(
    path_or_uri: Place | Sequence[Place],
    table: str = "rounds",
    where: Mapping[str, Any] | None = None,
    *,
    replaced: bool = False,
    short: bool = False,
    baselines: bool = False,
) -> pd.DataFrame:
    """Load one result table of a sweep as a DataFrame.

    A warning names the stale runs, whose code or data was edited later, and how to rerun them.
    Others count the completed runs that are left out and the unselected runs of a tuned sweep, and
    name different variants that share a name, or scales that the rows mix. The table "final"
    also warns of references that have the method of swept runs.

    Args:
        path_or_uri: The sweep's folder, such as `results/dfrost_eps` or `s3://bucket/dfrost_eps`.
            A folder of sweeps, such as `results`, gives the rows of each, with the column `sweep`
            and without the validation runs of tuning. So does a list of sweeps' folders.
        table: "rounds", "clients", "runs", "clusters" or "final". The last has one row for each
            run of the sweep's tables, with the scores that these use and the total costs. Both are
            null unless the run has completed. Its column `reference` marks the sweep's references,
            so a logged value of that name is in `reference_metric`.
        where: Row filter, as column → value or list of values. `{"reference": False}` selects
            the swept runs in any table, including a reference that is also a point of the grid.
            `{"round": "last"}` selects each run's last stored round. A filter on `rounds` or
            `run_id` also finds the runs that a command with another number of rounds has left out.
        replaced: Also return runs that were superseded by a rerun with edited code, data or
            evaluation settings, and the results of runs that a correction has invalidated.
        short: Return only the method, the settings that vary, the seed, the status, the round and
            client, the main scores and the run ID. The table "final" always begins with these.
        baselines: Also return the benchmark's stored baselines that the sweep's tables show. The
            added column `stored` is true in their rows.

    Returns:
        The table, joined with each run's label, method, seed, status, precision and one column per
        setting (null if the run lacks it). Rows are sorted by the settings that vary, then by seed,
        round and client. The column `version_status` is "current", "stale", "unselected",
        "other_rounds", "superseded" or "invalidated". In "final" and with `short`, `attrs["keys"]`
        lists the columns that identify a configuration, so that grouping by them gives the rows of
        the sweep's table. In a cross-validation they include `data.fold`, over which that table
        averages.

    Raises:
        ValueError: The table or a column in `where` is unknown.
        StoreError: The sweep does not exist or has a damaged file.

    Examples:
        >>> import fedscale as fs
        >>> small = {"backbone.name": "mlp", "data.clients": 4, "data.train_size": 200}
        >>> run = fs.run(fs.preset("fedavg", rounds=2, **small), results="results")
        >>> fs.load("results/runs")["round"].tolist()
        [1, 2]
        >>> fs.load("results/runs", "final")["round"].tolist()
        [2]
    """
    from fedscale.report.values import final_table, stored_baselines  # pandas is slow.

    filters = dict(where or {})
    mentions_references = not filters.keys().isdisjoint(["label", final_table.REFERENCE])
    wanted_kinds = as_list(filters.pop(final_table.REFERENCE, [False, True]))
    if not all(kind in (False, True) for kind in wanted_kinds):
        raise ValueError(
            f"where: reference={wanted_kinds[0]!r} is neither True nor False; to select a "
            "reference by its name, filter by label"
        )
    is_final = table == final_table.NAME
    select: user_tables.Selector
    if is_final:
        select = final_table.select
        if not replaced:
            filters.setdefault(current.COLUMN, user_tables.AS_IN_TABLES)
    elif table in SCHEMAS:
        select = partial(user_tables.stored_rows, table)
    else:
        raise ValueError(
            f"table={table!r}: there is no result table of that name; choose from "
            f"{', '.join(SCHEMAS)}, {final_table.NAME}"
        )
    if {*wanted_kinds} == {False}:
        select = partial(_with_swept_references, select)
    if baselines and table != "clusters":
        select = partial(stored_baselines.select, select, table)
    read = partial(user_tables.read, select=select, where=filters, replaced=replaced)
    if isinstance(path_or_uri, list | tuple):
        rows, notes = _read_several(path_or_uri, read)
    else:
        rows, notes = read(cast("Place", path_or_uri))
    if short or is_final:
        # These modules import the definitions of all components, which takes longer than reading.
        from fedscale.report.search.tuning import with_one_spelling
        from fedscale.report.values import short_view

        if is_final and not replaced:
            rows = with_one_spelling(rows).reset_index(drop=True)
        places = path_or_uri if isinstance(path_or_uri, list | tuple) else [path_or_uri]
        rows = short_view.arranged(rows, cast("Sequence[Place]", places), filters, short)
    if {*wanted_kinds} != {False, True}:
        rows = rows[rows["label"].ne("").isin(wanted_kinds)].reset_index(drop=True)
    if is_final and not mentions_references:
        notes += final_table.reference_notes(rows)
    for note in dict.fromkeys(notes):
        warnings.warn(note, stacklevel=2)
    return rows


def _with_swept_references(
    select: user_tables.Selector,
    sweep: current.StoredSweep,
    where: Mapping[str, Any],
) -> pd.DataFrame:
    """Select rows, in which the references that are also points of the grid have that role."""
    from fedscale.report.values import final_table, roles

    # The role gives a run its case, so that filter must wait.
    later = {key: where[key] for key in where if key == "case" and key in sweep.runs}
    rows = select(sweep, {key: where[key] for key in where if key not in later})
    rows = roles.as_swept(rows, roles.swept_references(sweep.folder, rows))
    rows = user_tables.filtered(rows, "runs", later)
    if select is final_table.select:
        rows[final_table.REFERENCE] = rows["label"] != ""
    return rows


def _read_several(
    places: Sequence[Place], read: Callable[[Place], tuple[pd.DataFrame, list[str]]]
) -> tuple[pd.DataFrame, list[str]]:
    """Concatenate the rows of several folders, with the column `sweep`, and their warnings."""
    import pandas as pd

    if not places:
        raise ValueError("load: the list of folders is empty; name a sweep, such as results/main")
    frames = []
    notes = []
    for place in places:
        rows, own_notes = read(place)
        if reading.is_sweep(place):
            rows = rows.assign(sweep=current.split_folder(place)[1])
        frames.append(rows)
        notes += own_notes
    if all(map(reading.is_sweep, places)):
        frames = current.with_common_hashes(places, frames)
    joined = pd.concat([rows for rows in frames if len(rows)] or frames, ignore_index=True)
    notes += conflicts.namesakes(joined).values()
    if "scale" in joined and joined.groupby("sweep")["scale"].first().nunique() > 1:
        notes.append("these sweeps have different scales, whose scores are not comparable")
    return joined, notes
