"""Read result tables and find completed runs. `fedscale.records.store` describes the layout.

The `runs` table has one row per run and one column per setting. The tables `rounds`, `clients` and
`clusters` are joined with it by `run_id`. A run is packed once its rows have moved from its own
files in the folder `_live` (`LIVE`) into a pack, which is a Parquet file that holds many runs.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeVar

import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import fs

from fedscale.compat.decorators import backward_compatible
from fedscale.records import files
from fedscale.records._added_settings import with_defaults
from fedscale.records.files import Place, StoreError, join
from fedscale.records.keys import RUNS, SPELLINGS
from fedscale.records.listing import (
    ALL_COLUMNS,
    LIVE,
    DamagedFileError,
    Listing,
    folder_of,
    list_live_files,
    list_results,
    without_overlaps,
)
from fedscale.records.schemas import ROW_KEYS, SCHEMAS
from fedscale.records.tables import concatenate_tables, decode_run_ids, read, select_runs

if TYPE_CHECKING:
    import pandas as pd

Answer = TypeVar("Answer")
_RUN_COLUMNS = ("label", "method", "seed", "status", "precision")
"""The columns of `runs` that the other tables get in addition to the settings."""
_RUN_POSITION = "_order"
"""A temporary column of another table, with the position of each row's run in `runs`."""


def load(
    path_or_uri: Place,
    table: str = "rounds",
    where: Mapping[str, Any] | None = None,
) -> pd.DataFrame:
    """Return the rows of a sweep's result table that match `where`, with their runs' settings.

    All stored runs are included. The public `fedscale.load` calls this function, and then removes
    the runs that a rerun has replaced, for example after a change to a custom component's code.
    """
    if table not in SCHEMAS:
        raise ValueError(
            f"table={table!r}: there is no result table of that name; choose from "
            f"{', '.join(SCHEMAS)}"
        )
    return _retry_read(lambda: _load(path_or_uri, table, where))


def _retry_read(attempt: Callable[[], Answer]) -> Answer:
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


def _load(place: Place, table: str, where: Mapping[str, Any] | None) -> pd.DataFrame:
    """Read and filter the `runs` table, and join the matching rows of `table` with it."""
    listing, stored_runs, packed = _open_sweep(place)
    runs = _sort_runs(with_defaults(stored_runs))
    if table != "runs":  # Another table gets only these columns of `runs`.
        runs = runs[["run_id", *_RUN_COLUMNS, *_setting_names(runs)]]
    # `SCHEMAS` has the fixed columns of each table. In the result, those of `runs` follow them.
    columns = list(dict.fromkeys([*SCHEMAS[table].names, *runs.columns]))

    # A filter such as {"seed": 0, "round": 5} may name columns of both tables. `_filter` ignores
    # the columns that a table lacks, so the same filter is applied to each table in turn.
    wanted = _wanted_values(where, table, columns)
    runs = _filter(runs, wanted).reset_index(drop=True)
    if table == "runs":
        return runs
    frame = _read_table(listing, table, packed, runs)
    frame = _filter(_with_run_positions(frame, runs), wanted)

    # Within a run, the rows are sorted by the table's `ROW_KEYS`, such as the round and the client.
    frame = frame.sort_values([_RUN_POSITION, *ROW_KEYS[table]], kind="stable")
    frame = frame.reset_index(drop=True)
    return _join_runs(frame, runs, columns)


def _open_sweep(place: Place) -> tuple[Listing, pa.Table, set[str]]:
    """Return the listing of a sweep's files, its `runs` table and the IDs of its packed runs.

    For each table, the listing has the `packs` by file name, and the `run_files` of single runs.

    Raises:
        StoreError: `place` is not the folder of a sweep, or cannot be read.
    """
    try:
        listing = list_results(*files.locate(place))
        stored_runs, packed = _runs(listing)
    except StoreError:
        # The user may have passed results/ instead of results/SWEEP_NAME. Runs outside any sweep
        # are stored in a sweep of their own, whose name `RUNS` is also "runs". The sweep
        # results/runs/ has then been mistaken for a damaged table, so a clearer error is raised.
        if is_sweep(join(place, RUNS)):
            raise _not_a_sweep(place) from None
        raise
    if not len(stored_runs):
        raise _not_a_sweep(place)
    return listing, stored_runs, packed


def _not_a_sweep(place: Place) -> StoreError:
    sweep_names = sweeps(place)
    available_sweeps = f"; sweeps in it: {', '.join(sweep_names)}" if sweep_names else ""
    return StoreError(
        f"{files.display_path(place)}: this is not the folder of a sweep (it has no runs "
        f"table); pass a path such as results/SWEEP_NAME{available_sweeps}"
    )


# The decorator updates the names of columns and methods that older releases have stored.
@backward_compatible("records.runs")
def _runs(listing: Listing, columns: Sequence[str] = ()) -> tuple[pa.Table, set[str]]:
    """Return the `runs` table and the IDs of the runs already compacted into multi-run files."""
    packs = read(listing.system, "runs", list(listing.packs["runs"].values()), columns)
    packed = {run_id for rows in packs for run_id in rows["run_id"].to_pylist()}
    run_files = listing.run_files["runs"]
    # A packed run may still have leftover files of its own. `without_overlaps` selects the files of
    # the given runs, and leaves out each file whose rounds another one also contains.
    unpacked = without_overlaps(run_files, {file.run_id for file in run_files} - packed)
    tables = [*packs, *read(listing.system, "runs", unpacked, columns)]
    # `decode_run_ids` converts the dictionary-encoded column `run_id` to plain strings.
    return concatenate_tables(decode_run_ids(tables or [SCHEMAS["runs"].empty_table()])), packed


def _sort_runs(runs: pd.DataFrame) -> pd.DataFrame:
    """Sort the runs by their label, the settings in which they differ, and their seed."""
    runs["run_id"] = runs["run_id"].astype(str)
    varying = sorted(name for name in _setting_names(runs) if runs[name].nunique() > 1)
    return runs.sort_values(["label", *varying, "seed", "run_id"], kind="stable")


def _setting_names(runs: pd.DataFrame) -> list[str]:
    """Return the settings in the `runs` table, which are all columns besides its fixed ones."""
    return [name for name in runs.columns if name not in SCHEMAS["runs"].names]


def _wanted_values(
    where: Mapping[str, Any] | None, table: str, columns: Sequence[str]
) -> dict[str, list[Any]]:
    """Return the filter `where` with a list of values for each column; reject unknown columns."""
    import pandas as pd

    wanted = {
        name: list(value) if pd.api.types.is_list_like(value) else [value]
        for name, value in (where or {}).items()
    }
    for name in wanted:
        if name not in columns:
            raise ValueError(
                f"where: the filter uses the unknown column {name!r}; the {table} table has the "
                f"columns {', '.join(columns)}"
            )
    return wanted


def _filter(frame: pd.DataFrame, wanted: Mapping[str, list[Any]]) -> pd.DataFrame:
    """Keep the rows with the `wanted` values, ignoring the columns that `frame` lacks."""
    for name, values in wanted.items():
        if name in frame.columns:
            # Some values are stored under another name, such as "classes" for "classification".
            spellings = SPELLINGS.get(name, {})
            aliases = [stored for documented, stored in spellings.items() if documented in values]
            frame = frame[frame[name].isin([*values, *aliases])]
    return frame


def _read_table(listing: Listing, table: str, packed: set[str], runs: pd.DataFrame) -> pd.DataFrame:
    """Read the rows of `table` that belong to `runs`, and prepare them for the join with `runs`."""
    _check_runs_are_known(listing, table, packed)
    pieces = _rows(listing, table, packed, set(runs["run_id"]))
    frame = concatenate_tables(pieces or [SCHEMAS[table].empty_table()]).to_pandas()
    # A custom metric may have the name of a column of `runs`. For example, the metric `precision`
    # becomes `precision_metric`, because `precision` is the run's floating-point precision.
    suffixed = {name: f"{name}_metric" for name in runs.columns if name != "run_id"}
    frame = frame.rename(columns=suffixed)
    frame["run_id"] = frame["run_id"].astype(str)
    return frame


def _check_runs_are_known(listing: Listing, table: str, packed: set[str]) -> None:
    """Raise a DamagedFileError if a file of `table` belongs to a run that `runs` lacks."""
    known_ids = packed | {file.run_id for file in listing.run_files["runs"]}
    for file in listing.run_files[table]:
        if file.run_id not in known_ids:
            run_folder = file.path.rpartition("/")[0]
            raise DamagedFileError(
                f"{file.path}: these results belong to a run that is missing from the runs table; "
                f"remove {run_folder} to rerun it"
            )


def _rows(
    listing: Listing,
    table: str,
    packed: Collection[str],
    run_ids: Collection[str],
    columns: Sequence[str] = (),
) -> list[pa.Table]:
    """Read a result table's rows for the given runs.

    Runs in `packed` are read from multi-run Parquet files, and the others from their own files.
    """
    wanted = set(packed) & set(run_ids)
    paths = list(listing.packs[table].values()) if wanted else []
    packs = read(listing.system, table, paths, columns)
    # Filter once after concatenating; filtering each pack would take quadratic time.
    rows = [select_runs(concatenate_tables(decode_run_ids(packs)), wanted)] if packs else []
    unpacked = without_overlaps(listing.run_files[table], set(run_ids) - set(packed))
    return rows + decode_run_ids(read(listing.system, table, unpacked, columns))


def _with_run_positions(frame: pd.DataFrame, runs: pd.DataFrame) -> pd.DataFrame:
    """Return `frame` with the column `_RUN_POSITION`, which locates each row's run in `runs`."""
    position_of_run = dict(zip(runs["run_id"], range(len(runs)), strict=True))
    return frame.assign(**{_RUN_POSITION: frame["run_id"].map(position_of_run)})


def _join_runs(frame: pd.DataFrame, runs: pd.DataFrame, columns: list[str]) -> pd.DataFrame:
    """Replace the column `_RUN_POSITION` of `frame` by the columns of each row's run.

    The result begins with `columns`. Any other columns, such as custom metrics, come last.
    """
    import pandas as pd  # The import takes a third of a second, so it is done only when needed.

    # For the positions [0, 0, 1], `take` returns the first run twice, and then the second run.
    positions = frame.pop(_RUN_POSITION).to_numpy(int)
    run_of_each_row = runs.drop(columns="run_id").take(positions)
    extra = [name for name in frame.columns if name not in columns]
    return pd.concat([frame, run_of_each_row.reset_index(drop=True)], axis=1)[columns + extra]


def completed_run_ids(root: Place, sweep: str) -> frozenset[str]:
    """Return the IDs of a sweep's completed runs, excluding any with missing result rows."""
    return _retry_read(lambda: _completed(list_results(*folder_of(root, sweep))))


def _completed(listing: Listing) -> frozenset[str]:
    rows, packed = _runs(listing, ["run_id", "status", "steps"])
    runs = rows.filter(pc.equal(rows["status"], "completed"))
    steps = dict(zip(runs["run_id"].to_pylist(), runs["steps"].to_pylist(), strict=True))

    def aggregate_rounds(table: str, function: str, run_ids: set[str]) -> dict[str, int]:
        """Apply an Arrow aggregate function to each run's `round` column, if the run has rows."""
        tables = _rows(listing, table, packed, run_ids, ["run_id", "round"])
        if not tables:
            return {}
        by_run = concatenate_tables(tables).group_by("run_id").aggregate([("round", function)])
        values = by_run[f"round_{function}"].to_pylist()
        return dict(zip(by_run["run_id"].to_pylist(), values, strict=True))

    # `steps` is each run's number of rounds. All of them must be in the `rounds` table.
    num_rounds = aggregate_rounds("rounds", "count_distinct", set(steps))
    with_all_rounds = {run_id for run_id in steps if num_rounds.get(run_id, 0) == steps[run_id]}
    # The `clients` table must have the evaluation of the last round.
    last_evaluated = aggregate_rounds("clients", "max", with_all_rounds)
    return frozenset(
        run_id for run_id in with_all_rounds if last_evaluated.get(run_id, 0) == steps[run_id]
    )


def has_rounds(root: Place, sweep: str, run_id: str, last: int) -> bool:
    """Return whether a run's stored results are complete up to the round `last`.

    The `rounds` table must have rounds 1 to `last`, and the `clients` table must have round `last`.
    """
    system, folder = folder_of(root, sweep)
    run_folder = f"{folder}/{LIVE}/{run_id}"
    if not list_live_files(system, run_folder, "runs"):  # The run may have been packed.
        return run_id in completed_run_ids(root, sweep)
    # Each file holds the rounds `file.first` to `file.last`, and the files come in that order.
    covered = 0  # Rounds 1 to `covered` are stored without a gap.
    for file in without_overlaps(list_live_files(system, run_folder, "rounds"), [run_id]):
        if file.first == covered + 1:
            covered = file.last
    clients = list_live_files(system, run_folder, "clients")
    return covered >= last and any(file.first <= last <= file.last for file in clients)


def sweeps(root: Place) -> list[str]:
    """Return the sorted names of the sweeps under `root`. Raise StoreError if it is missing."""
    system, folder = files.locate(root)
    with files.as_store_error(folder):
        entries = system.get_file_info(fs.FileSelector(folder))
        names = sorted(info.base_name for info in entries if info.type == fs.FileType.Directory)
    return [name for name in names if name[0] not in "._" and is_sweep(join(root, name))]


def tables(folder: Place) -> list[str]:
    """Return the names of the result tables, such as "rounds", that exist in a sweep's folder."""
    system, path = files.locate(folder)
    with files.as_store_error(path):
        infos = system.get_file_info([f"{path}/{name}" for name in SCHEMAS])
    return [n for n, info in zip(SCHEMAS, infos, strict=True) if info.type == fs.FileType.Directory]


def is_sweep(folder: Place) -> bool:
    """Return whether a folder holds the results of one sweep."""
    system, path = files.locate(folder)
    # A sweep has files in runs/, the folder of its `runs` table, or folders of runs in _live/.
    # `entries` collects the names of everything that lies directly inside these two folders.
    entries = set()
    for name in ("runs", LIVE):
        with files.as_store_error(path):
            selector = fs.FileSelector(f"{path}/{name}", allow_not_found=True)
            entries |= {info.base_name for info in system.get_file_info(selector)}
    # If runs/runs/ or runs/_live/ exists, then runs/ is not a table, but a sweep that is called
    # "runs". In that case, `folder` is the parent of all sweeps, such as results/.
    if entries & {"runs", LIVE}:
        return False
    return bool(entries - {ALL_COLUMNS})  # The file `ALL_COLUMNS` has a schema, but no results.
