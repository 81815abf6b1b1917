"""A sweep's records as users and figures read them: `fedscale.load`."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from fedscale.records import files, reading
from fedscale.records.files import Place
from fedscale.records.keys import LAYOUT_KEYS, filled

if TYPE_CHECKING:
    import pandas as pd

PREFERRED = "_code.json"
"""File of a sweep's folder: the code of parts from outside of the package that it uses now."""

REPEATS = ("seed", "eval_every", *LAYOUT_KEYS)
"""Keys in which runs of one setting may differ."""


def load(
    path_or_uri: Place,
    table: str = "rounds",
    where: Mapping[str, Any] | None = None,
    *,
    replaced: bool = False,
) -> pd.DataFrame:
    """Read one table of a sweep; of runs that were made again, only the newest.

    Args:
        path_or_uri: folder of the sweep (`results/dfrost_eps`, `s3://bucket/results/dfrost_eps`).
        table: "rounds", "clients", "runs" or "clusters".
        where: rows to keep, as column → value or list of values.
        replaced: also runs that were made again since: a part's code has changed, or they are
            measured more often.

    Returns:
        The table's columns; for all but `runs` also the run's label, method, seed, status,
        precision and one column per configuration key, so that one can group by "merge.epsilon"
        among the swept runs (`where={"label": ""}`; reference runs have a label). A key that a
        run does not have is null.
        Sorted by the configuration keys that vary over the sweep, seed, round (S) and client.

    Raises:
        ValueError: an unknown table or column.
        StoreError: no such sweep, or a file that is not a complete file of this store.
    """
    records = reading.load(path_or_uri, table, where)
    coded = any(name.endswith(".code") for name in records.columns)
    often = [key for key in ("eval_every", "data.eval_size") if key in records.columns]
    measured = (records[often].nunique() > 1).any()
    if replaced or not (coded or measured):
        return records
    content = files.read_bytes(path_or_uri, PREFERRED)
    runs = newest(reading.load(path_or_uri, "runs"), json.loads(content) if content else ())
    return records[records["run_id"].isin(runs["run_id"])].reset_index(drop=True)


def prefer(folder: Place, configs: Sequence[str]) -> None:
    """Note the code that a sweep uses now: its runs count, even if others were made later.

    Args:
        folder: of the sweep.
        configs: of the runs with such parts, as JSON.
    """
    if codes := sorted({Split.of(text).code for text in configs}):
        content = files.read_bytes(folder, PREFERRED)
        before = [code for code in (json.loads(content) if content else ()) if code not in codes]
        files.write_bytes(folder, PREFERRED, json.dumps(before + codes).encode())


def newest(runs: pd.DataFrame, preferred: Collection[str] = ()) -> pd.DataFrame:
    """Return the runs with the newest code, of those with the same settings.

    Seeds count together: a seed that has not been made again yet is left out. Of runs that differ
    only in how often they were measured, the last that is complete counts.

    Args:
        runs: the table `runs`.
        preferred: codes that count before all others, the last before those before it, as `Split`
            has them.
    """
    import pandas as pd

    parts = pd.DataFrame(map(Split.of, runs["config"]), runs.index, Split._fields)
    place = {code: number for number, code in enumerate(preferred)}
    parts = parts.assign(used=parts["code"].map(place).fillna(-1), start=runs["start"])
    parts = parts.sort_values(["used", "start"], kind="stable")
    parts = parts[parts["code"] == parts.groupby("settings")["code"].transform("last")]
    complete = runs["status"].eq("completed").reindex(parts.index)
    parts = parts.assign(complete=complete).sort_values(["complete", "start"], kind="stable")
    return runs[runs.index.isin(parts.drop_duplicates(["settings", "seed"], keep="last").index)]


class Split(NamedTuple):
    """A run's configuration in parts that say what is the same run, made again."""

    settings: str
    """All that changes a result, but for the seed, the code and how it is measured on the way."""
    seed: int
    code: str
    """The hashes of the files of parts from outside of the package."""

    @staticmethod
    def of(config: str) -> Split:
        """Split a configuration, given as JSON."""
        tree = filled(json.loads(config))
        kept = {key: value for key, value in tree.items() if key not in REPEATS}
        code = {key: part.pop("code", "") for key, part in kept.items() if isinstance(part, dict)}
        kept.get("data", {}).pop("eval_size", None)
        return Split(
            json.dumps(kept, sort_keys=True), tree["seed"], json.dumps(code, sort_keys=True)
        )
