"""Read the rows that `fedscale.load` returns, with warnings about those that could mislead."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from numbers import Real
from typing import TYPE_CHECKING, Any

from fedscale.store import conflicts, current
from fedscale.store.current import (
    COLUMN,
    IN_TABLES,
    OTHER_ROUNDS,
    SUPERSEDED,
    UNSELECTED,
    StoredSweep,
)
from fedscale.store.history import reruns
from fedscale.store.io import files
from fedscale.store.io.files import Place
from fedscale.store.parquet import reading
from fedscale.store.parquet.frames import UnknownColumnError, as_list, filter_rows, parse_filter
from fedscale.store.parquet.schemas import SCHEMAS
from fedscale.store.searches import trials

if TYPE_CHECKING:
    import pandas as pd

Selector = Callable[[StoredSweep, Mapping[str, Any]], "pd.DataFrame"]
"""Returns a sweep's rows that match a filter, including those of superseded runs."""
AS_IN_TABLES = [*IN_TABLES]
"""A default filter on `version_status`. Unlike a user's filter, it reports what it leaves out."""
_LAST = ("last", -1)
_USE_FINAL = 'for the final scores, call fs.load(folder, "final")'


def read(
    place: Place, select: Selector, where: Mapping[str, Any], replaced: bool
) -> tuple[pd.DataFrame, list[str]]:
    """Return the rows of a sweep or of a folder of sweeps, and the distinct warnings."""
    if names := _sweeps_inside(place):
        rows, notes = _load_sweeps(place, names, select, where, replaced)
    else:
        rows, notes = _load_sweep(place, select, where, replaced)
    notes += conflicts.namesakes(rows).values()
    if "scale" not in where:
        notes += _scale_notes(rows)
    return rows, [*dict.fromkeys(notes)]


def stored_rows(table: str, sweep: StoredSweep, where: Mapping[str, Any]) -> pd.DataFrame:
    """Select rows of a stored table. The round "last", or -1, is each run's last one there."""
    has_rounds = "round" in SCHEMAS[table].names
    wanted = as_list(where.get("round", [])) if has_rounds else []
    is_window = _is_window(where.get("round"), wanted)
    numbers = [value for value in wanted if value not in (["last"] if is_window else _LAST)]
    for value in numbers:
        if not isinstance(value, Real) or (value < 0 and not is_window):
            raise ValueError(
                f'where: round={value!r} is not a round; use a number or "last" or, {_USE_FINAL}'
            )
    if len(numbers) == len(wanted):
        return sweep.select(table, where, replaced=True)
    # Filters on other results, such as the phase, must not change which round is the last.
    of_runs = {key: value for key, value in where.items() if key in sweep.runs}
    of_rows = {key: value for key, value in where.items() if key not in (*of_runs, "round")}
    rows = sweep.select(table, of_runs, replaced=True)
    is_last = rows["round"] == rows.groupby("run_id")["round"].transform("max")
    return filtered(rows[is_last | rows["round"].isin(numbers)], table, of_rows)


def asks_for_last(rounds: object) -> bool:
    """Return whether a filter on the round selects each run's last one."""
    wanted = as_list(rounds)
    return "last" in wanted or (-1 in wanted and not _is_window(rounds, wanted))


def _is_window(rounds: object, wanted: Sequence[object]) -> bool:
    """Return whether a filter reaches from below the first round, so that -1 is just a number."""
    numbers = [float(value) for value in wanted if isinstance(value, Real)]
    if not numbers or max(numbers) < 0:
        return False
    return isinstance(rounds, range) or min(numbers) < -1


def filtered(rows: pd.DataFrame, table: str, where: Mapping[str, Any]) -> pd.DataFrame:
    """Apply a filter to rows that have been loaded."""
    wanted = parse_filter(where, table, [*rows.columns])
    return filter_rows(rows, wanted).reset_index(drop=True)


def _scale_notes(rows: pd.DataFrame) -> list[str]:
    scales = sorted(rows["scale"].dropna().unique()) if "scale" in rows else []
    if len(scales) < 2:
        return []
    return [
        f"these rows mix the scales {' and '.join(scales)}, whose scores are not comparable; pass "
        f"where={{'scale': {scales[-1]!r}}}, or group by the column scale"
    ]


def _round_notes(sweep: StoredSweep, run_ids: list[str], wanted: list[Any]) -> list[str]:
    """Warn if a filter seems to ask for the final round, but gets another one."""
    if len(wanted) != 1:
        return []
    columns = ["run_id", "status", "rounds", "steps", "early_stopping.name"]
    runs = sweep.runs.reindex(columns=columns)
    runs = runs[runs["run_id"].isin(run_ids)]
    if wanted[0] in _LAST:
        is_other = runs["status"].ne("completed") | runs["early_stopping.name"].notna()
        cause = "they have not completed or use early stopping"
    else:
        is_other = runs["rounds"].eq(wanted[0]) & runs["steps"].gt(runs["rounds"])
        cause = "they store more rounds than the setting rounds counts"
    if not is_other.any():
        return []
    return [
        f"round={wanted[0]!r} does not select the result of {is_other.sum()} of these runs, "
        f"because {cause}; {_USE_FINAL}"
    ]


def _sweeps_inside(place: Place) -> list[str]:
    """Return the sweeps in a results folder, without tuning trials; [] for any other place."""
    try:
        names = [] if reading.is_sweep(place) else reading.sweeps(place)
    except files.MissingResultError:
        return []
    return trials.without_trial_folders(place, names)


def _load_sweep(
    folder: Place, select: Selector, where: Mapping[str, Any], replaced: bool
) -> tuple[pd.DataFrame, list[str]]:
    """Return a sweep's rows, and the warnings about the stale and unselected runs among them."""
    is_default = where.get(COLUMN, AS_IN_TABLES) is AS_IN_TABLES
    names_length = "rounds" in where or "run_id" in where or not is_default
    with_default_statuses = dict(where)
    if names_length and where.get(COLUMN) is AS_IN_TABLES:
        with_default_statuses[COLUMN] = [*IN_TABLES, OTHER_ROUNDS]

    def attempt() -> tuple[pd.DataFrame, list[str]]:
        sweep = StoredSweep(folder)
        rows = select(sweep, with_default_statuses)
        omitted_statuses = [] if names_length else [OTHER_ROUNDS]
        # A filter for one evaluation setting gets its runs, even if they were repeated since.
        may_mix = reruns.may_have_versions(sweep.runs) or reruns.evaluation_varies(rows)
        if may_mix or sweep.was_edited or sweep.retired:
            omitted_statuses.append(SUPERSEDED)
        omitted_ids = []
        if not replaced and (is_omitted := rows[COLUMN].isin(omitted_statuses)).any():
            omitted_ids = rows.loc[is_omitted, "run_id"].unique().tolist()
            rows = rows[~is_omitted].reset_index(drop=True)
        # Only the table "runs" has this column. It has no results, so it lists invalidated runs.
        has_results = "config" not in rows
        if has_results and sweep.invalidated and not replaced:
            is_invalidated = rows["run_id"].isin(list(sweep.invalidated))
            omitted_ids += rows.loc[is_invalidated, "run_id"].unique().tolist()
            rows = rows[~is_invalidated].reset_index(drop=True)
        if where.get(COLUMN) is AS_IN_TABLES and len(sweep.left_out):
            of_runs = {key: where[key] for key in where if key in sweep.runs and key != COLUMN}
            omitted_ids = sweep.select("runs", of_runs, replaced=True)["run_id"].tolist()
        run_ids = rows["run_id"].unique().tolist()
        omitted_ids = list(set(omitted_ids).difference(run_ids))
        notes = [f"stale results: {note}" for note in sweep.stale_notes(run_ids)]
        notes += conflicts.notes(sweep, run_ids)
        notes += conflicts.left_out(sweep, omitted_ids)
        notes += conflicts.losses(sweep)
        notes += _round_notes(sweep, run_ids, as_list(where.get("round", [])))
        unselected = rows.loc[rows[COLUMN] == UNSELECTED, "run_id"].nunique()
        if unselected and not replaced and COLUMN not in where:
            notes.append(
                f"tuning has not selected {unselected} of these runs of '{sweep.name}', so its "
                f"tables leave them out; to do the same, pass where={{'{COLUMN}': {[*IN_TABLES]}}}"
            )
        return rows, notes

    return reading.retry_read(attempt)


def _load_sweeps(
    root: Place, names: Sequence[str], select: Selector, where: Mapping[str, Any], replaced: bool
) -> tuple[pd.DataFrame, list[str]]:
    """Concatenate the rows and notes of the sweeps that have all columns in `where`."""
    import pandas as pd

    filters = dict(where)
    chosen = as_list(filters.pop("sweep", names))
    frames = []
    folders = []
    notes = []
    failure = ValueError(f"where: no sweep is named {chosen}; choose from {', '.join(names)}")
    for name in [name for name in names if name in chosen]:
        try:
            rows, of_sweep = _load_sweep(files.join(root, name), select, filters, replaced)
        except UnknownColumnError as error:
            failure = error
            continue
        frames.append(rows.assign(sweep=name))
        folders.append(files.join(root, name))
        notes += of_sweep
    if not frames:
        raise failure
    frames = current.with_common_hashes(folders, frames)
    return pd.concat([rows for rows in frames if len(rows)] or frames, ignore_index=True), notes
