"""Warn of results that are ambiguous or incomplete, and of completed runs that are left out."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection
from contextlib import suppress
from typing import TYPE_CHECKING

from fedscale.store.checkpoints import checkpoint
from fedscale.store.current import (
    COLUMN,
    CURRENT,
    INVALIDATED,
    OTHER_ROUNDS,
    UNSELECTED,
    StoredSweep,
    describe,
)
from fedscale.store.history.commands import COMMANDS
from fedscale.store.history.versions import SHORT_HASH
from fedscale.store.io import files, lock
from fedscale.store.parquet import packs

if TYPE_CHECKING:
    import pandas as pd

_RUN_ID = re.compile(r"\w+-s\d+-[0-9a-f]{12}")


def notes(sweep: StoredSweep, run_ids: Collection[str]) -> list[str]:
    """Return the distinct sentences that concern the given runs."""
    by_run = variants(sweep) | diverged(sweep)
    return sorted({by_run[run_id] for run_id in by_run.keys() & run_ids})


def left_out(sweep: StoredSweep, run_ids: Collection[str]) -> list[str]:
    """Say which completed runs among `run_ids` are left out, why, and how to load them."""
    runs = sweep.left_out[sweep.left_out["run_id"].isin(list(run_ids))]
    is_invalidated = runs[COLUMN] == INVALIDATED
    others = runs[~is_invalidated & (runs[COLUMN] != OTHER_ROUNDS)]
    pairs = others[["run_id", COLUMN]].itertuples(index=False)
    counts = Counter(_omission(sweep, run_id, status) for run_id, status in pairs)
    sentences = [
        f"'{sweep.name}' leaves out {count} {status} {'run' if count == 1 else 'runs'} {text}"
        for (status, text), count in sorted(counts.items())
    ]
    sentences += _other_rounds(sweep.name, runs[runs[COLUMN] == OTHER_ROUNDS])
    if is_invalidated.any():
        sentences.append(sweep.invalidated_note(runs.loc[is_invalidated, "run_id"].tolist()))
    return sentences


def _other_rounds(name: str, runs: pd.DataFrame) -> list[str]:
    if runs.empty:
        return []
    count = "1 run" if len(runs) == 1 else f"{len(runs)} runs"
    lengths = sorted(map(int, runs["rounds"].unique()))
    return [
        f"'{name}' leaves out {count} with rounds={','.join(map(str, lengths))}, because a later "
        f"command asked for another number of rounds. Load them with "
        f"where={{'rounds': {lengths}}}, or list several values of rounds in the command."
    ]


def _omission(sweep: StoredSweep, run_id: str, status: str) -> tuple[str, str]:
    """Return a run's status, and the end of the sentence that explains why it is left out."""
    if status == UNSELECTED:
        return status, "without the present tuned values. Load them with replaced=True."
    if run_id in sweep.retired:
        return status, (
            "from before --fresh that no command has trained again. Repeat their command, or load "
            "them with replaced=True."
        )
    removal = "delete them with `fedscale runs remove FOLDER version_status=superseded`."
    if version := sweep.overwritten.get(run_id):
        return status, (
            f"on other contents of {describe(version)}. If these were separate experiments, load "
            f"them with replaced=True and give each its own path; after a correction, {removal}"
        )
    edited = list(filter(sweep._lineages.has_successor, sweep.dependencies[run_id]))
    if not edited and run_id in sweep.with_other_key:
        return status, (
            "with another privacy key. Repeat the command with that key to show them, or load "
            "them with replaced=True."
        )
    cause = "with other evaluation settings, or from before a correction"
    if edited:
        cause = f"from before a change to {describe(edited[0])}"
    return status, f"{cause}. Load them with replaced=True, or {removal}"


def omissions(sweep: StoredSweep) -> dict[str, str]:
    """Return the sentences of `left_out` for the runs that tables show, by run ID.

    They go to the runs of the same method, or to all runs if tables show none of that method.
    """
    if sweep.left_out.empty:
        return {}
    shown = sweep.in_tables
    omitted = sweep.left_out
    is_unshown = ~omitted["method"].isin(shown["method"])
    found: dict[str, str] = {}
    for method, run_ids in shown.groupby("method", observed=True)["run_id"]:
        omitted_ids = omitted.loc[(omitted["method"] == method) | is_unshown, "run_id"]
        if sentences := left_out(sweep, omitted_ids.tolist()):
            found |= dict.fromkeys(run_ids, " ".join(sentences))
    return found


def variants(sweep: StoredSweep) -> dict[str, str]:
    """Return a sentence for each run whose component has other variants from other commands."""
    found: dict[str, str] = {}
    for version, hashes in sweep.variants:
        if all(sweep._lineages.were_compared(version, code) for code in hashes.values()):
            continue
        text = (
            f"'{sweep.name}' has several variants of {version.class_name} with the same settings, "
            f"which only {version.hash_key} tells apart."
        )
        if sweep._lineages.instances([version]):
            text += " Instances that repeat a seed with other weights also count as variants."
        found |= dict.fromkeys(hashes, text)
    return found


def diverged(sweep: StoredSweep) -> dict[str, str]:
    """Return a sentence for each run whose code or file was edited differently in a merged copy."""
    found: dict[str, str] = {}
    for version, others in sweep.rivals.items():
        hashes = " and ".join(code[:SHORT_HASH] for code in sorted([version.code, *others]))
        text = (
            f"Merged results have the versions {hashes} of {describe(version)}, and neither "
            f"follows the other. Keep them apart by {version.hash_key}, or repeat the command with "
            "the right one."
        )
        if not sweep._all_lineages.has_history(version):
            text = (
                f"These results cover different contents of {describe(version)}. Keep them apart "
                f"by {version.hash_key}."
            )
        found |= {run_id: text for run_id, each in sweep.dependencies.items() if version in each}
    return found


def namesakes(rows: pd.DataFrame) -> dict[str, str]:
    """Return a sentence for each run whose method has the name of a class from another file."""
    if "algorithm.code" not in rows or COLUMN not in rows or rows["algorithm.code"].nunique() < 2:
        return {}
    columns = ["run_id", "method", "algorithm.name", "algorithm.code"]
    is_shown = (rows[COLUMN] == CURRENT) & (rows["label"] == "")
    runs = rows.loc[is_shown, columns].drop_duplicates("run_id").dropna()
    found: dict[str, str] = {}
    for method, of_method in runs.groupby("method", observed=True):
        has_name = [name.rpartition(":")[2] == method for name in of_method["algorithm.name"]]
        named = of_method[has_name]
        names = sorted(set(named["algorithm.name"]))
        if len(names) > 1 and named["algorithm.code"].nunique() > 1:
            text = (
                f"The method {method} covers different code in {' and '.join(names)}. Keep them "
                "apart by algorithm.name, or delete one with `fedscale runs remove`."
            )
            found |= dict.fromkeys(named["run_id"], text)
    return found


def losses(sweep: StoredSweep, saved: Collection[str] | None = None) -> list[str]:
    """Report the runs that have a checkpoint, but whose rows another copy's files have replaced.

    Without the IDs of the `saved` checkpoints, these are listed only if a command's run is missing.
    """
    pack_names = sweep._stored.run_index.listing.packs["runs"]
    if not any(map(packs.APPENDABLE_PACK.fullmatch, pack_names)):
        return []
    lost: set[str] = set()
    with suppress(files.StoreError):
        if saved is None:
            listed = {run_id for each in COMMANDS.read(sweep.folder) for run_id in each.run_ids}
            is_complete = listed <= sweep.versions.keys()
            saved = () if is_complete else checkpoint.saved_runs(sweep.root, sweep.name)
        lost = set(filter(_RUN_ID.fullmatch, set(saved) - sweep.versions.keys()))
    if not lost or lock.is_locked(sweep.folder):
        return []
    return [
        f"'{sweep.name}' has lost the results of {len(lost)} of its runs, such as {min(lost)}, "
        "probably because a merged copy had files of the same names; repeat "
        "their commands"
    ]
