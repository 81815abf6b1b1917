"""Read results written by the first release (a9610d0), and migrate them to the current format.

Reading leaves the files untouched. A sweep that resumes in such a folder migrates one run at a
time, and writes the new copy before deleting the old one.

A sweep's results are Parquet tables, of which `runs` has one row per run. The first release wrote
them to TABLE/run_id=ID/. A run now starts in the subfolder `LIVE`, and is later merged into a
"pack", whose files hold several runs.

The functions that take `original` are adapters: `@backward_compatible` calls them in place of the
decorated function, which it passes as `original`.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
from pyarrow import fs

from fedscale.compat import clusters, settings
from fedscale.compat.calls import upgrade_configuration
from fedscale.compat.decorators import warn_once
from fedscale.compat.older_runs import match_older_runs
from fedscale.part import ConfigError
from fedscale.records import checkpoint, files, journal, packs
from fedscale.records.listing import (
    ALL_COLUMNS,
    LIVE,
    Listing,
    RunFile,
    folder_of,
    list_results,
    without_overlaps,
)
from fedscale.records.schemas import unify_schemas, update_run_row
from fedscale.records.tables import concatenate_tables, read_file

if TYPE_CHECKING:
    from fedscale.config import RunConfig

ENTRIES = {
    "stats.": "sent.stats.",
    "kept.steps": "kept.moments.0.steps",
    "kept.moment.0.": "kept.moments.0.{}.",
    "kept.moment.1.": "kept.moments.0.v.",
}
"""Old → current prefix of checkpoint tensors. `{}` is "m" for Adam and "b" otherwise."""


def runs(original: Any, *args: Any) -> tuple[pa.Table, set[str]]:
    """Read the table of stored runs, updating column and method names written by older releases."""
    rows, packed = original(*args)
    names = rows.column_names
    # The `REUSED` keys, such as `server.lr`, meant distillation in the first release and mean the
    # server optimizer now. Their columns are set aside, because `_merge_old_column` drops them.
    server_columns = {key: rows[key] for key in settings.REUSED if key in names}
    retired_keys = settings.RENAMED.keys() - settings.REUSED
    has_old_columns = not retired_keys.isdisjoint(names)
    # Rows of several releases may be mixed. The "config" column, a JSON text, tells them apart.
    may_mix_releases = "config" in names and has_old_columns

    is_first_release = pa.scalar(value=False)
    if may_mix_releases:
        is_first_release = pa.array(
            [settings.is_first_release(settings.parse_config(t.as_py())) for t in rows["config"]]
        )
        for old_name, new_name in settings.METHODS.items():
            matching = pc.and_(is_first_release, pc.equal(rows["method"], old_name))
            if pc.any(matching).as_py():
                warn_once(
                    f"the method stored as {old_name} in these results is now called {new_name}"
                )
                rows = _set_column(rows, "method", pc.if_else(matching, new_name, rows["method"]))
    for old_key in (*settings.RENAMED, *settings.OLD_SELECTORS):
        has_only_current_meaning = old_key in server_columns and not has_old_columns
        if old_key in names and not has_only_current_meaning:
            rows = _merge_old_column(rows, old_key, is_first_release)
    if may_mix_releases:
        rows = _restore_server_columns(rows, server_columns, is_first_release)
    return clusters.columns(rows), packed


def _merge_old_column(rows: pa.Table, old_key: str, is_first_release: Any) -> pa.Table:
    """Drop the column `old_key`, and move the first release's values to the current column.

    An old value usually fills only a gap. An old selector, such as `server.name`, chose the class
    of a component, and overrides the current column unless it has its neutral value.
    """
    old_values = rows[old_key]
    new_key = settings.current_key(old_key)
    is_selector = old_key in settings.OLD_SELECTORS
    applies = is_first_release
    if is_selector:
        _, neutral = settings.OLD_SELECTORS[old_key]
        applies = pc.and_(is_first_release, pc.not_equal(old_values, neutral))
    null = pa.scalar(None, old_values.type)
    values = pc.if_else(pc.fill_null(applies, fill_value=False), old_values, null)
    if new_key in rows.column_names:
        current = rows[new_key].cast(values.type, safe=False)
        # `coalesce` takes the first value that is not null.
        values = pc.coalesce(values, current) if is_selector else pc.coalesce(current, values)
    return _set_column(rows.drop_columns(old_key), new_key, values)


def _restore_server_columns(
    rows: pa.Table, server_columns: Mapping[str, Any], is_first_release: Any
) -> pa.Table:
    """Append the `server.*` columns again for the runs in which they set a server optimizer."""
    has_server = pa.array(
        ["server" in settings.parse_config(text.as_py()) for text in rows["config"]]
    )
    has_server_optimizer = pc.and_not(has_server, is_first_release)
    if pc.any(has_server_optimizer).as_py():
        for key, values in server_columns.items():
            rows = rows.append_column(key, pc.if_else(has_server_optimizer, values, None))
    return rows


def _set_column(rows: pa.Table, name: str, values: Any) -> pa.Table:
    place = rows.schema.get_field_index(name)
    return rows.append_column(name, values) if place < 0 else rows.set_column(place, name, values)


def write_columns(
    original: Any, system: fs.FileSystem, folder: str, table: str, columns: pa.Schema
) -> None:
    """Write the schema files that tell external Parquet readers a result table's columns.

    The columns of runs that are still stored in an older release's format are included.
    """
    place = f"{folder}/{table}"
    if system.get_file_info(f"{place}/{ALL_COLUMNS}").type == fs.FileType.NotFound:
        chosen = fs.FileSelector(place, recursive=True, allow_not_found=True)
        matching = [info.path for info in system.get_file_info(chosen) if "/run_id=" in info.path]
        paths = [path for path in matching if path.endswith(".parquet")]
        columns = unify_schemas(
            [columns, *(pq.read_schema(path, filesystem=system) for path in paths)]
        )
    original(system, folder, table, columns)


def pack(original: Any, ledger: Any, console: Any, run_ids: Any = None) -> None:
    """Merge a sweep's per-run result files, first converting any that have an old format."""
    # `lost` means that another process has taken over the folder; `place` is (root, sweep).
    if run_ids is None and not ledger.lost:
        with suppress(files.StoreError):  # the next read reports the error
            upgrade(*ledger.place)
    original(ledger, console, run_ids)


def upgrade(root: str, sweep: str) -> None:
    """Convert a sweep saved by the first release to the current file format and run IDs.

    A run is left as it is if its settings are no longer valid or its method has since been
    corrected.

    Raises:
        StoreError: a file cannot be read or written.
    """
    system, folder = folder_of(root, sweep)
    listing = list_results(system, folder)
    run_files = listing.run_files["runs"]
    # The runs that have the current format are either live or packed.
    live = {file.run_id: file for file in run_files if f"/{LIVE}/" in file.path}
    old_files = [file for file in run_files if file.run_id not in live]
    packed = set[str]().union(*packs.members(listing).values()) if old_files else set()
    for file in old_files:
        (row,) = read_file(system, "runs", file).to_pylist()
        with suppress(ConfigError):
            run = upgrade_configuration(settings.parse_config(row["config"]))
            if any(part.correction for part in run.parts):
                continue  # a bug fix has changed its results, so it is rerun
            if run.run_id not in packed | live.keys():
                _move_checkpoint(root, sweep, file.run_id, run)
                _write_rows(listing, file.run_id, row, run)
            elif run.run_id in packed or row["start"] != _start_time(system, live[run.run_id]):
                continue  # a newer run already has this ID
            # The run now has a copy: the one written above, or a live run with the same start time,
            # which an interrupted migration left. Its old files can be deleted.
            for table in packs.ORDER:
                files.remove_folder(system, f"{folder}/{table}/run_id={file.run_id}")
    searches = journal.read(files.join(root, sweep))
    # The journal stores hyperparameter searches. This key marks those of the first release.
    if any("local.optimizer" in search["about"] for search in searches):
        journal.write(files.join(root, sweep), [_upgrade_search(search) for search in searches])


def _start_time(system: fs.FileSystem, file: RunFile) -> str:
    return str(read_file(system, "runs", file)["start"][0].as_py())


def _write_rows(listing: Listing, old: str, row: Mapping[str, Any], run: RunConfig) -> None:
    """Copy the result tables stored under the run ID `old` to the current ID of `run`.

    The `runs` table is written last, so an interrupted copy does not count as a stored run.
    """
    rows = dict[str, pa.Table]()
    system = listing.system
    for table in packs.ORDER[:-1]:  # all tables but `runs`
        own_files = without_overlaps(listing.run_files[table], [old])
        if own_files:
            rows[table] = concatenate_tables([read_file(system, table, file) for file in own_files])
    run_row = update_run_row(row, method=run.method, config=run.json_text())
    # Keep the old columns for programs that read the Parquet files directly.
    for name in settings.RENAMED | settings.OLD_SELECTORS:
        if row.get(name) is not None:
            run_row = run_row.append_column(name, pa.array([row[name]]))
    folder = f"{listing.folder}/{LIVE}/{run.run_id}"
    packs.unpack_run(system, folder, old, {**rows, "runs": run_row}, run.run_id)


def _move_checkpoint(root: str, sweep: str, old: str, run: RunConfig) -> None:
    """Move a checkpoint from the run ID `old` to the current ID, updating old tensor names."""
    place = files.join(root, sweep)
    saved = checkpoint.read(place, old)
    if saved is None:
        return
    first_moment = "m" if run.optimizer and run.optimizer.display_name == "adam" else "b"
    # With `carry`, clients keep their optimizer's state, named "kept.…", between rounds.
    carried = run.optimizer is not None and run.optimizer.carry
    payload = {}
    for name, value in saved.payload.items():
        if name.startswith("kept.") and not carried:
            continue  # This state would be reset anyway.
        old_prefix = next((prefix for prefix in ENTRIES if name.startswith(prefix)), "")
        new_prefix = ENTRIES.get(old_prefix, "").format(first_moment)
        payload[new_prefix + name.removeprefix(old_prefix)] = value
    checkpoint.write(root, sweep, run.run_id, replace(saved, payload=payload))
    checkpoint.remove(root, sweep, old)


def _upgrade_search(search: Mapping[str, Any]) -> dict[str, Any]:
    """Return a stored hyperparameter search with old setting keys replaced by current ones."""
    about = search["about"]
    if "local.optimizer" not in about:
        return dict(search)
    # `about` mixes the settings of the search with those of its runs.
    search_keys = ("metric", "seeds", "mode", "space")
    run = upgrade_configuration(
        {key: value for key, value in about.items() if key not in search_keys}
    )
    space = {settings.current_key(key): axis for key, axis in about["space"].items()}
    # An "ask" event holds the hyperparameters that were proposed for a trial.
    events = [
        [kind, number, settings.translate_keys(value) if kind == "ask" else value]
        for kind, number, value in search["events"]
    ]
    search_settings = {key: about[key] for key in search_keys} | {"space": space}
    return {"about": {**run.content(), **search_settings, "seed": about["seed"]}, "events": events}


def skip_completed(original: Any, plan: Any, console: Any) -> Any:
    """Skip a sweep's completed runs, including those that older releases stored under other IDs."""
    if not plan.request.fresh:
        root, sweep = plan.ledger.place
        # `plan.every` lists the planned runs, and `plan.recorded()` reads the stored `runs` table.
        for message in match_older_runs(root, sweep, plan.every, plan.recorded()):
            console.print(message)
    return original(plan, console)
