"""Combine the workers' training and evaluation metrics into rows of the result tables.

Training produces `StageReport`s, from which `step_row` builds a row of the `rounds` table.
Evaluation produces one dictionary per worker. From these, `evaluation_columns` adds the test
metrics to that row, and `client_rows` builds the rows of the `clients` table.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from fedscale import metrics
from fedscale.algorithms._runtime.effort import Effort
from fedscale.engine.traffic import Traffic
from fedscale.graphs import mixing
from fedscale.records.schemas import SCHEMAS
from fedscale.steps.step import Step

COLUMNS = tuple(name for name in SCHEMAS["rounds"].names if name != "run_id")
CLIENT_COLUMNS = tuple(name for name in SCHEMAS["clients"].names if name != "run_id")

LOSS_WARNING_THRESHOLD = 10_000
"""The mean training loss above which a run gets a divergence warning."""
RHO_EVERY_ROUND = 512
"""Above this many clients, the mixing factor ρ is computed only in evaluated rounds."""
_SCALAR_BYTES = 4
"""A number that a client sends besides its model, such as its loss, is a float32."""


@dataclass
class StageReport:
    """The training losses, bytes sent and durations that one call on a worker reports.

    Attributes:
        losses: the clients' mean training losses, one array per group of clients.
        notes: the custom metrics that components logged, one dict per group of clients.
        extra_scalars: how many numbers, such as its loss, a client sends besides its model.
        work: the inputs of the time simulation, one (4, clients) array per group. Its rows are the
            client IDs, the number of local training loops, and the bytes uploaded and downloaded.
        links: (sender, receiver, bytes) for the clients whose messages differ by receiver.
        delays: (ID, bytes sent, bytes received, operations) for further work of a client or server
            after the exchange of messages. The time simulation reads `links` and `delays`.
        gradient_steps: the number of optimizer steps that the clients took.
        effort: the samples and trainable weights in the backward passes of clients and servers.
        has_own_weights: whether an algorithm's `aggregate` hook has chosen its own mixing weights.
        bytes_prompts: the bytes of the prompts that the clients sent.
    """

    losses: list[np.ndarray] = field(default_factory=list)
    notes: list[dict[str, np.ndarray]] = field(default_factory=list)
    work: list[np.ndarray] = field(default_factory=list)
    links: list[tuple[float, ...]] = field(default_factory=list)
    delays: list[tuple[float, ...]] = field(default_factory=list)
    gradient_steps: int = 0
    effort: Effort = field(default_factory=Effort)
    has_own_weights: bool = False
    bytes_sent: float = 0.0
    bytes_prompts: float = 0.0
    bytes_downloaded: float = 0.0
    extra_scalars: int = 0
    train_seconds: float = 0.0
    merge_seconds: float = 0.0

    def add_traffic(self, traffic: Traffic) -> None:
        """Count the messages of a group of clients."""
        self.bytes_sent += traffic.sent
        self.bytes_prompts += traffic.prompts
        self.bytes_downloaded += traffic.downloaded

    @contextmanager
    def merging(self) -> Iterator[None]:
        """Add the duration of the `with` block to `merge_seconds`, the aggregation time."""
        started = time.perf_counter()
        yield
        self.merge_seconds += time.perf_counter() - started


def step_row(
    step: Step,
    reports: Sequence[StageReport],
    always_rho: bool = False,
    exchanges: Sequence[tuple[Step, Sequence[StageReport]]] = (),
) -> dict[str, Any]:
    """Combine the workers' reports into one round's training loss, traffic and timing metrics.

    The result is a row of the `rounds` table, to which evaluation metrics are added later.

    Args:
        step: the plan of the round or, if clients exchange messages several times in the round, of
            the last exchange.
        reports: all reports of the round.
        always_rho: whether to compute the mixing factor ρ even where that is costly.
        exchanges: the plan and the reports of each exchange. By default, the round has only one.
    """
    loss = np.concatenate([losses for report in reports for losses in report.losses])
    scalar_bytes = _scalar_bytes(exchanges or [(step, reports)])
    sent = sum(report.bytes_sent for report in reports) + scalar_bytes
    downloaded = sum(report.bytes_downloaded for report in reports)
    # `mixing.row` has the weights of a server's average, and is None without a server.
    is_gossip = step.mixing.row is None
    if is_gossip:  # Neighbours receive the scalars too.
        downloaded += scalar_bytes
    effort = Effort.total(report.effort for report in reports)
    is_effort_unknown = np.isnan(effort.samples)
    return {
        **dict.fromkeys(COLUMNS),
        "round": step.round,
        "phase": step.phase,
        "cycle": step.cycle,
        "loss": float(np.nanmean(loss)) if np.isfinite(loss).any() else None,
        "rho": _mixing_factor(step, reports, always=always_rho),
        "bytes_sent": round(sent),
        "bytes_prompts": round(sum(report.bytes_prompts for report in reports)),
        "bytes_downloaded": round(downloaded),
        "gradient_steps": sum(report.gradient_steps for report in reports),
        "gradient_samples": None if is_effort_unknown else effort.samples,
        "trained_weights": None if is_effort_unknown else effort.weights,
        "train_seconds": sum(report.train_seconds for report in reports),
        "merge_seconds": sum(report.merge_seconds for report in reports),
        **_mean_notes([notes for report in reports for notes in report.notes]),
        **step.notes,  # the columns that the protocol adds
        "active_clients": len(step.cohort.ids),
    }


def _mixing_factor(step: Step, reports: Sequence[StageReport], always: bool) -> float | None:
    """Return a round's ρ, or None if it is unknown or too costly to compute in this round."""
    if any(report.links or report.has_own_weights for report in reports):
        # The clients chose their receivers or weights, so the planned matrix was not applied.
        return None
    if step.mixing.row is not None:
        return 0.0  # A server gives all clients the same model.
    is_evaluated = step.measure
    clients = step.mixing.shape[0]
    if always or is_evaluated or clients <= RHO_EVERY_ROUND:
        return mixing.mixing_factor(step.mixing.matrix)
    return None


def _scalar_bytes(exchanges: Sequence[tuple[Step, Sequence[StageReport]]]) -> float:
    """Return the total size of the scalars that accompany the messages of a round."""
    scalars = 0
    for step, reports in exchanges:
        if per_message := extra_scalars(step, reports):
            scalars += per_message * step.message_counts.values.sum()
    return _SCALAR_BYTES * float(scalars)


def extra_scalars(step: Step, reports: Sequence[StageReport]) -> int:
    """Return how many scalars a client sends besides its model, e.g. its loss."""
    count = max(report.extra_scalars for report in reports)
    is_push_sum = step.update_scales is not None
    if is_push_sum:  # Each message also carries its sender's weight.
        count += 1
    return count


def weighted_mean(values: np.ndarray, weights: np.ndarray) -> float | None:
    """Return the weighted mean of the clients' values that are not NaN, or None without any."""
    known = ~np.isnan(values) & (weights > 0)
    if not known.any():
        return None
    return float(np.average(values[known], weights=weights[known]))


def _mean_notes(notes: Sequence[dict[str, np.ndarray]]) -> dict[str, float | None]:
    """Average over clients each metric that components logged with `note()`, ignoring NaN."""
    means: dict[str, float | None] = {}
    for column in dict.fromkeys(column for note in notes for column in note):
        values = np.concatenate([note[column] for note in notes if column in note])
        known = values[~np.isnan(values)]
        means[column] = float(known.mean()) if len(known) else None
    return means


def evaluation_columns(
    reports: Sequence[dict[str, Any]], population: dict[str, Any]
) -> dict[str, Any]:
    """Summarize one round's test metrics, such as the mean accuracy, by result column name.

    `reports` holds each worker's per-client metrics. `population` holds the metrics over all
    clients, such as the averaged model's score.
    """
    chunks = _chunks_of(reports)  # one dictionary of arrays per group of clients
    metric = population["measure"]  # the name of the task's main metric, such as "accuracy"
    # "score" is each client's value of that metric, and "score_own" its value on data that is
    # distributed like the client's own.
    all_scores = _concatenated(chunks, "score")
    own_scores = _concatenated(chunks, "score_own")
    prompts = _concatenated(chunks, "prompts")  # each client's number of prompts
    uses_held_out_samples = "weight" in chunks[0]
    if uses_held_out_samples:
        # Each client was scored on its own held-out samples, and its weight is 0 if it has none.
        weights = _concatenated(chunks, "weight")
        summaries = _held_out_means(metric, all_scores, weights, chunks)
        scores = np.sort(all_scores[weights > 0])
        worst_tenth = scores[: math.ceil(len(scores) / 10)]
        summaries[f"{metric}_worst_tenth"] = float(worst_tenth.mean())
        if "unseen" in population:  # The run has clients that never train and are only evaluated.
            summaries[f"{metric}_unseen"] = population["unseen"]
    else:
        scores = all_scores
        summaries = _shared_test_summaries(metric, len(scores), own_scores, chunks, population)

    copied = ("consensus_error", "disagreement", "prompt_norm", "prompt_spread", "head_error")
    return {
        f"{metric}_mean": float(scores.mean()),
        f"{metric}_min": float(scores.min()),
        f"{metric}_max": float(scores.max()),
        f"{metric}_std": float(scores.std()),
        f"{metric}_own_mean": None if np.isnan(own_scores).all() else float(np.nanmean(own_scores)),
        f"{metric}_averaged": population["averaged"],
        **{column: population[column] for column in copied},
        "prompts_mean": float(prompts.mean()),
        "evaluated_clients": len(own_scores),
        "measure_seconds": population["seconds"] + sum(report["seconds"] for report in reports),
        # With held-out samples, `summaries` replaces the first column with a weighted mean.
        **summaries,
    }


def _shared_test_summaries(
    metric: str,
    num_clients: int,
    own_scores: np.ndarray,
    chunks: Sequence[dict[str, Any]],
    population: dict[str, Any],
) -> dict[str, float | None]:
    """Return the further columns of a run in which all clients are scored on the same test set."""
    # The confidence interval is over test samples, each with its mean score over the clients.
    per_sample = sum(chunk["score_sum_per_sample"] for chunk in chunks) / num_clients
    test_size = population["images"]  # The key is the same for samples of any kind.
    summaries: dict[str, float | None] = {
        f"{metric}_ci": metrics.confidence_half_width(per_sample, test_size)
    }
    # A chunk's "notes" are all further metrics, by name.
    summaries |= _mean_notes([chunk["notes"] for chunk in chunks])
    if "weight_own" in chunks[0]:  # The dataset also gives each client its own test samples.
        weights = _concatenated(chunks, "weight_own")
        summaries[f"{metric}_own_weighted"] = weighted_mean(own_scores, weights)
    return summaries


def _held_out_means(
    name: str, scores: np.ndarray, weights: np.ndarray, chunks: Sequence[dict[str, Any]]
) -> dict[str, float | None]:
    """Average the clients' scores and other metrics, weighted by their held-out samples."""
    columns = {f"{name}_mean": scores, **_client_columns(chunks, "notes")}
    # A metric that uses only part of a client's samples has weights of its own.
    column_weights = _client_columns(chunks, "note_weights")
    return {
        column: weighted_mean(values, column_weights.get(column, weights))
        for column, values in columns.items()
    }


def finetuning_columns(reports: Sequence[dict[str, Any]], row: dict[str, Any]) -> dict[str, Any]:
    """Return the columns on the training that an evaluation has done, such as local fine-tuning.

    `row` is the round's row from `step_row`, which the caller updates with the result.
    """
    if row["gradient_samples"] is None:  # The round's backward passes could not be measured.
        return {}
    effort = Effort.total(chunk["effort"] for chunk in _chunks_of(reports) if "effort" in chunk)
    # This column is the largest number of trainable parameters in any backward pass of the round.
    trained_weights = max(row["trained_weights"] or 0, effort.weights)
    return {"finetuning_samples": effort.samples, "trained_weights": trained_weights}


def _chunks_of(reports: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the metrics of every group of clients in the workers' evaluation reports."""
    return [chunk for report in reports for chunk in report["chunks"]]


def _concatenated(chunks: Sequence[dict[str, Any]], key: str) -> np.ndarray:
    return np.concatenate([chunk[key] for chunk in chunks])


def _client_columns(chunks: Sequence[dict[str, Any]], kind: str) -> dict[str, np.ndarray]:
    """Join the chunks' per-client values by column, with NaN where a chunk lacks the column.

    `kind` is a key such as "notes", under which a chunk may have {column: one value per client}.
    """
    names = dict.fromkeys(name for chunk in chunks for name in chunk.get(kind, ()))
    missing = [np.full(len(chunk["score"]), np.nan) for chunk in chunks]
    columns = {}
    for name in names:
        values = [
            chunk.get(kind, {}).get(name, nans) for chunk, nans in zip(chunks, missing, strict=True)
        ]
        columns[name] = np.concatenate(values).astype(float)
    return columns


def new_warnings(
    reports: Sequence[dict[str, Any]], known: Sequence[str], rounds: Sequence[dict[str, Any]] = ()
) -> list[str]:
    """Return the workers' warnings that are not already in `known`.

    A warning is added if the training loss exploded in any of the result rows in `rounds`.
    """
    texts = [text for report in reports for text in report.get("warnings", ())]
    if any((row["loss"] or 0) > LOSS_WARNING_THRESHOLD for row in rounds):
        texts.append(
            f"the training loss rose above {LOSS_WARNING_THRESHOLD:,}; use a smaller local.lr"
        )
    return [text for text in dict.fromkeys(texts) if text not in known]


def client_rows(
    round: int, reports: Sequence[dict[str, Any]], name: str, clients: Sequence[dict[str, Any]]
) -> list[dict[str, Any]]:
    """Return one result row per evaluated client, with its test metrics in this round.

    Args:
        round: the evaluated round.
        reports: each worker's evaluation report.
        name: the name of the task's main metric.
        clients: the columns `client`, `domain` and `samples` of each evaluated client.
    """
    chunks = _chunks_of(reports)
    # This maps each result column to its key in the chunks.
    keys = {name: "score", f"{name}_own": "score_own", "loss": "loss", "prompts": "prompts"}
    columns = {column: _concatenated(chunks, key) for column, key in keys.items()}
    # A chunk's "columns" describe the clients, its "notes" are further metrics, and "latest" has
    # the values that an algorithm logged last. If names collide, the later of these wins.
    for kind in ("columns", "notes", "latest"):
        columns |= _client_columns(chunks, kind)
    return [
        {
            **dict.fromkeys(CLIENT_COLUMNS),
            "round": round,
            **client,
            **{column: values[index].item() for column, values in columns.items()},
        }
        for index, client in enumerate(clients)
    ]
