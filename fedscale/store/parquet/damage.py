"""Move the unpacked results of runs with a damaged file out of the way, so that they start again.

A damaged pack is only reported, because it holds many finished runs, which a backup may restore.
"""

from __future__ import annotations

from fedscale.store.io import files
from fedscale.store.parquet import packs
from fedscale.store.parquet.listing import LIVE, DamagedFileError, RunFile, list_results
from fedscale.store.parquet.tables import read_file

FOLDER = "_damaged"


def set_aside_damaged(place: files.Place) -> dict[str, str]:
    """Move each attempt's files to `FOLDER` if one is damaged. The caller must hold the lock.

    Return the path of a damaged file by the ID of each affected run.
    """
    system, folder = files.locate(place)
    listing = list_results(system, folder)
    listed = [(table, file) for table in packs.ORDER for file in listing.run_files[table]]
    live = [(table, file) for table, file in listed if packs.is_live(file)]

    def is_damaged(entry: tuple[str, RunFile]) -> bool:
        try:
            read_file(system, *entry)
        except DamagedFileError:
            return True
        except files.MissingResultError:
            pass
        return False

    verdicts = files.map_in_threads(system, is_damaged, live)
    damaged = [file for (_, file), verdict in zip(live, verdicts, strict=True) if verdict]
    attempts = {(file.run_id, file.attempt) for file in damaged}
    affected = [file for _, file in live if (file.run_id, file.attempt) in attempts]
    # The damaged files go last, so that an interrupted call is repeated.
    for file in sorted(affected, key=lambda file: file in damaged):
        name = file.path.removeprefix(f"{folder}/{LIVE}/")
        files.put(system, f"{folder}/{FOLDER}/{name}", files.get(system, file.path) or b"")
        files.delete_path(system, file.path)
    emptied_ids = {file.run_id for file in damaged}
    emptied_ids -= {file.run_id for _, file in live if (file.run_id, file.attempt) not in attempts}
    for run_id in emptied_ids:
        files.remove_folder(system, f"{folder}/{LIVE}/{run_id}")
    return {file.run_id: files.display_path(file.path) for file in damaged}
