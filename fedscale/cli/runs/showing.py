"""`fedscale runs show`: print, compare and restore the code of stored runs."""

from __future__ import annotations

import difflib
import json
import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path

import pandas as pd

from fedscale.cli.runs import selecting
from fedscale.cli.runs.listing import echo, print_runs
from fedscale.config import ConfigError
from fedscale.store.current import COLUMN, IN_TABLES, StoredSweep
from fedscale.store.history.commands import CommandLog
from fedscale.store.history.restoring import SCRIPT_NAME, RunCode
from fedscale.store.history.versions import SHORT_HASH


def show(
    folder: str,
    selectors: Sequence[str],
    *,
    with_source: bool,
    other: str | None,
    destination: Path | None,
) -> None:
    """Describe the selected runs, or compare their code with that of the selector `other`."""
    chosen = _with_one_version(selecting.open_sweeps(folder), selectors)
    code = _code_of_first(chosen)
    if other is None:
        print_runs(chosen)
        for sweep, runs in chosen.items():
            _print_commands(sweep, runs)
        _print_components(code)
    else:
        other_runs = _with_one_version(selecting.open_sweeps(code.sweep.root), [other])
        _print_diff(code.read_files(), _code_of_first(other_runs).read_files())
    for path in {path for source in code.sources.values() for path in source.edited}:
        echo(f"warning: {path} was edited between its import and the run, which used other code")
    for path in code.ignored_files:
        echo(f"warning: {path} was not stored, because git ignored it or failed; use your own copy")
    if with_source:
        for path, content in code.read_files().items():
            echo(f"\n# ---- {path} ----\n{content.decode(errors='replace')}")
    if destination is not None:
        _restore(code, chosen, destination.expanduser())


def _with_one_version(sweeps: Sequence[StoredSweep], selectors: Sequence[str]) -> selecting.Chosen:
    """Select runs that all have the same code, preferring those that tables show."""
    chosen = selecting.require(sweeps, selectors)
    kept = {sweep: runs[runs[COLUMN].isin(IN_TABLES)] for sweep, runs in chosen.items()}
    chosen = {sweep: runs for sweep, runs in kept.items() if len(runs)} or chosen
    examples = {}
    for sweep, runs in chosen.items():
        for run_id in runs["run_id"]:
            examples[tuple(version.code for version in sweep.versions[run_id])] = run_id
    if len(examples) > 1:
        raise ConfigError(
            f"{' '.join(selectors)}: these runs have {len(examples)} versions of code; add a code "
            f"hash, or choose one run, such as {' or '.join([*examples.values()][:3])}"
        )
    return chosen


def _code_of_first(chosen: selecting.Chosen) -> RunCode:
    sweep, runs = next(iter(chosen.items()))
    return RunCode.find(sweep, runs["run_id"].iloc[0])


def _print_commands(sweep: StoredSweep, runs: pd.DataFrame) -> None:
    log = CommandLog(sweep.folder)
    descriptions = []
    for run_id, start in zip(runs["run_id"], runs["start"].fillna(""), strict=True):
        commands = log.of_run(run_id, start)
        if not commands:
            descriptions.append("command:   not recorded")
            continue
        first = commands[0]
        title = "command:  " if first.precedes(start) else "reused by:"
        line = first.line or "interactive Python code"
        descriptions.append(f"{title} {line}\ncommit:    {first.revision or 'none'}")
    for text in runs["versions"].dropna().unique():
        packages = json.loads(text or "{}").items()
        descriptions.append("packages:  " + ", ".join(map(" ".join, packages)))
    echo("\n".join(dict.fromkeys(descriptions)))


def _print_components(code: RunCode) -> None:
    for version in code.sweep.versions[code.run_id]:
        source = code.sources.get(version.slot)
        paths = ", ".join(source.files) if source and source.files else "no recorded source"
        echo(f"code:      {version.name} {version.code[:SHORT_HASH]} ({paths})")


def _print_diff(old: Mapping[str, bytes], new: Mapping[str, bytes]) -> None:
    lines: list[str] = []
    for path in sorted(old.keys() | new.keys()):
        before = old.get(path, b"").decode(errors="replace").splitlines()
        after = new.get(path, b"").decode(errors="replace").splitlines()
        lines += difflib.unified_diff(before, after, f"a/{path}", f"b/{path}", lineterm="")
    unchanged = (
        "the source files are equal; a code hash also covers the files that the code names, the "
        "values of its variables and the Python version"
    )
    echo("\n".join(lines) or unchanged)


def _restore(code: RunCode, chosen: selecting.Chosen, destination: Path) -> None:
    columns = [runs[["run_id", "config", "threads"]] for runs in chosen.values()]
    code.restore(pd.concat(columns), destination)
    if code.can_rerun:
        print(f"restored; to train again: python {shlex.quote(str(destination / SCRIPT_NAME))}")
    else:
        print(
            f"restored to {destination}; a component was created in a script or notebook and "
            "cannot be imported, so repeat the original command in that folder"
        )
