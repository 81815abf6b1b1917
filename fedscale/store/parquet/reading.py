"""Read result tables and find completed runs. `fedscale.store.parquet.store` describes the layout.

The `runs` table has one row per run and one column per setting. The tables `rounds`, `clients` and
`clusters` are joined with it by `run_id`. A run is packed once its rows have moved from its own
files in the folder `_live` (`LIVE`) into a pack, which is a Parquet file that holds many runs.
A `RunIndex` chooses one copy of a run that is stored several times.

`_runs` reads the `runs` table from both places, and `_rows` reads any other table. `load` joins
their results in pandas. `completed_run_ids` and `has_rounds` check that no rows are missing, and
the last three functions inspect folders.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import pyarrow as pa
from pyarrow import fs

from fedscale.core.keys import RUNS
from fedscale.store.checkpoints.checkpoint_files import CheckpointFiles
from fedscale.store.io import files
from fedscale.store.io.files import Place, StoreError, join
from fedscale.store.migrations import old_clustering, old_columns
from fedscale.store.migrations.added_settings import with_defaults
from fedscale.store.parquet import frames
from fedscale.store.parquet.index import ATTEMPT, Copy, RunIndex
from fedscale.store.parquet.listing import (
    ALL_COLUMNS,
    LIVE,
    DamagedFileError,
    Listing,
    folder_of,
    list_live_runs,
    list_results,
)
from fedscale.store.parquet.schemas import ROW_KEYS, SCHEMAS
from fedscale.store.parquet.tables import concatenate_tables, decode_run_ids, read, select_runs

if TYPE_CHECKING:
    import pandas as pd

RUN_COLUMNS = ("label", "method", "seed", "status", "precision")
"""The columns of `runs` that the other tables get in addition to the settings."""


def load(
    path_or_uri: Place,
    table: str = "rounds",
    where: Mapping[str, Any] | None = None,
) -> pd.DataFrame:
    """Return the rows of a sweep's result table that match `where`, with their runs' settings.

    All stored runs are included, whereas the public `fedscale.load` omits the superseded ones.
    """
    check_table(table)
    return retry_read(lambda: select(open_runs(path_or_uri), table, where))


def check_table(table: str) -> None:
    """Raise a ValueError unless `table` names a result table."""
    if table not in SCHEMAS:
        raise ValueError(
            f"table={table!r}: there is no result table of that name; choose from "
            f"{', '.join(SCHEMAS)}"
        )


def retry_read[Answer](attempt: Callable[[], Answer]) -> Answer:
    """Call `attempt`, retrying if it fails because another process is changing the result files.

    An error that occurs twice in a row is raised.
    """
    previous = ""
    while True:
        try:
            return attempt()
        except (DamagedFileError, files.MissingResultError) as error:
            if str(error) == previous:
                raise
            previous = str(error)


class _StoredRuns(NamedTuple):
    """A sweep's `runs` table, and what is needed to read the other tables consistently with it."""

    run_index: RunIndex
    runs: pd.DataFrame


def read_index(place: Place) -> RunIndex:
    """Read which stored copy of each of a sweep's runs counts."""
    return retry_read(lambda: RunIndex.read_undamaged(list_results(*files.locate(place))))


def select(stored: _StoredRuns, table: str, where: Mapping[str, Any] | None) -> pd.DataFrame:
    """Filter the `runs` table, and join the matching rows of `table` with it."""
    index, runs = stored
    if table != "runs":  # Another table gets only these columns of `runs`.
        runs = runs[["run_id", *RUN_COLUMNS, *frames.setting_names(runs)]]
    # `SCHEMAS` has the fixed columns of each table. In the result, those of `runs` follow them.
    fixed_columns = [name for name in SCHEMAS[table].names if name != ATTEMPT]
    columns = list(dict.fromkeys([*fixed_columns, *runs.columns]))

    # A filter such as {"seed": 0, "round": 5} may name columns of both tables, so it is applied to
    # each table in turn.
    values_by_column = frames.parse_filter(where, table, columns)
    matching_runs = frames.filter_rows(runs, values_by_column).reset_index(drop=True)
    if table == "runs":
        return matching_runs
    frame = read_table(index, table, matching_runs)
    frame = frames.with_run_positions(frame, matching_runs)
    frame = frames.filter_rows(frame, values_by_column)

    # Within a run, the rows are sorted by the table's `ROW_KEYS`, such as the round and the client.
    frame = frame.sort_values([frames.RUN_POSITION, *ROW_KEYS[table]], kind="stable")
    frame = frame.reset_index(drop=True)
    return frames.join_runs(frame, matching_runs, columns)


def open_runs(place: Place) -> _StoredRuns:
    """Return a sweep's `runs` table, and the index that locates the runs' other rows.

    Raises:
        StoreError: `place` is not the folder of a sweep, or cannot be read.
    """
    try:
        stored_runs, index = _runs(list_results(*files.locate(place)))
    except StoreError:
        # The user may have passed results/ instead of results/SWEEP_NAME. Runs outside any sweep
        # are stored in a sweep of their own, whose name `RUNS` is also "runs". The sweep
        # results/runs/ has then been mistaken for a damaged table, so a clearer error is raised.
        if is_sweep(join(place, RUNS)):
            raise _not_a_sweep(place) from None
        raise
    if not len(stored_runs):
        raise _not_a_sweep(place)
    return _StoredRuns(index, _sorted_runs(stored_runs))


def _sorted_runs(stored_runs: pa.Table) -> pd.DataFrame:
    return frames.sort_runs(with_defaults(stored_runs), stored_runs)


def _not_a_sweep(place: Place) -> StoreError:
    sweep_names = sweeps(place)
    available_sweeps = f"; sweeps in it: {', '.join(sweep_names)}" if sweep_names else ""
    return StoreError(
        f"{files.display_path(place)}: this is not the folder of a sweep (it has no runs "
        f"table); pass a path such as results/SWEEP_NAME{available_sweeps}"
    )


def _runs(listing: Listing) -> tuple[pa.Table, RunIndex]:
    """Return the `runs` table with one row per run, and its index."""
    index = RunIndex.read(listing, columns=())
    parts = index.chosen_records() or [SCHEMAS["runs"].empty_table()]
    # `decode_run_ids` converts the dictionary-encoded column `run_id` to plain strings.
    rows = concatenate_tables(decode_run_ids(parts)).drop_columns(ATTEMPT)
    return old_clustering.columns(old_columns.translate_columns(rows)), index


def read_table(index: RunIndex, table: str, runs: pd.DataFrame) -> pd.DataFrame:
    """Read the rows of `table` that belong to `runs`, and prepare them for the join with `runs`."""
    frame = read_arrow_table(index, table, runs["run_id"].tolist()).to_pandas()
    # A custom metric may have the name of a column of `runs`. For example, the metric `precision`
    # becomes `precision_metric`, because `precision` is the run's floating-point precision.
    suffixed = {name: f"{name}_metric" for name in runs.columns if name != "run_id"}
    frame = frame.rename(columns=suffixed)
    frame["run_id"] = frame["run_id"].astype(str)
    return frame


def read_arrow_table(index: RunIndex, table: str, run_ids: Collection[str]) -> pa.Table:
    """Return the given runs' rows of `table` as one Arrow table.

    Raises:
        DamagedFileError: A file of `table` belongs to a run that `runs` lacks.
    """
    for file in index.listing.run_files[table]:
        # An attempt that was replaced may go on writing after its run has been deleted.
        if file.run_id not in index.chosen and not file.attempt:
            run_folder = file.path.rpartition("/")[0]
            raise DamagedFileError(
                f"{file.path}: these results belong to a run that is missing from the runs table; "
                f"remove {run_folder} to rerun it"
            )
    parts = _rows(index, table, run_ids)
    return concatenate_tables(parts or [SCHEMAS[table].empty_table()])


def _rows(
    index: RunIndex, table: str, run_ids: Collection[str], columns: Sequence[str] = ()
) -> list[pa.Table]:
    """Read a result table's rows for the chosen copies of the given runs."""
    system = index.listing.system
    packs = index.listing.packs[table]
    ids_by_pack = {
        packs[name]: ids for name, ids in index.by_pack(run_ids).items() if name in packs
    }
    pack_tables = decode_run_ids(read(system, table, list(ids_by_pack), columns))
    packed_rows = map(select_runs, pack_tables, ids_by_pack.values())
    own_files = [file for copy in index.unpacked(run_ids) for file in index.own_files(copy, table)]
    return [*packed_rows, *decode_run_ids(read(system, table, own_files, columns))]


def completed_run_ids(root: Place, sweep: str) -> frozenset[str]:
    """Return the IDs of a sweep's completed runs, excluding any with missing result rows."""
    return retry_read(lambda: _completed(list_results(*folder_of(root, sweep))))


def _completed(listing: Listing) -> frozenset[str]:
    index = RunIndex.read(listing)
    completed = (copy for copy in index.chosen.values() if copy.status == "completed")
    total_rounds = {copy.run_id: copy.steps for copy in completed}

    def aggregate_rounds(table: str, function: str, run_ids: set[str]) -> dict[str, int]:
        """Apply an Arrow aggregate function to each run's `round` column, if the run has rows."""
        parts = _rows(index, table, run_ids, ["run_id", "round"])
        if not parts:
            return {}
        by_run = concatenate_tables(parts).group_by("run_id").aggregate([("round", function)])
        values = by_run[f"round_{function}"].to_pylist()
        return dict(zip(by_run["run_id"].to_pylist(), values, strict=True))

    # All of a run's rounds must be in the `rounds` table.
    stored_rounds = aggregate_rounds("rounds", "count_distinct", set(total_rounds))
    with_all_rounds = {
        run_id for run_id in total_rounds if stored_rounds.get(run_id, 0) == total_rounds[run_id]
    }
    # The `clients` table must have the evaluation of the last round.
    last_evaluated = aggregate_rounds("clients", "max", with_all_rounds)
    return frozenset(
        run_id
        for run_id in with_all_rounds
        if last_evaluated.get(run_id, 0) == total_rounds[run_id]
    )


def has_rounds(root: Place, sweep: str, run_id: str, last: int) -> bool:
    """Return whether a run's stored results are complete up to the round `last`.

    The `rounds` table must have rounds 1 to `last`, and the `clients` table must have round `last`.
    """
    index = RunIndex.read(list_live_runs(*folder_of(root, sweep), [run_id]))
    if run_id not in index.chosen:  # The run may have been packed.
        return run_id in completed_run_ids(root, sweep)
    return index.reaches(index.chosen[run_id], last)


def copy_with_rounds(saved: CheckpointFiles, last: int) -> tuple[RunIndex, Copy] | None:
    """Find the rows that accompany an attempt's checkpoint of the round `last`, if all exist.

    They are either unpacked, or those of a run that completed in that round.
    """
    listing = list_live_runs(*files.locate(saved.folder), [saved.run_id])
    records = listing.run_files["runs"]
    listing.run_files["runs"] = [file for file in records if file.attempt == saved.attempt]
    index = RunIndex.read_undamaged(listing, columns=())
    for copy in index.copies.get(saved.run_id, ()):
        if index.reaches(copy, last):
            return index, copy
    index = read_index(saved.folder)
    for copy in index.copies.get(saved.run_id, ()):
        if (copy.attempt, copy.steps) == (saved.attempt, last) and index.is_completed(copy):
            return index, copy
    return None


def sweeps(root: Place) -> list[str]:
    """Return the sorted names of the sweeps under `root`. Raise StoreError if it is missing."""
    system, folder = files.locate(root)
    entries = files.list_folder(system, folder)
    if not entries:  # Only pyarrow's own listing tells a missing folder from an empty one.
        with files.as_store_error(folder):
            system.get_file_info(fs.FileSelector(folder))
    names = sorted(info.base_name for info in entries if not info.is_file)
    return [name for name in names if name[0] not in "._" and is_sweep(join(root, name))]


def tables(folder: Place) -> list[str]:
    """Return the names of the result tables, such as "rounds", that exist in a sweep's folder."""
    system, path = files.locate(folder)
    return [name for name in SCHEMAS if files.list_folder(system, f"{path}/{name}")]


def is_sweep(folder: Place) -> bool:
    """Return whether a folder holds the results of one sweep."""
    system, path = files.locate(folder)
    # A sweep has files in runs/, the folder of its `runs` table, or folders of runs in _live/.
    # `entries` collects the names of everything that lies directly inside these two folders.
    entries = set()
    for name in ("runs", LIVE):
        entries |= {info.base_name for info in files.list_folder(system, f"{path}/{name}")}
    # If runs/runs/ or runs/_live/ exists, then runs/ is not a table, but a sweep that is called
    # "runs". In that case, `folder` is the parent of all sweeps, such as results/.
    if entries & {"runs", LIVE}:
        return False
    return bool(entries - {ALL_COLUMNS})  # The file `ALL_COLUMNS` has a schema, but no results.
