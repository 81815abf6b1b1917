"""Find the rows of a table whose measured effort or conditions differ from the baseline's.

A row is one configuration, with one run per seed. Its effort is what it spent: gradient
computations, trained weights, bytes and tuning trials. Conditions are settings of the experiment,
such as the choice of optimizer, which a custom method may fail to apply. `footnotes` prints the
differences below the table, so that an unequal comparison is visible.

`rounds` and `runs` are the tables from `fedscale.load`, with one row per round and per run. Their
dotted columns, such as `local.lr`, hold the run's settings.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from statistics import fmean
from typing import Any, NamedTuple

import pandas as pd

from fedscale.report.compare.citations import METHODS
from fedscale.report.notes.experiment import counted
from fedscale.report.values import finals
from fedscale.store.parquet.schemas import CONDITIONS

# A row differs from the baseline if the relative difference of an amount exceeds its tolerance.
_COUNT_TOLERANCE = 0.005
"""For gradient computations and trained weights, which the data and the seed determine."""
_BYTES_TOLERANCE = 0.05
"""For bytes, to which a few scalars or a private output layer make no real difference."""
_STEPS_TOLERANCE = 0.25
"""For steps, whose number also depends on the clients' incomplete last batches."""
_SAMPLING_NOISE = 0.1
"""The least tolerance between runs with other seeds or partitions, whose clients differ in size."""
_WEIGHT_DECAY = "optimizer.weight_decay"
_WEIGHTING = "regime.average"
_WEIGHTINGS = {"uniform": "equally", "samples": "by samples"}
_TRAINING_SETTINGS = {
    "local.batch_size": "batch size",
    "local.lr_schedule": "learning rate schedule",
    "local.decay": "learning rate decay",
    "local.warmup_rounds": "warm-up rounds",
    "local.random_crop": "random crop",
    "local.random_flip": "random flip",
    "local.drop_last": "dropping the last batch",
    _WEIGHT_DECAY: "weight decay",
    _WEIGHTING: "weighting",
}
"""Conditions of the experiment that neither a row's name nor a measurement reveals."""
_USUAL_BASELINES = ("fedavg", "dpsgd")
_CONTROLS = ("centralized", "local_only")
"""Methods that only bound what federated training can reach, and so make poor baselines."""


class Effort(NamedTuple):
    """What one completed run did. A number that was not measured is NaN."""

    method: str
    draw: tuple[int, ...]
    """The seed and a number for the data settings. Runs with equal draws have the same clients."""
    gradients: float
    """The samples that passed backward in training and in the final evaluation's fine-tuning."""
    steps: float
    trained_weights: float
    bytes_sent: float
    bytes_downloaded: float
    trials: int
    """The number of tuning trials behind the run, or 0 if it was not tuned."""
    ignored: tuple[str, ...] | None
    """The conditions that the method never applied, or None if the run predates this record."""
    settings: Mapping[str, Any]
    is_compressed: bool


def measure(
    rounds: pd.DataFrame, runs: pd.DataFrame, trials: Mapping[str, int]
) -> dict[str, Effort]:
    """Return the effort of each completed run by run ID, given each tuned run's `trials`."""
    runs = runs.drop(columns="config", errors="ignore")  # This column is too large to copy.
    runs = runs[runs["status"] == "completed"].drop_duplicates("run_id")
    totals = _totals(rounds).reindex(runs["run_id"]).astype(float)
    # These two data settings leave the clients unchanged.
    data_settings = runs.filter(regex=r"^data\.(?!eval_size|split_sha256)").astype(str)
    # Runs with equal data settings get the same number.
    data_ids = (
        data_settings.groupby([*data_settings], dropna=False).ngroup()
        if data_settings.size
        else [0] * len(runs)
    )
    columns = ["run_id", "method", "seed", "ignored_conditions", "compression.name"]
    records = runs.filter([*columns, *_TRAINING_SETTINGS]).to_dict("records")
    efforts = {}
    for record, data_id, run_totals in zip(
        records, data_ids, totals.to_dict("records"), strict=True
    ):
        ignored_keys = None
        if isinstance(recorded := record.get("ignored_conditions"), str):
            ignored_keys = tuple(key for key in recorded.split(",") if key)
        efforts[record["run_id"]] = Effort(
            method=record["method"],
            draw=(record["seed"], data_id),
            gradients=run_totals["gradients"],
            steps=run_totals["steps"],
            trained_weights=run_totals["trained_weights"],
            bytes_sent=run_totals["bytes_sent"],
            bytes_downloaded=run_totals["bytes_downloaded"],
            trials=trials.get(record["run_id"], 0),
            ignored=ignored_keys,
            settings={key: record[key] for key in _TRAINING_SETTINGS if pd.notna(record.get(key))},
            is_compressed=pd.notna(record.get("compression.name")),
        )
    return efforts


def _totals(rounds: pd.DataFrame) -> pd.DataFrame:
    """Return the totals of each completed run, by run ID."""
    columns = ["run_id", "round", "bytes_sent", "bytes_downloaded"]
    columns += ["gradient_steps", "gradient_samples", "finetuning_samples", "trained_weights"]
    completed = rounds.reindex(columns=columns)[rounds["status"] == "completed"]

    def total(name: str) -> pd.Series:
        return finals.running_total(completed, name).groupby(completed["run_id"]).last()

    by_run = completed.groupby("run_id")
    # Earlier evaluations fine-tune copies that are discarded, so only the last one counts.
    finetuning = by_run["finetuning_samples"].last().astype(float).fillna(0)
    return pd.DataFrame(
        {
            "gradients": total("gradient_samples") + finetuning,
            "steps": total("gradient_steps").where(total("gradient_samples").notna()),
            "trained_weights": by_run["trained_weights"].max(),
            "bytes_sent": total("bytes_sent"),
            "bytes_downloaded": total("bytes_downloaded"),
        }
    )


def default_baseline[Row](rows: Mapping[Row, Sequence[Effort]]) -> Row:
    """Choose the row with which effort is compared if the user named no baseline.

    This is FedAvg or D-PSGD, or else a built-in method, with the least effort. It is not the best
    row, because a method that wins by training longer must carry the mark itself.
    """

    def rank(row: Row) -> tuple[float, ...]:
        runs = rows[row]
        method = runs[0].method
        usual_rank = _USUAL_BASELINES.index(method) if method in _USUAL_BASELINES else math.inf
        amounts = (_mean(runs, name) for name in ("gradients", "trained_weights", "bytes_sent"))
        # The smallest tuple wins, so each test that is true counts against the row.
        return (
            usual_rank,
            method not in METHODS,
            method in _CONTROLS,
            runs[0].is_compressed,
            any(run.ignored for run in runs),
            *(math.inf if math.isnan(amount) else amount for amount in amounts),
        )

    return min(rows, key=rank)


def differences(
    runs: Sequence[Effort], baseline: Sequence[Effort], shown: Iterable[str] = ()
) -> Iterator[str]:
    """Yield how the runs of one row differ from the baseline's, such as "2 trials against 12".

    `shown` lists the settings whose values the table states itself.
    """
    # `describe` returns a list with one phrase, which is empty if the amounts do not differ.
    describe = partial(_describe_ratio, runs, baseline)
    gradient_phrases = describe("gradients", "gradient computations", _COUNT_TOLERANCE)
    yield from gradient_phrases
    batch_sizes = {side[0].settings.get("local.batch_size") for side in (runs, baseline)}
    # If the gradient computations and `local.batch_size` agree, only the number of steps reveals a
    # method that has chosen its own batch size.
    if not gradient_phrases and len(batch_sizes) == 1:
        yield from describe("steps", "gradient steps", _STEPS_TOLERANCE)
    yield from describe("trained_weights", "trained weights", _COUNT_TOLERANCE)
    sent_phrases = describe("bytes_sent", "bytes", _BYTES_TOLERANCE)
    downloaded_phrases = describe("bytes_downloaded", "bytes", _BYTES_TOLERANCE)
    if sent_phrases == downloaded_phrases:  # One phrase covers both directions.
        yield from sent_phrases
    else:
        yield from describe("bytes_sent", "bytes sent", _BYTES_TOLERANCE)
        yield from describe("bytes_downloaded", "bytes downloaded", _BYTES_TOLERANCE)
    if runs[0].trials != baseline[0].trials:
        yield f"{counted(runs[0].trials, 'trial')} against {baseline[0].trials}"
    for key, value in runs[0].settings.items():
        other = baseline[0].settings.get(key, value)
        if value == other or key in shown:
            continue
        if key != _WEIGHTING:
            title = _TRAINING_SETTINGS[key]
            yield f"{title} {_format_setting(value)} against {_format_setting(other)}"
        elif {value, other} == _WEIGHTINGS.keys():  # Local training has no weighting to compare.
            yield f"weights clients {_WEIGHTINGS[value]}, not {_WEIGHTINGS[other]}"


def _format_setting(value: object) -> str:
    if isinstance(value, bool):
        return "on" if value else "off"
    return f"{value:g}" if isinstance(value, float) else str(value)


def _mean(runs: Iterable[Effort], field: str) -> float:
    known = [amount for run in runs if not math.isnan(amount := getattr(run, field))]
    return fmean(known) if known else math.nan


def _describe_ratio(
    runs: Sequence[Effort], baseline: Sequence[Effort], field: str, noun: str, tolerance: float
) -> list[str]:
    """Return one phrase such as "2.0 times the bytes" if both sides measured `field` and differ."""
    runs = [run for run in runs if not math.isnan(getattr(run, field))]
    baseline = [run for run in baseline if not math.isnan(getattr(run, field))]
    if not runs or not baseline:
        return []
    common_draws = {run.draw for run in runs} & {run.draw for run in baseline}
    if common_draws:
        runs = [run for run in runs if run.draw in common_draws]
        baseline = [run for run in baseline if run.draw in common_draws]
    elif field != "trained_weights":  # A model's size does not depend on the sampled clients.
        tolerance = max(tolerance, _SAMPLING_NOISE)
    amount = _mean(runs, field)
    baseline_amount = _mean(baseline, field)
    if abs(amount - baseline_amount) <= tolerance * baseline_amount:
        return []
    if not baseline_amount:
        return [f"{noun} against none"]
    if not amount:
        return ["no communication" if noun == "bytes" else f"no {noun}"]
    return [f"{_format_ratio(amount / baseline_amount)} times the {noun}"]


def _format_ratio(ratio: float) -> str:
    """Format a ratio with two significant digits, or with as many as tell it from 1."""
    decimals = max(0, 1 - math.floor(math.log10(ratio)))
    while round(ratio, decimals) == 1:
        decimals += 1
    return f"{ratio:,.{decimals}f}"


def departures(runs: Sequence[Effort]) -> Iterator[str]:
    """Yield how a row's runs departed from their own settings, such as "ignores weight decay"."""
    keys = [*dict.fromkeys(key for run in runs for key in run.ignored or ())]
    # A method departs from a weight decay of 0 by having its own.
    if _WEIGHT_DECAY in keys and runs[0].settings.get(_WEIGHT_DECAY) == 0:
        keys.remove(_WEIGHT_DECAY)
        yield "adds weight decay"
    if keys:
        yield f"ignores {' and '.join(CONDITIONS.get(key, key) for key in keys)}"


def is_measured(runs: Iterable[Effort]) -> bool:
    """Return whether any of a row's runs recorded its computations and ignored conditions."""
    return any(run.ignored is not None and not _is_partly_counted(run) for run in runs)


def _is_partly_counted(run: Effort) -> bool:
    """Return whether a run has counted gradients in some of its rounds, but not in all.

    Some of its stored rounds lack the count, or a backward pass could not be attributed.
    """
    return math.isnan(run.gradients) and not math.isnan(run.trained_weights)
