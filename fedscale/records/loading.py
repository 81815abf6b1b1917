"""`fedscale.load`: read results into pandas. The module `_current` decides which runs count."""

from __future__ import annotations

import json
import warnings
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from fedscale.compat.decorators import backward_compatible
from fedscale.records import (
    _conflicts,
    _frames,
    _reruns,
    _revisions,
    _trials,
    _versions,
    files,
    reading,
)
from fedscale.records._current import COLUMN, IN_TABLES, SUPERSEDED, UNSELECTED, StoredSweep
from fedscale.records._lineages import Lineages
from fedscale.records.files import Place

if TYPE_CHECKING:
    import pandas as pd

PREFERRED = _reruns.PREFERRED
REPETITION_KEYS = _reruns.REPETITION_KEYS


@backward_compatible("calls.load")
def load(
    path_or_uri: Place,
    table: str = "rounds",
    where: Mapping[str, Any] | None = None,
    *,
    replaced: bool = False,
) -> pd.DataFrame:
    """Load one result table of a sweep as a DataFrame.

    A warning names the stale runs, whose code or data was edited later, and how to rerun them.
    Others count the unselected runs of a tuned sweep, which its reports leave out, and name
    different versions that share a method's name.

    Args:
        path_or_uri: The sweep's folder, such as `results/dfrost_eps` or `s3://bucket/dfrost_eps`.
            A folder of sweeps, such as `results`, gives the rows of each, with the column `sweep`
            and without the validation runs of tuning.
        table: "rounds", "clients", "runs" or "clusters".
        where: Row filter, as column → value or list of values. `{"label": ""}` excludes baseline
            runs.
        replaced: Also return runs that were superseded by a rerun with changed code, data or
            evaluation settings.

    Returns:
        The table, joined with each run's label, method, seed, status, precision and one column per
        setting (null if the run lacks it). Rows are sorted by the settings that vary, then by seed,
        round and client. The column `version_status` is "current", "stale", "unselected" or
        "superseded".

    Raises:
        ValueError: The table or a column in `where` is unknown.
        StoreError: The sweep does not exist or has a damaged file.

    Examples:
        >>> import fedscale as fs
        >>> small = {"backbone.name": "mlp", "data.clients": 4, "data.train_size": 200}
        >>> run = fs.run(fs.preset("fedavg", rounds=2, **small), results="results")
        >>> fs.load("results/runs")["round"].tolist()
        [1, 2]
    """
    reading._check_table(table)
    if names := _sweeps_inside(path_or_uri):
        rows, notes = _load_sweeps(path_or_uri, names, table, where or {}, replaced)
    else:
        rows, notes = _load_sweep(path_or_uri, table, where, replaced)
    for note in dict.fromkeys([*notes, *_conflicts.namesakes(rows).values()]):
        warnings.warn(note, stacklevel=4)  # The decorator adds two frames.
    return rows


def _sweeps_inside(place: Place) -> list[str]:
    """Return the sweeps in a results folder, without tuning trials; [] for any other place."""
    try:
        names = [] if reading.is_sweep(place) else reading.sweeps(place)
    except files.MissingResultError:
        return []
    return _trials.without_trial_folders(place, names)


def _load_sweep(
    folder: Place, table: str, where: Mapping[str, Any] | None, replaced: bool
) -> tuple[pd.DataFrame, list[str]]:
    """Return a sweep's rows, and the warnings about the stale and unselected runs among them."""

    def attempt() -> tuple[pd.DataFrame, list[str]]:
        sweep = StoredSweep(folder)
        rows = sweep.select(table, where, replaced=True)
        # A filter for one evaluation setting gets its runs, even if they were repeated since.
        may_mix = _reruns.may_have_versions(sweep.runs) or _reruns.evaluation_varies(rows)
        if (may_mix or sweep.was_edited) and not replaced:
            rows = rows[rows[COLUMN] != SUPERSEDED].reset_index(drop=True)
        run_ids = rows["run_id"].unique().tolist()
        notes = [f"stale results: {note}" for note in sweep.stale_notes(run_ids)]
        notes += _conflicts.notes(sweep, run_ids)
        notes += _conflicts.losses(sweep)
        unselected = rows.loc[rows[COLUMN] == UNSELECTED, "run_id"].nunique()
        if unselected and not replaced and COLUMN not in (where or {}):
            notes.append(
                f"tuning has not selected {unselected} of these runs of '{sweep.name}', so its "
                f"tables leave them out; to do the same, pass where={{'{COLUMN}': {[*IN_TABLES]}}}"
            )
        return rows, notes

    return reading._retry_read(attempt)


def _load_sweeps(
    root: Place, names: Sequence[str], table: str, where: Mapping[str, Any], replaced: bool
) -> tuple[pd.DataFrame, list[str]]:
    """Concatenate the rows and notes of the sweeps that have all columns in `where`."""
    import pandas as pd

    filters = dict(where)
    chosen = _frames.as_list(filters.pop("sweep", names))
    frames = []
    notes = []
    failure = ValueError(f"where: no sweep is named {chosen}; choose from {', '.join(names)}")
    for name in [name for name in names if name in chosen]:
        try:
            rows, of_sweep = _load_sweep(files.join(root, name), table, filters, replaced)
        except _frames.UnknownColumnError as error:
            failure = error
            continue
        frames.append(rows.assign(sweep=name))
        notes += of_sweep
    if not frames:
        raise failure
    return pd.concat([rows for rows in frames if len(rows)] or frames, ignore_index=True), notes


def prefer_code(folder: Place, configs: Iterable[str]) -> None:
    """Save the code hashes and evaluation settings that a sweep currently uses.

    If the folder has results from several versions of these, `load` prefers the saved version.

    Args:
        folder: The sweep's folder.
        configs: JSON configurations of the sweep's runs.
    """
    versions: set[str] = set()
    for config in configs:
        code_version = RerunKey.of(config).code
        versions.add(code_version)
        evaluation_version = _reruns.evaluation_version(json.loads(config))
        versions.add(evaluation_version)
    if not versions:
        return
    saved = _reruns.read_preferred(folder)
    # The current versions move to the end of the list, which marks them as the most recent.
    earlier = [version for version in saved if version not in versions]
    _revisions.write(folder, PREFERRED, json.dumps(earlier + sorted(versions)).encode())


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
    kept_ids = _reruns.not_replaced(runs, by_id, lineages, order, trials={}, tuned_keys={})
    return runs[runs["run_id"].isin(kept_ids)]


class RerunKey(NamedTuple):
    """A run's settings, seed and code hashes, used to detect reruns of the same experiment."""

    settings: str
    """JSON of the settings that affect the final result, excluding seed and code."""
    seed: int
    code: str
    """JSON of each component's code hash."""

    @staticmethod
    def of(config: str) -> RerunKey:
        """Split a JSON run configuration into its settings, its seed and its code hashes."""
        tree = json.loads(config)
        settings, code = _reruns.split_config(tree)
        return RerunKey(
            json.dumps(settings, sort_keys=True), tree["seed"], json.dumps(code, sort_keys=True)
        )
