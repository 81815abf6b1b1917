"""Keep the invalidated runs that a sweep trains again, in its subfolder `_invalidated`.

The subfolder is laid out like a sweep, so `fedscale.load` and `load_run` read it. Nothing else
does, and the user may delete it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping

from fedscale.store.checkpoints import checkpoint
from fedscale.store.io import files
from fedscale.store.parquet import packs, reading
from fedscale.store.parquet.index import RunIndex
from fedscale.store.parquet.listing import LIVE, folder_of, list_results
from fedscale.store.parquet.tables import concatenate_tables
from fedscale.sweep.output.counting import counted

SUBFOLDER = "_invalidated"


def copy_runs(root: str, sweep: str, run_ids: Collection[str]) -> None:
    """Copy the results and checkpoints of stored runs to the sweep's subfolder."""
    if not run_ids:
        return
    target = f"{sweep}/{SUBFOLDER}"
    system, target_folder = folder_of(root, target)
    listing = list_results(*folder_of(root, sweep))
    index = RunIndex.read_undamaged(listing, columns=())
    for pack_name, packed_ids in index.by_pack(run_ids).items():
        tables = packs.read_pack(listing, pack_name)
        for run_id in packed_ids:
            packs.unpack_run(system, f"{target_folder}/{LIVE}/{run_id}", run_id, tables)
    for copy in index.unpacked(run_ids):
        results = index.read_own_files(copy)
        # The table `runs` comes first, because rows without it would make the folder unreadable.
        tables = {name: concatenate_tables(parts) for name, parts in results.items() if parts}
        packs.unpack_run(system, f"{target_folder}/{LIVE}/{copy.run_id}", copy.run_id, tables)
    for run_id in counted(run_ids, "keeping invalidated runs"):
        checkpoint.copy(root, sweep, target, run_id)
    if reading.is_sweep(files.join(root, target)):
        packs.pack(root, target)


def describe(causes: Mapping[str, str], folder: str, *, trains: bool) -> list[str]:
    """Return a line for each reason why a command does not reuse stored runs."""
    kept = files.display_path(files.join(folder, SUBFOLDER))
    consequence = "are not reported; train them again by repeating the command without --no-train"
    if trains:
        consequence = f"are trained again from the start; their old results move to {kept}"
    return [
        f"{count} stored run(s) may be wrong, because {cause}, and {consequence}"
        for cause, count in Counter(causes.values()).items()
    ]
