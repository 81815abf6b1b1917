"""Read and write a benchmark's stored baselines: tuned hyperparameters and per-seed results.

The file is JSON Lines: a summary, then one line per run. A sweep with `--baselines stored` keeps a
copy in its folder, so that its reports need neither the benchmark nor its code.

In `Baselines`, a row is one line of the leaderboard: a method, or a control that serves as a point
of comparison. The result tables `runs`, `rounds` and `clients` have one row per run, per round, and
per evaluated client and round. `Selection` holds the outcome of tuning one method.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import fmean
from typing import TYPE_CHECKING, Any, TypeVar

from fedscale.records import files
from fedscale.records.keys import fill_added_settings
from fedscale.records.tuning import Selection

if TYPE_CHECKING:
    import pandas as pd

Value = TypeVar("Value")

NAME = "_baselines.jsonl"
"""The copy in a sweep's folder."""
STORED = "stored"
"""The column that is true in the rows of stored runs."""
_RUN_FIELDS = ("run_id", "method", "seed", "status", "reason", "warnings", "precision", "steps")
_IGNORED = "ignored_conditions"
"""A further field of a run, which the files of earlier releases lack."""
_TIMINGS = ("train_seconds", "merge_seconds", "measure_seconds")
"""These columns describe the machine that stored the runs, so they are left out."""


@dataclass(frozen=True)
class Baselines:
    """The stored results of several methods on one benchmark."""

    command: str
    """The command that computed them."""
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
    """Each row's final `metric` for each seed; None if the run diverged."""
    doubled: dict[str, list[float | None]]
    """The same with twice as many rounds, for the simplest and the best method."""
    selections: dict[str, dict[str, Any]]
    """The fields of each tuned method's `Selection`."""
    runs: list[dict[str, Any]] = field(default_factory=list)
    """The output of `encode_run` for each run."""
    controls: dict[str, bool] = field(default_factory=dict)
    """The rows that are controls, each with whether it keeps the benchmark's experiment."""
    second_gains: dict[str, float] = field(default_factory=dict)
    """How much a second search has improved the validation score of some methods."""
    notes: list[str] = field(default_factory=list)
    """Sentences to show with the rows, such as the reason why a control is missing."""

    @property
    def methods(self) -> list[str]:
        """The rows that are not controls, starting with the simplest method."""
        return [name for name in self.scores if name not in self.controls]

    def rows(self, names: Iterable[str]) -> Baselines:
        """Return only the rows `names`, in that order."""
        names = list(names)

        def kept(by_name: dict[str, Value]) -> dict[str, Value]:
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
        """Return these rows, followed by those of `other`, which must have other names."""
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
        # `defaults` has the untuned values of exactly those settings that tuning changed.
        return {k: v for k, v in selection.get("chosen", {}).items() if k in selection["defaults"]}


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
    summary = {key: value for key, value in vars(baselines).items() if key != "runs"}
    lines = (json.dumps(line, separators=(",", ":")) for line in (summary, *baselines.runs))
    files.write_bytes(folder, name, "".join(f"{line}\n" for line in lines).encode())


def read(folder: files.Place, name: str = NAME, with_runs: bool = True) -> Baselines | None:
    """Return the baselines in the file `name` of `folder`, or None if it does not exist.

    Raises:
        StoreError: The file is damaged.
    """
    if (content := files.read_bytes(folder, name)) is None:
        return None
    try:
        summary, *lines = filter(bytes.strip, content.splitlines())
        baselines = Baselines(**json.loads(summary))
        if len(lines) != (expected := len(baselines.scores) * len(baselines.seeds)):
            raise ValueError(f"it has {len(lines)} of {expected} runs")
        baselines.runs.extend(map(json.loads, lines if with_runs else ()))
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


def notes(folder: files.Place) -> list[str]:
    """Return the sentences that belong beside the stored baselines that a sweep shows."""
    stored = read(folder, with_runs=False)
    return stored.notes if stored else []


def encode_run(
    run: Mapping[Any, Any], rounds: pd.DataFrame, clients: pd.DataFrame
) -> dict[str, Any]:
    """Convert a run's row of `runs`, and its rows of two other tables, to plain JSON values."""
    # Only NaN differs from itself; it is stored as null.
    encoded = {key: run[key] if run[key] == run[key] else None for key in _RUN_FIELDS}
    if isinstance(run.get(_IGNORED), str):
        encoded[_IGNORED] = run[_IGNORED]
    encoded["config"] = json.loads(run["config"])
    for table, rows in (("rounds", rounds), ("clients", clients)):
        # The columns that repeat the run's own fields are restored by `as_table`.
        names = [name for name in rows if name not in run and name not in _TIMINGS]
        encoded[table] = {name: _encode(rows[name]) for name in names if rows[name].notna().any()}
    return encoded


def _encode(column: pd.Series) -> Any:
    """Return a list, a single value for a constant column, or {position: value} if it has gaps."""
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
    # The columns that identify a row always stay lists.
    if is_constant and column.name not in ("round", "client"):
        return values[0]
    return values


def _is_float(column: pd.Series) -> bool:
    return column.dtype.kind == "f"


def _decode(columns: Mapping[str, Any]) -> pd.DataFrame:
    """Rebuild one run's table from columns in any of the three forms that `_encode` returns."""
    import pandas as pd

    with_gaps = {name: values for name, values in columns.items() if isinstance(values, dict)}
    # JSON has turned the positions into strings, and `rename(int)` converts them back.
    by_position = {name: pd.Series(values).rename(int) for name, values in with_gaps.items()}
    length = len(columns.get("round", ()))
    # pandas repeats a single value in every row, and fills the gaps with NaN.
    return pd.DataFrame({**columns, **by_position}, index=range(length))


def _run_row(run: Mapping[str, Any]) -> dict[str, Any]:
    """Return a stored run's row of the `runs` table, with a column for each setting."""
    # A run that an earlier release stored lacks the settings that have been added since.
    tree = fill_added_settings(run["config"])
    row = dict[str, Any]()
    for key, value in tree.items():
        if type(value) is dict:  # {"local": {"lr": 0.1}} becomes the column "local.lr".
            row |= {f"{key}.{name}": setting for name, setting in value.items()}
        else:
            row[key] = value
    row |= {key: run[key] for key in _RUN_FIELDS} | {_IGNORED: run.get(_IGNORED)}
    return row | {"label": "", "config": json.dumps(tree, sort_keys=True, separators=(",", ":"))}


def own_rows(records: pd.DataFrame) -> pd.DataFrame:
    """Return a result table without the rows that `append_stored` has added."""
    # A custom metric may be called "stored" too, but its column holds numbers.
    if STORED not in records or records[STORED].dtype != bool:
        return records
    return records[~records[STORED]].drop(columns=STORED)


def as_table(stored: Baselines, table: str) -> pd.DataFrame:
    """Return stored runs as the table `runs`, `rounds` or `clients` of `fedscale.load`."""
    import pandas as pd

    runs = pd.DataFrame(map(_run_row, stored.runs))
    if table == "runs":
        return runs
    parts = [_decode(run[table]).assign(run_id=run["run_id"]) for run in stored.runs]
    settings = runs.drop(columns=["config", "reason", "warnings", "steps", _IGNORED])
    return pd.concat(parts).merge(settings, on="run_id")


def append_stored(folder: files.Place, records: pd.DataFrame) -> pd.DataFrame:
    """Add the stored baselines that a sweep shows to its `runs`, `rounds` or `clients` table.

    The table is returned unchanged if there are none, and otherwise gets the column `stored`.
    """
    import pandas as pd

    if not (stored := read(folder)):
        return records
    if "round" not in records:
        table = "runs"
    elif "client" in records:
        table = "clients"
    else:
        table = "rounds"
    added = as_table(stored, table)
    added = added.dropna(axis=1, how="all")
    # `_encode` has written whole numbers as integers.
    floats = [name for name in added if name in records and _is_float(records[name])]
    added = added.astype(dict.fromkeys(floats, float))
    return pd.concat(
        [records.assign(**{STORED: False}), added.assign(**{STORED: True})], ignore_index=True
    )
