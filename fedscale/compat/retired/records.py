"""Released functions that write packs and select stored runs."""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING

from pyarrow import fs

from fedscale.records import _reruns, _versions, files
from fedscale.records._lineages import Lineages
from fedscale.records._pack_lock import exclusive
from fedscale.records.listing import LIVE, RunFile
from fedscale.records.packs import ORDER, Rows
from fedscale.records.tables import concatenate_tables, read_file, select_runs, write, write_columns

if TYPE_CHECKING:
    import pandas as pd


@exclusive()
def write_pack(
    system: fs.FileSystem, folder: str, name: str, there: set[str], ended: dict[str, Rows]
) -> int:
    """Move the runs `ended` into the pack `name`, which keeps only the runs `there`; count them.

    fedscale no longer calls this function, because a merge can overwrite a pack with a fixed name.
    """
    if not ended:
        return 0
    for table in ORDER:
        path = f"{folder}/{table}/{name}"
        parts = [part for results in ended.values() for part in results[table]]
        exists = files.get(system, path) is not None
        if there and exists:
            parts.insert(0, select_runs(read_file(system, table, RunFile(path)), there))
        if any(map(len, parts)):
            rows = concatenate_tables(parts)
            write_columns(system, folder, table, rows.schema)
            write(system, path, rows)
        elif exists:
            with files.as_store_error(path):
                system.delete_file(path)
    for run_id in ended:
        files.remove_folder(system, f"{folder}/{LIVE}/{run_id}")
    return len(ended)


def drop_superseded(runs: pd.DataFrame, preferred: Collection[str] = ()) -> pd.DataFrame:
    """Remove outdated runs from the `runs` table when a configuration was run more than once.

    If a custom component's code changed, only the runs with the newest code are kept, even if they
    cover fewer seeds. Among runs that differ only in how often or on how many samples they were
    evaluated, a completed one is kept: the one that a sweep asked for last, or else the latest.

    Args:
        runs: The `runs` table.
        preferred: The versions that `prefer_code` saved, with the newest last.
    """
    order = list(preferred)
    by_row = _versions.of_runs(runs)
    lineages = Lineages(_versions.with_unrecorded([], runs, by_row, order))
    by_id = dict(zip(runs["run_id"], by_row, strict=True))
    verdict = _reruns.judge(runs, by_id, lineages, order, trials={}, tuned_keys={})
    return runs[runs["run_id"].isin(verdict.kept)]
