"""Which of a sweep's runs the records hold already, and why others are made again."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, TypeAlias

from fedscale.config import RunConfig
from fedscale.identity.fingerprint import FORMER_LENGTH
from fedscale.records import provenance
from fedscale.records.loading import REPEATS, Split
from fedscale.records.schemas import SCHEMAS

if TYPE_CHECKING:
    import pandas as pd

Grid: TypeAlias = Sequence[tuple[RunConfig, str]]
"""(configuration, label) of every run."""


def renamed(grid: Grid, runs: pd.DataFrame) -> dict[str, tuple[str, str]]:
    """Return the case and label of recorded runs that have others there, by run_id.

    Args:
        grid: the runs that are asked for.
        runs: the table `runs`.
    """
    # Records without any case lack the column, or have nulls in it.
    named = runs.reindex(columns=["run_id", "case", "label"]).astype(object).fillna("")
    names_there = {run_id: (case, label) for run_id, case, label in named.itertuples(index=False)}
    asked = {config.run_id: (config.case, label) for config, label in grid}
    return {
        name: asked[name] for name in asked.keys() & names_there if asked[name] != names_there[name]
    }


def changed(grid: Grid, runs: pd.DataFrame) -> list[str]:
    """Say which parts have changed since the same runs were recorded."""
    own = [config for config, _ in grid if config.own_parts]
    if not own:
        return []
    named = {config.run_id for config in own}
    before: dict[tuple[str, int], list[dict[str, str]]] = {}
    for other in map(Split.of, runs.loc[~runs["run_id"].isin(named), "config"]):
        before.setdefault((other.settings, other.seed), []).append(json.loads(other.code))
    again = Counter[tuple[str, bool]]()
    for config in own:
        now = Split.of(config.json_text())
        code, codes = json.loads(now.code), before.get((now.settings, now.seed), [])
        if codes and code not in codes:
            for part in config.own_parts:
                then = {other.get(part.slot, "") for other in codes}
                if code[part.slot] not in then:
                    # Of an object's weights a script that sets no seed draws others each time.
                    drawn = hasattr(next(iter(getattr(part, "source", ())), None), "state_dict")
                    name = f"{part.display_name} (or its weights: see torch.manual_seed)"
                    former = all(len(each) == FORMER_LENGTH for each in then)
                    again[name if drawn else part.display_name, former] += 1
    return [
        f"{count} of these runs were recorded by a fedscale that saw only a part of {name}'s code: "
        "they are made again"
        if former
        else f"{name} has changed since {count} of these runs were recorded: they are made again"
        for (name, former), count in again.items()
    ]


def beside(configs: Sequence[RunConfig], axes: Collection[str], runs: pd.DataFrame) -> list[str]:
    """Say which recorded runs differ in a setting that all of these have in common.

    Args:
        configs: the runs that are asked for.
        axes: keys or slots that the sweep varies.
        runs: the table `runs`.
    """
    if runs.empty:
        return []
    asked: dict[str, set[object]] = {}
    for config in configs:
        for key, value in config.flat().items():
            asked.setdefault(key, set()).add(value)
    same = runs["method"].isin(asked["method"])
    # Of columns that all records have, `precision` is what was computed, not what was asked.
    lines = []
    for key in runs.columns.intersection([*asked]).difference([*REPEATS, *SCHEMAS["runs"].names]):
        varied = len(asked[key]) > 1 or {key, key.partition(".")[0]} & {*axes}
        if not varied and not key.endswith((".code", ".sha256")):
            # Methods have settings of their own, but data to be compared on.
            is_shared = key.startswith("data.") and key != "data.eval_size"
            column = runs.loc[same | is_shared, key].dropna()
            lines += [f"{key}={value}" for value in column[~column.isin(asked[key])].unique()]
    if not lines:
        return []
    more = f" and {len(lines) - 3} more" if len(lines) > 3 else ""
    return [
        f"runs with {', '.join(lines[:3])}{more} are recorded there too, and tables show all; "
        "another name keeps them apart"
    ]


def older(runs: pd.DataFrame) -> list[str]:
    """Say which versions made recorded runs, if they were others than these."""
    counts = Counter(map(provenance.changed, runs["versions"]))
    return [
        f"{count} of them were made by {versions}" for versions, count in counts.items() if versions
    ]
