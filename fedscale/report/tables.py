"""Tables over seeds from the records: pure functions from DataFrame to DataFrame.

They take what `fedscale.load` returns. A run without a label is one of the swept runs; a run with
a label is a reference that the swept ones are set beside, and the label is its name.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import pandas as pd
from scipy.special import stdtrit

from fedscale.config import RunConfig
from fedscale.records.files import StoreError
from fedscale.records.schemas import SCHEMAS, STATUSES
from fedscale.report import legends, scores
from fedscale.report.differences import PLAIN_KEYS, compared, differences, unpaired
from fedscale.report.sequential import judged
from fedscale.tasks.measures import Measure


class BadRecords(StoreError, ValueError):
    """Records that were changed by hand, or a key that they do not have."""


HASH = re.compile("[0-9a-f]{64}")
COSTS = ("merge_seconds", "bytes_sent")


def columns(tasks: Sequence[Measure]) -> list[str]:
    """Return the columns of `sweep_table` after the name and the keys; tasks: their scores."""
    measures = [f"{score.name}{own}" for own in ("", "_own") for score in tasks]
    measures += ["consensus_error", "prompt_spread"]
    names = [name for measure in measures for name in (measure, f"{measure}_std")]
    names[2 * len(tasks) : 2 * len(tasks)] = ["difference", "difference_ci"]
    return ["runs", *names, *COSTS, *(status for status in STATUSES if status != "completed")]


def noted(rounds: pd.DataFrame) -> list[str]:
    """Return the columns of `rounds` that metrics, tasks and a user's parts have added."""
    known = {*SCHEMAS["rounds"].names, *SCHEMAS["runs"].names, *RunConfig.model_fields}
    of_scores = tuple(f"{score.name}_" for score in scores.of(rounds))
    return [
        name
        for name in rounds.columns
        if "." not in name and name not in known and not name.startswith(of_scores)
    ]


def varying_keys(records: pd.DataFrame) -> list[str]:
    """Return the keys that differ between runs of one label, method and case; not seed or layout.

    That some runs lack a key follows from the names of their parts; it counts only where nothing
    else tells the runs apart. The hash of a part's code counts where its name has several.

    Args:
        records: any table that `fedscale.load` returns.
    """
    runs = records.drop_duplicates("run_id")
    keys = [name for name in runs.columns if "." in name or name in PLAIN_KEYS]
    within = [name for name in ("label", "method", "case") if name in runs.columns]
    counts = runs.groupby(within, dropna=False)[keys].nunique()
    codes = [name for name in keys if name.endswith(".code")]
    varying = [name for name in keys if (counts[name] > 1).any() and name not in codes]
    varying += [name for name in codes if _changed(runs, name)]

    def told_apart(names: Sequence[str]) -> int:
        return len(runs[[*within, "seed", *names]].drop_duplicates())

    for name in keys:
        if told_apart(varying) == len(runs):
            break
        if told_apart([*varying, name]) > told_apart(varying):
            varying.append(name)
    return [*(["case"] if _named_cases(records) else []), *varying]


def _unlike(runs: pd.DataFrame, keys: Sequence[str]) -> list[str]:
    """Return further keys in which the methods differ although they belong to none of them.

    These are rounds, precision, and the fewest that tell their data apart. Each method may have one
    value of them: of two sweeps with one name, say.
    """
    swept = runs[runs["label"] == ""]
    where = [name for name in ("case",) if name in keys]
    data = [name for name in runs.columns if name.startswith("data.")]
    data = [name for name in data if not name.endswith((".code", ".eval_size"))]
    data.sort(key=lambda name: (name not in keys, swept[name].isna().any(), name != "data.name"))

    def told_apart(names: Sequence[str]) -> int:
        return len(swept[[*where, *names]].drop_duplicates()) if [*where, *names] else 1

    keys_apart: list[str] = []
    for name in data:
        if told_apart([*keys_apart, name]) > told_apart(keys_apart):
            keys_apart.append(name)
    plain = [name for name in ("rounds", "precision") if name in runs.columns]
    return [
        name
        for name in (*keys_apart, *(name for name in plain if told_apart([name]) > told_apart([])))
        if name not in keys
    ]


def _changed(runs: pd.DataFrame, code: str) -> bool:
    slot = code.removesuffix(".code")
    part = f"{slot}.partition" if slot == "data" else f"{slot}.name"
    return bool((runs.groupby(part)[code].nunique() > 1).any())


def at(records: pd.DataFrame, where: Mapping[str, Any]) -> pd.DataFrame:
    """Return the records at values of keys; a run that lacks a key stands beside all its values.

    Args:
        records: any table that `fedscale.load` returns.
        where: key → value, or a tuple of values.
    """
    for key, value in where.items():
        values = value if isinstance(value, tuple) else (value,)
        records = records[records[key].isin(values) | records[key].isna()]
    return records


def settings(
    records: pd.DataFrame, keys: Sequence[str]
) -> Iterator[tuple[tuple[Any, ...], pd.DataFrame]]:
    """Yield each combination of the keys' values that occurs, sorted, with its records as in `at`.

    What only lacks keys of another combination is none of its own.
    """
    combinations = records[list(keys)].drop_duplicates().sort_values(list(keys))
    for values in combinations.itertuples(index=False, name=None):
        where = dict(zip(keys, values, strict=True))
        known = {key: value for key, value in where.items() if pd.notna(value)}
        if (combinations[list(known)] == pd.Series(known)).all(axis=1).sum() == 1:
            yield values, at(records, where)


def _named_cases(records: pd.DataFrame) -> bool:
    return "case" in records.columns and bool((records["case"].fillna("") != "").any())


def final_rounds(rounds: pd.DataFrame) -> pd.DataFrame:
    """Return the last measured round of each completed run, one row per run, in run order.

    `merge_seconds` becomes the run's mean per round, `bytes_sent` its mean per active client and
    round.

    Raises:
        ValueError: a completed run none of whose rounds was measured.
    """
    done = rounds[rounds["status"] == "completed"]
    measured = done[scores.measured(done).notna()]
    if missing := set(done["run_id"]) - set(measured["run_id"]):
        raise BadRecords(f"completed but never measured: {', '.join(sorted(missing))}")
    last = measured.groupby("run_id", sort=False).tail(1)
    sent = done["bytes_sent"] / done["active_clients"].where(done["active_clients"] > 0)
    means = done.assign(bytes_sent=sent).groupby("run_id")[["merge_seconds", "bytes_sent"]].mean()
    return last.drop(columns=means.columns).join(means, on="run_id").reset_index(drop=True)


def sweep_table(
    rounds: pd.DataFrame,
    key: str | Sequence[str] = (),
    *,
    runs: pd.DataFrame | None = None,
    order: Sequence[Any] = (),
    until: float | None = None,
) -> pd.DataFrame:
    """Set the swept values beside each other: one row per value, then one per reference.

    Runs that differ in a key that was not asked for (two sweeps in one folder) are not averaged:
    that key becomes a column too.

    Args:
        rounds: `fedscale.load(folder)`.
        key: the swept configuration key, or several (a grid); () = the keys that vary.
        runs: `fedscale.load(folder, "runs")`; with it, runs that ended before their first record
            are counted too.
        order: values of the first key in the order of the rows; () = sorted.
        until: `deciding.remembered(folder)`: the interval then holds although the seeds were chosen
            by what the first ones said, and a column `verdict` says why there are no more.

    Returns:
        Columns: name (the method or the reference's label), reference (bool), the keys (null for
        a method that lacks one, and for a reference that does not vary in it), runs (completed,
        over seeds), accuracy (of other tasks their score by its name, as r2), difference (see
        `differences`; `attrs["compared"]` says to what) and difference_ci (half its 95 % interval,
        by Student's t, from 3 seeds on; null where all seeds have one difference); at the last
        measured round accuracy_own (on each client's own labels or samples), consensus_error and
        prompt_spread; of these and the score the standard deviations over seeds (n − 1 in the
        denominator; null for one run); merge_seconds (per round, summed over workers), bytes_sent
        (per client and round), the number of runs not completed: running, diverged, failed; and
        what is `noted`, with standard deviations.

    Raises:
        ValueError: a key that the records do not have; a completed run without measurements.
    """
    by_run, keys = compared_runs(rounds, key, runs)
    beside, own = setting_keys(keys), noted(rounds)
    tasks = scores.of(rounds if runs is None else runs)
    if until is not None:
        by_run = by_run.join(judged(by_run, beside, until / 100))
    place = {value: index for index, value in enumerate(order)}

    def rank(column: pd.Series) -> pd.Series:
        first = bool(keys) and column.name == keys[0] and bool(place)
        return column.map(lambda value: place.get(value, len(place))) if first else column

    names = columns(tasks)
    table = _statistics(by_run, keys, [*(n for n in names if f"{n}_std" in names), *own])
    table = table.sort_values(["reference", "name", *keys], kind="stable", key=rank)
    more = [column for name in own for column in (name, f"{name}_std")]
    more += ["verdict"] * ("verdict" in table)
    table = table[["name", "reference", *keys, *names, *more]].reset_index(drop=True)
    table.attrs |= {"scores": [score.name for score in tasks], "noted": own}
    table.attrs |= {"compared": compared(by_run, beside), "unpaired": unpaired(by_run, beside)}
    return table


def compared_runs(
    rounds: pd.DataFrame, key: str | Sequence[str] = (), runs: pd.DataFrame | None = None
) -> tuple[pd.DataFrame, list[str]]:
    """Return a row per run with what it measured last and its difference, and the keys that vary.

    Args:
        rounds, key, runs: as of `sweep_table`.
    """
    by_run = (rounds if runs is None else runs).drop_duplicates("run_id")
    keys = list(dict.fromkeys([*_keys(by_run, key), *varying_keys(by_run)]))
    keys += _unlike(by_run, keys)
    by_run = _measured(by_run, final_rounds(rounds), keys, noted(rounds))
    by_run["difference"] = differences(by_run, setting_keys(keys))
    return by_run, keys


def setting_keys(keys: Sequence[str]) -> list[str]:
    """Return the keys that make a setting beside the method's name."""
    return [name for name in keys if name != "method"]


def _measured(
    runs: pd.DataFrame, finals: pd.DataFrame, keys: Sequence[str], own: Sequence[str]
) -> pd.DataFrame:
    """Return a row per run: its name, whether it is a reference, the keys, what was measured."""
    recorded = {
        column: column.removesuffix("_mean")
        for score in scores.of(runs)
        for column in (score.mean, f"{score.name}_own_mean")
    }
    values = finals.assign(score=scores.measured(finals)).set_index("run_id")
    values = values.rename(columns=recorded).reindex(
        columns=["score", *recorded.values(), "consensus_error", "prompt_spread", *own, *COSTS]
    )
    kept = dict.fromkeys(["run_id", "label", "method", "status", "seed", *keys])
    by_run = runs[list(kept)].join(values, on="run_id")
    by_run["measure"] = scores.by_run(runs)
    by_run["reference"] = by_run["label"] != ""
    by_run["name"] = _names(by_run)
    for name, group in by_run[by_run["reference"]].groupby("name"):
        for column in keys:
            if group[column].nunique(dropna=False) == 1:
                by_run[column] = by_run[column].where(by_run["name"] != name)
    for status in STATUSES:
        by_run[status] = by_run["status"] == status
    return by_run


def _statistics(by_run: pd.DataFrame, keys: Sequence[str], measures: list[str]) -> pd.DataFrame:
    """Return means, deviations and intervals over the runs of each setting."""
    grouped = by_run.groupby(["reference", "name", *keys], dropna=False)
    table = grouped[[*measures, *COSTS, "difference"]].mean()
    spread = grouped[measures].std(ddof=1)
    count = grouped["difference"].count()
    error = grouped["difference"].std(ddof=1) / count**0.5
    # Two seeds say nothing of a spread: their interval is 13 times its standard error. Nor do
    # methods that draw nothing: all seeds are one measurement on the same images.
    known = (count > 2) & (error > 1e-12)
    table["difference_ci"] = error.where(known) * stdtrit(count.clip(lower=2) - 1, 0.975)
    if "verdict" in by_run:
        table["verdict"] = grouped["verdict"].first()
        table["difference_ci"] = grouped["half_width"].first().where(known)
    for name in measures:
        table[f"{name}_std"] = spread[name]
    return (
        table.join(grouped[list(STATUSES)].sum())
        .rename(columns={"completed": "runs"})
        .reset_index()
    )


def completed(rounds: pd.DataFrame) -> pd.DataFrame:
    """Return the measured rounds of completed runs, to draw them.

    Raises:
        ValueError: there are none.
    """
    done = rounds[(rounds["status"] == "completed") & scores.measured(rounds).notna()]
    if done.empty:
        raise ValueError("no completed run in the records: nothing to draw")
    return done


def ended(rounds: pd.DataFrame, runs: pd.DataFrame) -> pd.DataFrame:
    """Return the rounds of runs that came to an end, good or bad.

    Runs that ended before their first record have a row without measurements: who leaves them out
    flatters a method that diverges.

    Args:
        rounds, runs: both tables of a sweep, as `fedscale.load` returns them.
    """
    without = runs[~runs["run_id"].isin(rounds["run_id"])]
    every = pd.concat([rounds, without.reindex(columns=rounds.columns)], ignore_index=True)
    return every[every["status"].isin(["completed", "diverged", "failed"])]


def _names(runs: pd.DataFrame) -> pd.Series:
    """Return a run's method, or its label as a reference; both where several methods have it."""
    several = runs.groupby("label")["method"].transform("nunique") > 1
    labels = runs["label"].where(~several, with_method(runs))
    return labels.where(runs["reference"], runs["method"])


def with_method(records: pd.DataFrame) -> pd.Series:
    """Return references as `label (method)`."""
    return records["label"] + " (" + records["method"] + ")"


def _keys(records: pd.DataFrame, key: str | Sequence[str]) -> list[str]:
    keys = [key] if isinstance(key, str) else list(key)
    for name in keys:
        if name not in records.columns:
            near = [c for c in records.columns if c.split(".")[-1] == name.split(".")[-1]]
            hint = f"; did you mean {near[0]}?" if near else ""
            raise BadRecords(f"key={name!r}: no such column in the records{hint}")
    return keys


def text(value: Any) -> str:
    """Write a key's value for people: short numbers, nothing for null."""
    if value is None or value != value:
        return ""
    shown = f"{value:.4g}" if isinstance(value, float | np.floating) else str(value)
    shown = shown[:8] if HASH.fullmatch(shown) else shown
    return legends.name(shown)


def cell(value: Any) -> str:
    """Write a key's value into a table; – for a run that does not have the key."""
    return text(value) or "–"


def endings(runs: pd.DataFrame) -> str:
    """Say how many runs have each status: 2 running, 6 completed."""
    counts = runs["status"].value_counts()
    return ", ".join(f"{counts[name]} {name}" for name in STATUSES if name in counts)
