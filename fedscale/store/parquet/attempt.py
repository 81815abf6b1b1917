"""Write the results of one attempt to train a run.

An attempt writes only files whose names contain its ID. One that resumes a run first
copies its predecessor's checkpoint and rows. A predecessor that is still alive, for example on a
node that was suspended, can thus only change files that readers ignore (`_index`).
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from operator import itemgetter
from typing import Any

import pyarrow.compute as pc

from fedscale.store.checkpoints import checkpoint, checkpoint_files
from fedscale.store.checkpoints.checkpoint_files import CheckpointFiles
from fedscale.store.copying import drop_rounds_after
from fedscale.store.io import files
from fedscale.store.parquet import packs, reading, store
from fedscale.store.parquet.index import ATTEMPT
from fedscale.store.parquet.listing import LIVE, folder_of, list_live_files, result_file_name
from fedscale.store.parquet.schemas import ROW_KEYS, check_names, update_run_row
from fedscale.store.parquet.tables import concatenate_tables, read_file, write

_COUNTER_DIGITS = 12


def _next_id(previous: str) -> str:
    """Return a unique ID that sorts after `previous`, whatever the machines' clocks say.

    The time only orders attempts that know nothing of each other, as in two copies of a folder.
    """
    after_previous = int(previous[:_COUNTER_DIGITS] or "0", 16) + 1
    counter = max(after_previous, time.time_ns() // 1_000_000)
    return f"{counter:0{_COUNTER_DIGITS}x}{secrets.token_hex(4)}"


class Attempt:
    """The writer of one attempt's rows. With an empty `root`, it stores nothing."""

    def __init__(
        self, root: str, sweep: str, run_id: str, resume: bool, after: str | None = None
    ) -> None:
        """Register a new attempt; with `resume`, it takes over the run's stored progress.

        `after` is the ID of the last attempt whose progress is outdated, if there is one.
        """
        self.root = root
        self.sweep = sweep
        self.run_id = run_id
        self.id = ""
        self.resumes = False
        """Whether the attempt starts with a checkpoint."""
        self._writes = bool(root)
        if not root:
            return
        check_names(sweep, run_id)
        self._system, self._folder = folder_of(root, sweep)
        self._run_folder = f"{self._folder}/{LIVE}/{run_id}"
        reading.retry_read(lambda: self._begin(resume, after))

    def _begin(self, resume: bool, after: str | None) -> None:
        place = files.join(self.root, self.sweep)
        earlier_ids = checkpoint_files.attempts(self._system, self._folder, self.run_id)
        self.id = _next_id(max(earlier_ids[-1], after or ""))
        own_files = CheckpointFiles(place, self.run_id, self.id)
        own_files.register()
        usable_ids = checkpoint_files.later_than(after, earlier_ids)
        if resume and (source := checkpoint.find(place, self.run_id, usable_ids)):
            self._take_over(source, own_files)

    def _take_over(self, source: CheckpointFiles, own_files: CheckpointFiles) -> None:
        """Copy another attempt's checkpoint and its rows up to that round, if all are intact."""
        # The checkpoint is read first, because the rows are written before it.
        main_file, _ = source.read_main_file()
        saved = checkpoint.parse(main_file, source.shard_folder)
        if main_file is None or saved is None or not saved.round:
            return
        found = reading.copy_with_rounds(source, saved.round)
        if found is None:
            return
        index, copy = found
        if copy.status == "completed" and copy.steps == saved.round:
            files.remove(own_files.folder, own_files.marker)
            self.id = copy.attempt
            self._writes = False  # Nothing is left to train, so the stored result stays as it is.
        else:
            shards = saved.shards.rows | saved.shards.facts | saved.shards.best
            try:
                own_files.take_over(source, main_file, shards)
                self._copy_rows(index.read_own_files(copy), saved.round)
            except files.StoreError:
                with suppress(files.StoreError):  # Retries must not fill a disk with copies.
                    own_files.remove()
                raise
            if copy.status in ("failed", "stopped"):  # That attempt has certainly ended.
                source.remove()
        self.resumes = True

    def _copy_rows(self, results: packs.Rows, last_round: int) -> None:
        drop_rounds_after(results, last_round)
        tables = {name: concatenate_tables(results[name]) for name in packs.ORDER if results[name]}
        (row,) = tables["runs"].to_pylist()
        tables["runs"] = update_run_row(row, status="running", reason="", **{ATTEMPT: self.id})
        # The record comes last, so this attempt counts only once it has all rows.
        packs.unpack_run(self._system, self._run_folder, self.run_id, tables)

    def write_record(self, record: Mapping[str, Any]) -> None:
        """Save the attempt's row of the `runs` table."""
        if self._writes:
            store.write_run(self.root, self.sweep, {**record, ATTEMPT: self.id})

    def write_rows(self, table: str, rows: Sequence[Mapping[str, Any]]) -> None:
        """Save rows as `store.write_rows` does. Rounds may only be repeated in the same groups."""
        if not self._writes:
            return
        arrow_rows, first, last = store.checked_rows(self.run_id, table, rows)
        if self._system.type_name == "local":  # Elsewhere, this hint is not worth a request.
            store.require_record(self._system, self._run_folder, self.id)
        name = result_file_name(table, self.id, first, last)
        write(self._system, f"{self._run_folder}/{name}", arrow_rows)

    def amend_last_round(self, table: str, rows: Sequence[Mapping[str, Any]]) -> None:
        """Change values in the last round that the attempt has taken over.

        Each of the `rows` has the columns that identify it, and those that change.
        """
        own_files = list_live_files(self._system, self._run_folder, table)
        (file,) = (file for file in own_files if file.attempt == self.id)
        stored = read_file(self._system, table, file)
        is_last = pc.field("round") == file.last
        row_key = itemgetter(*ROW_KEYS[table])
        changes = {row_key(row): row for row in rows}
        last_rows = stored.filter(is_last).drop_columns("run_id").to_pylist()
        amended = [{**row, **changes[row_key(row)]} for row in last_rows]
        new_rows, _, _ = store.checked_rows(self.run_id, table, amended)
        write(self._system, file.path, concatenate_tables([stored.filter(~is_last), new_rows]))
