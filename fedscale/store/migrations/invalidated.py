"""Find the stored runs to which an entry of `corrections` applies."""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from functools import cache, cached_property, partial
from typing import TYPE_CHECKING, Any

from fedscale.core.install import DISTRIBUTION
from fedscale.store.history import commands
from fedscale.store.io import files
from fedscale.store.migrations import corrections
from fedscale.store.migrations.stored_run import StoredRun, releases
from fedscale.store.parquet import reading
from fedscale.store.parquet.index import RunIndex

if TYPE_CHECKING:
    import pandas as pd


def in_folder(folder: files.Place) -> dict[str, str]:
    """Return why each invalidated run of a sweep does not count, by run ID. It need not exist."""
    if not reading.is_sweep(folder):
        return {}
    return reading.retry_read(lambda: find(folder, *reading.open_runs(folder)))


def find(folder: files.Place, index: RunIndex, runs: pd.DataFrame) -> dict[str, str]:
    """Like `in_folder`, given the sweep's index and its table `runs`."""
    provenance = runs.reindex(columns=["versions", "warnings"]).astype(object).fillna("")
    is_old = [releases(*texts)[0] < corrections.LAST_RELEASE for texts in provenance.to_numpy()]
    if not any(is_old):
        return {}
    old_runs = runs.loc[is_old].drop(columns="config")
    facts = _SweepFacts(folder, index, old_runs["run_id"].tolist())
    read_source = cache(facts.source)
    causes = {}
    for row in old_runs.to_dict("records"):
        run_id = row["run_id"]
        run = StoredRun(_without_nulls(row), read_source, partial(facts.client_sizes, run_id))
        if cause := corrections.cause_of(run):
            causes[run_id] = cause
    return causes


def cause_in_baselines(
    version: str, row: Mapping[str, Any], read_client_sizes: Callable[[], list[int]]
) -> str:
    """Return why a run in a file of baselines does not count, or "". Such a file has no source."""
    versions = json.dumps({DISTRIBUTION: version})
    known = _without_nulls({**row, "versions": versions})
    return corrections.cause_of(StoredRun(known, lambda code: {}, read_client_sizes))


def _without_nulls(row: Mapping[Any, Any]) -> dict[str, Any]:
    return {key: value for key, value in row.items() if value is not None and value == value}


class _SweepFacts:
    """Reads what a sweep has stored besides its table `runs`, once and only if it is needed."""

    def __init__(self, folder: files.Place, index: RunIndex, run_ids: Collection[str]) -> None:
        self._folder = folder
        self._index = index
        self._run_ids = run_ids

    @cached_property
    def _commands(self) -> list[commands.Command]:
        return commands.COMMANDS.read(self._folder)

    def source(self, code: str) -> dict[str, str]:
        """Return the text of the component with this hash by path, or {} unless it is complete."""
        for command in self._commands:
            source = command.sources.get(code)
            # Without a reference, a script may have passed layers or functions to the component.
            if source and source.reference and not (source.edited or source.ignored):
                with suppress(files.StoreError):  # The user may have deleted the source.
                    contents = commands.read_files(self._folder, [source])
                    return {path: text.decode(errors="replace") for path, text in contents.items()}
        return {}

    @cached_property
    def _sizes_by_run(self) -> dict[str, list[int]]:
        rows = reading.read_arrow_table(self._index, "clients", self._run_ids)
        sizes = rows.select(["run_id", "client", "samples"]).to_pandas().dropna()
        by_run = sizes.drop_duplicates(["run_id", "client"]).groupby("run_id", observed=True)
        return {str(run_id): samples.tolist() for run_id, samples in by_run["samples"]}

    def client_sizes(self, run_id: str) -> list[int]:
        """Return the number of training samples of each client that a run has evaluated."""
        return self._sizes_by_run.get(run_id, [])
