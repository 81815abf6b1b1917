"""Read and write a benchmark's stored baselines: tuned hyperparameters and per-seed results.

The file is JSON Lines: a summary, then one line per run. A sweep with `--baselines stored` keeps a
copy in its folder, so that its reports need neither the benchmark nor its code.

`Baselines` holds the contents of the file. `encode_run` converts a run's results for it, and
`as_table` converts them back into the result tables `runs`, `rounds` and `clients`. These have one
row per run, per round, and per evaluated client and round.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from statistics import fmean
from typing import TYPE_CHECKING, Any

from fedscale.core.containers.mappings import without
from fedscale.core.keys import fill_added_settings
from fedscale.core.nested import leaves
from fedscale.store import warning_kinds
from fedscale.store.history import revisions
from fedscale.store.io import files
from fedscale.store.migrations import invalidated
from fedscale.store.searches.tuning import Selection

if TYPE_CHECKING:
    import pandas as pd


NAME = "_baselines.jsonl"
"""The file name of the copy in a sweep's folder."""
STORED = "stored"
"""The column that is true in the rows of stored runs."""
_RUN_FIELDS = ("run_id", "method", "seed", "status", "reason", "warnings", "precision", "steps")
"""The columns of the `runs` table that are stored for every run."""
_LATER_FIELDS = ("ignored_conditions", warning_kinds.COLUMN)
"""Further columns of `runs` that are stored, but that a file may lack."""
_TIMINGS = ("train_seconds", "merge_seconds", "measure_seconds")
"""These columns describe the machine that stored the runs, so they are left out."""


@dataclass(frozen=True)
class Baselines:
    """The stored results on one benchmark, which make up its leaderboard.

    An entry of the leaderboard is a method or a control. A control is only a point of comparison,
    such as centralized training. `scores` and the dicts after it are keyed by the entries' names.
    """

    command: str
    """The command that computed the results."""
    version: str
    conditions: dict[str, Any]
    """The settings that define the experiment, as they enter run IDs."""
    metric: str
    mode: str
    """Whether `metric` is maximized ("max") or minimized ("min")."""
    trials: int
    ranges: dict[str, str]
    seeds: list[int]
    scores: dict[str, list[float | None]]
    """Each entry's final `metric` for each seed; None if the run diverged."""
    doubled: dict[str, list[float | None]]
    """The scores after twice as many rounds, only for the simplest and the best method."""
    selections: dict[str, dict[str, Any]]
    """The outcome of tuning each entry, as a dict with the fields of a `Selection`."""
    runs: list[dict[str, Any]] = field(default_factory=list)
    """The output of `encode_run` for each run."""
    controls: dict[str, bool] = field(default_factory=dict)
    """The entries that are controls.

    The value is False if the control changes the experiment, for example by giving the clients IID
    data, and True if it is directly comparable with the methods.
    """
    second_gains: dict[str, float] = field(default_factory=dict)
    """For some methods, the gain in validation score from tuning again with another seed."""
    notes: list[str] = field(default_factory=list)
    """Sentences to show with the leaderboard, such as the reason why a control is missing."""
    repeated_scores: list[list[float | None]] = field(default_factory=list)
    """The test scores of the simplest method after each of several independent searches."""
    margin: float | None = None
    """How far the means of `repeated_scores` lie apart, in the unit of `scores`.

    A smaller difference between two entries may come from tuning alone. None if not measured.
    """
    images_sha256: str = ""
    """The hash of a public dataset's images and labels, which `conditions` only name."""

    @property
    def methods(self) -> list[str]:
        """The entries that are not controls, starting with the simplest method."""
        return [name for name in self.scores if name not in self.controls]

    def rows(self, names: Iterable[str]) -> Baselines:
        """Return a leaderboard with only the entries `names`, in that order."""
        names = list(names)

        def kept[Value](by_name: dict[str, Value]) -> dict[str, Value]:
            return {name: by_name[name] for name in names if name in by_name}

        return replace(
            self,
            scores=kept(self.scores),
            doubled=kept(self.doubled),
            selections=kept(self.selections),
            runs=[run for name in names for run in self.runs if run["method"] == name],
            controls=kept(self.controls),
            second_gains=kept(self.second_gains),
        )

    def joined(self, other: Baselines) -> Baselines:
        """Return these entries, followed by those of `other`, which must have other names."""
        return replace(
            self,
            scores=self.scores | other.scores,
            doubled=self.doubled | other.doubled,
            selections=self.selections | other.selections,
            runs=self.runs + other.runs,
            controls=self.controls | other.controls,
            second_gains=self.second_gains | other.second_gains,
        )

    def tuned(self, method: str) -> dict[str, Any]:
        """Return the hyperparameters of a method that tuning changed."""
        selection = self.selections.get(method, {})
        chosen = selection.get("chosen", {})  # The selected value of each tuned setting
        # "defaults" has the untuned values of exactly those settings that tuning changed.
        return {key: value for key, value in chosen.items() if key in selection["defaults"]}


def best_method(scores: Mapping[str, Sequence[float | None]], mode: str) -> str:
    """Return the method with the best mean score. Methods with a diverged run rank last."""
    sign = 1 if mode == "max" else -1
    means = {
        name: fmean(-math.inf if score is None else sign * score for score in by_seed)
        for name, by_seed in scores.items()
    }
    return max(means, key=means.__getitem__)


def write(folder: files.Place, name: str, baselines: Baselines) -> None:
    """Replace the file `name` in `folder` atomically."""
    summary = without(vars(baselines), "runs")
    lines = (json.dumps(line, separators=(",", ":")) for line in (summary, *baselines.runs))
    save = revisions.write if name == NAME else files.write_bytes
    save(folder, name, "".join(f"{line}\n" for line in lines).encode())


def read(folder: files.Place, name: str = NAME, with_runs: bool = True) -> Baselines | None:
    """Return the baselines in the file `name` of `folder`, or None if it does not exist.

    Raises:
        StoreError: The file is damaged.
    """
    content = revisions.read(folder, name) if name == NAME else files.read_bytes(folder, name)
    if content is None:
        return None
    try:
        summary, *run_lines = (line for line in content.splitlines() if line.strip())
        baselines = Baselines(**json.loads(summary))
        expected = len(baselines.scores) * len(baselines.seeds)  # one run per entry and seed
        if len(run_lines) != expected:
            raise ValueError(f"it has {len(run_lines)} of {expected} runs")
        if with_runs:
            baselines.runs.extend(map(json.loads, run_lines))
    except (ValueError, TypeError) as error:
        raise files.StoreError(
            f"{files.display_path(files.join(folder, name))}: this file of stored baselines is "
            f"damaged ({files.one_line(error)}); restore it, or delete it and repeat the command "
            "that wrote it"
        ) from None
    return baselines


def selections(folder: files.Place) -> list[Selection]:
    """Return the tuned hyperparameters of the stored baselines that a sweep shows."""
    stored = read(folder, with_runs=False)
    return [Selection(**fields) for fields in stored.selections.values()] if stored else []


def margin(folder: files.Place) -> float | None:
    """Return the margin of the stored baselines that a sweep shows, if they have one."""
    stored = read(folder, with_runs=False)
    return stored.margin if stored else None


def notes(folder: files.Place) -> list[str]:
    """Return the sentences that belong beside the stored baselines that a sweep shows."""
    stored = read(folder, with_runs=False)
    return stored.notes if stored else []


def encode_run(
    run: Mapping[Any, Any], rounds: pd.DataFrame, clients: pd.DataFrame
) -> dict[str, Any]:
    """Convert a run's rows of the tables `runs`, `rounds` and `clients` to plain JSON values."""
    encoded = {key: _none_if_nan(run[key]) for key in _RUN_FIELDS}
    encoded |= {key: run[key] for key in _LATER_FIELDS if isinstance(run.get(key), str)}
    encoded["config"] = json.loads(run["config"])
    for table, rows in (("rounds", rounds), ("clients", clients)):
        # Columns that `run` has too, such as the settings, are left out; `as_table` restores them.
        names = [name for name in rows if name not in run and name not in _TIMINGS]
        encoded[table] = {name: _encode(rows[name]) for name in names if rows[name].notna().any()}
    return encoded


def _none_if_nan(value: Any) -> Any:
    return value if value == value else None  # Only NaN differs from itself.


def _encode(column: pd.Series) -> Any:
    """Return a column in one of three compact forms.

    - A column with gaps, such as [NaN, 0.5], becomes a dict by position: {"1": 0.5}.
    - A constant column, such as [3, 3], becomes the single value 3.
    - Any other column becomes a list.
    """
    present = column.reset_index(drop=True).dropna()
    values: list[Any]
    if _is_float(present):
        # Seven significant digits, and no ".0" on whole numbers, keep the file small.
        values = [float(f"{value:.7g}") if value % 1 else int(value) for value in present]
    else:
        values = present.tolist()
    has_gaps = len(values) < len(column)
    if has_gaps:
        return dict(zip(map(str, present.index), values, strict=True))
    is_constant = len(set(values)) == 1
    # The columns that identify a row stay lists; `decode` counts the rows by the column "round".
    if is_constant and column.name not in ("round", "client"):
        return values[0]
    return values


def _is_float(column: pd.Series) -> bool:
    return column.dtype.kind == "f"


def decode(columns: Mapping[str, Any]) -> pd.DataFrame:
    """Rebuild one run's table from columns in any of the three forms that `_encode` returns."""
    import pandas as pd

    length = len(columns.get("round", ()))
    positions = list(map(str, range(length)))  # JSON has turned them into strings.
    by_position = {
        name: [values.get(position, math.nan) for position in positions]
        for name, values in columns.items()
        if isinstance(values, dict)
    }
    # pandas repeats a single value in every row.
    return pd.DataFrame({**columns, **by_position}, index=range(length))


def _run_row(run: Mapping[str, Any]) -> dict[str, Any]:
    """Return a stored run's row of the `runs` table, with a column for each setting."""
    config = fill_added_settings(run["config"])
    row = dict(leaves(config))  # {"local": {"lr": 0.1}} becomes the column "local.lr".
    row |= {key: run[key] for key in _RUN_FIELDS}
    row |= {key: run.get(key) for key in _LATER_FIELDS}
    row["label"] = ""
    row["config"] = json.dumps(config, sort_keys=True, separators=(",", ":"))
    return row


def invalidated_runs(stored: Baselines) -> dict[str, str]:
    """Return why each stored run that a correction affects does not count, by run ID."""
    causes = {}
    for run in stored.runs:
        sizes = partial(_client_sizes, run)
        if cause := invalidated.cause_in_baselines(stored.version, _run_row(run), sizes):
            causes[run["run_id"]] = cause
    return causes


def _client_sizes(run: Mapping[str, Any]) -> list[int]:
    clients = decode(run["clients"]).reindex(columns=["client", "samples"]).dropna()
    return clients.drop_duplicates("client")["samples"].tolist()


def as_table(stored: Baselines, table: str) -> pd.DataFrame:
    """Return stored runs as the table `runs`, `rounds` or `clients` of `fedscale.load`."""
    import pandas as pd

    runs = pd.DataFrame(map(_run_row, stored.runs))
    if table == "runs":
        return runs
    parts = [decode(run[table]).assign(run_id=run["run_id"]) for run in stored.runs]
    # Every row of `rounds` and `clients` repeats the remaining columns of its run.
    settings = runs.drop(columns=["config", "reason", "warnings", "steps", *_LATER_FIELDS])
    return pd.concat(parts).merge(settings, on="run_id")


def _table_name(records: pd.DataFrame) -> str:
    """Return which of the three result tables `records` is, judging by its columns."""
    if "round" not in records:
        return "runs"
    return "clients" if "client" in records else "rounds"


def append_stored(folder: files.Place, records: pd.DataFrame) -> pd.DataFrame:
    """Add the stored baselines that a sweep shows to its `runs`, `rounds` or `clients` table.

    The table is returned unchanged if there are none, and otherwise gets the column `stored`.
    """
    import pandas as pd

    if not (stored := read(folder)):
        return records
    added = as_table(stored, _table_name(records))
    added = added[~added["run_id"].isin(list(invalidated_runs(stored)))]
    added = added[~added["run_id"].isin(records["run_id"])]  # Another command has trained them.
    added = added.dropna(axis=1, how="all")
    # `_encode` has written whole numbers as integers, so the sweep's float types are restored.
    floats = [name for name in added if name in records and _is_float(records[name])]
    added = added.astype(dict.fromkeys(floats, float))
    return pd.concat(
        [records.assign(**{STORED: False}), added.assign(**{STORED: True})], ignore_index=True
    )


def own_rows(records: pd.DataFrame) -> pd.DataFrame:
    """Return a result table without the rows that `append_stored` has added."""
    # A custom metric may be called "stored" too, but its column holds numbers.
    if STORED not in records or records[STORED].dtype != bool:
        return records
    return records[~records[STORED]].drop(columns=STORED)
