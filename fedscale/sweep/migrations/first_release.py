"""Read results written by the first release, 0.1a, and migrate them to the current format.

Reading leaves the files untouched. A sweep that resumes in such a folder migrates one run at a
time, and writes the new copy before deleting the old one.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any

import pyarrow as pa
from pyarrow import fs

from fedscale.config import RunConfig, preset
from fedscale.core.containers.mappings import without
from fedscale.core.part import ConfigError
from fedscale.store.checkpoints import checkpoint
from fedscale.store.io import files
from fedscale.store.migrations import old_settings as settings
from fedscale.store.migrations.old_configs import first_release_preset
from fedscale.store.parquet import packs
from fedscale.store.parquet.listing import (
    LIVE,
    Listing,
    RunFile,
    folder_of,
    list_results,
    without_overlaps,
)
from fedscale.store.parquet.schemas import update_run_row
from fedscale.store.parquet.tables import concatenate_tables, read_file
from fedscale.store.searches import journal


def upgrade(root: str, sweep: str) -> None:
    """Convert a sweep saved by the first release to the current file format and run IDs.

    A run is left as it is if its settings are no longer valid or its method has since been
    corrected.

    Raises:
        StoreError: a file cannot be read or written.
    """
    _upgrade_runs(root, sweep)
    # The journal lists the sweep's hyperparameter searches.
    searches = journal.read(files.join(root, sweep))
    if any(_is_old_search(search) for search in searches):
        journal.write(files.join(root, sweep), [_upgrade_search(search) for search in searches])


def _current_config(tree: Mapping[str, Any]) -> RunConfig:
    return preset(*first_release_preset(tree), [])


def _upgrade_runs(root: str, sweep: str) -> None:
    """Copy each run that has the old file format to the current one, and delete its old files."""
    system, folder = folder_of(root, sweep)
    listing = list_results(system, folder)
    # A run in the current format starts with files of its own in the subfolder `LIVE`, and is later
    # merged into a "pack", whose files hold several runs. Any other per-run file is old.
    run_files = listing.run_files["runs"]
    live_files = {file.run_id: file for file in run_files if f"/{LIVE}/" in file.path}
    old_files = [file for file in run_files if file.run_id not in live_files]
    # `packs.members` returns the set of run IDs in each pack.
    packed_ids = set[str]().union(*packs.members(listing).values()) if old_files else set()
    for file in old_files:
        # A run's ID is a hash of its settings. The old files have the ID `old_id`, whereas the same
        # settings in the current format give `run.run_id`, which another run may already have.
        old_id = file.run_id
        (row,) = read_file(system, "runs", file).to_pylist()
        with suppress(ConfigError):  # A run whose settings are no longer valid is skipped.
            run = _current_config(settings.parse_config(row["config"]))
            if _is_superseded(system, run, row, live_files, packed_ids):
                continue
            # Any files that have the current ID are a copy from an interrupted migration.
            is_already_copied = run.run_id in live_files
            if not is_already_copied:
                _move_checkpoint(root, sweep, old_id, run)
                _write_rows(listing, old_id, row, run)
            for table in packs.ORDER:  # These are the names of all tables.
                files.remove_folder(system, f"{folder}/{table}/run_id={old_id}")


def _is_superseded(
    system: fs.FileSystem,
    run: RunConfig,
    row: Mapping[str, Any],
    live_files: Mapping[str, RunFile],
    packed_ids: set[str],
) -> bool:
    """Return whether a bug fix or a newer run keeps an old run from taking its current ID.

    `run` is the old run's configuration in the current format, and `row` is its stored row of the
    `runs` table.
    """
    # A component's `correction` names a bug fix that has changed its results.
    if any(part.correction for part in run.parts):
        return True
    if run.run_id in packed_ids:  # A pack already holds a run with the current ID.
        return True
    if run.run_id in live_files:
        # The files with the current ID are a copy of the old run if they have the same start time.
        # Otherwise, they belong to a newer run.
        is_copy = row["start"] == _start_time(system, live_files[run.run_id])
        return not is_copy
    return False


def _start_time(system: fs.FileSystem, file: RunFile) -> str:
    return str(read_file(system, "runs", file)["start"][0].as_py())


def _write_rows(
    listing: Listing, old_id: str, stored_row: Mapping[str, Any], run: RunConfig
) -> None:
    """Copy the result tables stored under the run ID `old_id` to the current ID of `run`.

    `stored_row` is the run's row in the `runs` table. That table is written last, so an interrupted
    copy does not count as a stored run.
    """
    tables = dict[str, pa.Table]()
    system = listing.system
    # `packs.ORDER` has the names of all tables and ends with `runs`, which is handled below.
    for table_name in packs.ORDER[:-1]:
        # This selects the run's files, leaving out those whose rounds another file contains.
        own_files = without_overlaps(listing.run_files[table_name], [old_id])
        if own_files:
            file_tables = [read_file(system, table_name, file) for file in own_files]
            tables[table_name] = concatenate_tables(file_tables)
    runs_table = update_run_row(stored_row, method=run.method, config=run.json_text())
    # Keep the old columns for programs that read the Parquet files directly.
    for name in settings.RENAMED | settings.OLD_SELECTORS:
        if stored_row.get(name) is not None:
            runs_table = runs_table.append_column(name, pa.array([stored_row[name]]))
    folder = f"{listing.folder}/{LIVE}/{run.run_id}"
    # `unpack_run` writes the rows of the run `old_id` into `folder`, as one file per table. In
    # these files, the run ID is replaced by `name`.
    packs.unpack_run(system, folder, old_id, {**tables, "runs": runs_table}, name=run.run_id)


ENTRIES = {
    "stats.": "sent.stats.",
    "kept.steps": "kept.moments.0.steps",
    "kept.moment.0.": "kept.moments.0.{}.",
    "kept.moment.1.": "kept.moments.0.v.",
}
"""Maps old prefixes of the tensor names in a checkpoint to the current prefixes.

`{}` stands for the name of the optimizer's first moment buffer. With Adam, for example, the tensor
"kept.moment.0.prompts" becomes "kept.moments.0.m.prompts".
"""


def _current_tensor_name(name: str, first_moment: str) -> str:
    """Return the current name of a tensor in a checkpoint of the first release."""
    for old_prefix, new_prefix in ENTRIES.items():
        if name.startswith(old_prefix):
            return new_prefix.format(first_moment) + name.removeprefix(old_prefix)
    return name


def _move_checkpoint(root: str, sweep: str, old_id: str, run: RunConfig) -> None:
    """Move a checkpoint from the run ID `old_id` to the current ID, updating old tensor names."""
    saved = checkpoint.read(files.join(root, sweep), old_id)
    if saved is None:
        return
    # Adam calls its first moment "m", and the other optimizers call their momentum buffer "b".
    first_moment = "m" if run.optimizer and run.optimizer.display_name == "adam" else "b"
    # With `carry`, clients keep their optimizer's state, named "kept.…", between rounds.
    keeps_optimizer_state = run.optimizer is not None and run.optimizer.carry
    payload = {}
    for name, value in saved.payload.items():
        if name.startswith("kept.") and not keeps_optimizer_state:
            continue  # This state would be reset anyway.
        payload[_current_tensor_name(name, first_moment)] = value
    checkpoint.write(root, sweep, run.run_id, replace(saved, payload=payload))
    checkpoint.remove(root, sweep, old_id)


def _is_old_search(search: Mapping[str, Any]) -> bool:
    """Return whether the first release stored a hyperparameter search."""
    # "about" has the search's settings. Only the first release has the key `local.optimizer`, which
    # later releases call `optimizer.name`.
    return "local.optimizer" in search["about"]


def _upgrade_search(search: Mapping[str, Any]) -> dict[str, Any]:
    """Return a stored hyperparameter search with old setting keys replaced by current ones."""
    if not _is_old_search(search):
        return dict(search)
    stored_settings = search["about"]  # those of the search and those of its runs
    search_keys = ("metric", "seeds", "mode", "space")
    run = _current_config(without(stored_settings, *search_keys))
    space = {settings.current_key(key): axis for key, axis in stored_settings["space"].items()}
    # An "ask" event holds the hyperparameters that were proposed for a trial.
    events = [
        [kind, number, settings.translate_keys(value) if kind == "ask" else value]
        for kind, number, value in search["events"]
    ]
    search_settings = {key: stored_settings[key] for key in search_keys} | {"space": space}
    # `run.content()` returns the settings that determine a run's results. The stored "seed" is that
    # of the search's sampler, and is kept.
    return {
        "about": {**run.content(), **search_settings, "seed": stored_settings["seed"]},
        "events": events,
    }
