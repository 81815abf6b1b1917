"""Combine the workers' training and evaluation metrics into rows of the result tables.

Training produces `StageReport`s, from which `step_row` builds a row of the `rounds` table.
Evaluation produces a `WorkerReport` per worker and one `PopulationReport`. From these,
`evaluation_columns` adds the test metrics to that row, and `client_rows` builds the rows of the
`clients` table. A chunk is the `GroupReport` of one group of a worker's clients.
"""

from __future__ import annotations

import math
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import reduce
from typing import Any, Literal

import numpy as np

from fedscale.algorithms.runtime.effort import Effort
from fedscale.core.containers.mappings import without
from fedscale.core.steps.step import Step
from fedscale.engine.evaluation.evaluation_reports import (
    GroupReport,
    PopulationReport,
    WorkerReport,
)
from fedscale.engine.rounds.traffic import Traffic
from fedscale.regimes.graphs import mixing
from fedscale.store import warning_kinds
from fedscale.store.parquet.schemas import SCHEMAS
from fedscale.store.searches.caveats import EXPLODED_LOSS
from fedscale.tasks.column_names import SITE_STATISTICS
from fedscale.tasks.metrics.population import confidence_half_width

COLUMNS = tuple(name for name in SCHEMAS["rounds"].names if name != "run_id")
CLIENT_COLUMNS = tuple(name for name in SCHEMAS["clients"].names if name != "run_id")

LOSS_WARNING_THRESHOLD = 10_000
"""The mean training loss above which a run gets a divergence warning."""
RHO_EVERY_ROUND = 512
"""Above this many clients, the mixing factor ρ is computed only in evaluated rounds.

ρ is the worst-case fraction of the disagreement between clients that remains after they have
averaged their models once with the round's mixing matrix.
"""
SCALAR_BYTES = 4

_ArrayKey = Literal["score", "score_own", "loss", "prompts", "weight", "weight_own"]
_ColumnsKey = Literal["notes", "own", "own_failures", "note_weights", "columns", "latest"]
"""A number that a client sends besides its model, such as its loss, is a float32."""


@dataclass
class StageReport:
    """The training losses, bytes sent and durations that one call on a worker reports.

    The clients of a call train in groups. Most lists have one item for each of these groups.
    """

    losses: list[np.ndarray] = field(default_factory=list)
    """Each client's mean training loss."""
    notes: list[dict[str, np.ndarray]] = field(default_factory=list)
    """The custom metrics that components logged, as {result column: one value per client}."""

    # The next three lists are read by the simulation of device and network times.
    work: list[np.ndarray] = field(default_factory=list)
    """Arrays with one column per client, and four rows.

    The rows are the client's ID, its number of local training loops, its uploaded bytes and its
    downloaded bytes.
    """
    links: list[tuple[float, ...]] = field(default_factory=list)
    """One (sender, receiver, bytes) per message, for clients whose messages differ by receiver."""
    delays: list[tuple[float, ...]] = field(default_factory=list)
    """The further work of a client or a server after the exchange of messages.

    Each item is (its ID, bytes sent, bytes received, floating-point operations).
    """

    gradient_steps: int = 0
    """The number of optimizer steps that the clients took."""
    effort: Effort = field(default_factory=Effort)
    """The samples and trainable weights in the backward passes of clients and servers."""
    has_own_weights: bool = False
    """Whether an algorithm's `aggregate` hook has chosen its own mixing weights."""
    bytes_sent: float = 0.0
    bytes_prompts: float = 0.0
    """The bytes of the soft prompts that the clients sent."""
    bytes_downloaded: float = 0.0
    extra_scalars: int = 0
    """How many numbers, such as its loss, a client sends besides its model."""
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
    client_losses = np.concatenate([losses for report in reports for losses in report.losses])
    scalar_bytes = _scalar_bytes(exchanges or [(step, reports)])
    sent_bytes = sum(report.bytes_sent for report in reports) + scalar_bytes
    downloaded_bytes = sum(report.bytes_downloaded for report in reports)
    if not _has_server(step):  # In gossip, the neighbours download the scalars that clients send.
        downloaded_bytes += scalar_bytes
    effort = Effort.total(report.effort for report in reports)
    is_effort_unknown = np.isnan(effort.samples)
    return {
        **dict.fromkeys(COLUMNS),  # A column that gets no value below stays None.
        "round": step.round,
        "phase": step.phase,
        "cycle": step.cycle,
        "loss": float(np.nanmean(client_losses)) if np.isfinite(client_losses).any() else None,
        "rho": _mixing_factor(step, reports, always=always_rho),
        "bytes_sent": round(sent_bytes),
        "bytes_prompts": round(sum(report.bytes_prompts for report in reports)),
        "bytes_downloaded": round(downloaded_bytes),
        "gradient_steps": sum(report.gradient_steps for report in reports),
        "gradient_samples": None if is_effort_unknown else effort.samples,
        "trained_weights": None if is_effort_unknown and not effort.weights else effort.weights,
        "train_seconds": sum(report.train_seconds for report in reports),
        "merge_seconds": sum(report.merge_seconds for report in reports),
        **_mean_metrics([notes for report in reports for notes in report.notes]),
        **step.notes,  # The communication protocol may add columns of its own.
        "active_clients": len(step.cohort.ids),
    }


def _has_server(step: Step) -> bool:
    """Return whether all clients receive the same weighted average, as they do from a server."""
    # Such a mixing matrix has equal rows, and is stored as the single `row`.
    return step.mixing.row is not None


def _mixing_factor(step: Step, reports: Sequence[StageReport], always: bool) -> float | None:
    """Return a round's ρ, or None if it is unknown or too costly to compute in this round."""
    if any(report.links or report.has_own_weights for report in reports):
        # The clients chose their receivers or weights, so the planned matrix was not applied.
        return None
    if _has_server(step):
        return 0.0  # A server gives all clients the same model.
    is_evaluated = step.measure  # The models are evaluated after this step.
    num_clients = step.mixing.shape[0]
    if always or is_evaluated or num_clients <= RHO_EVERY_ROUND:
        return mixing.mixing_factor(step.mixing.matrix)
    return None


def _scalar_bytes(exchanges: Sequence[tuple[Step, Sequence[StageReport]]]) -> float:
    """Return the total size of the scalars that accompany the messages of a round."""
    num_scalars = 0
    for step, reports in exchanges:
        if per_message := extra_scalars(step, reports):
            num_messages = step.message_counts.values.sum()  # `values` has a count per sender.
            num_scalars += per_message * num_messages
    return SCALAR_BYTES * float(num_scalars)


def extra_scalars(step: Step, reports: Sequence[StageReport]) -> int:
    """Return how many scalars a client sends besides its model, e.g. its loss."""
    count = max(report.extra_scalars for report in reports)
    is_push_sum = step.update_scales is not None  # Only push-sum gossip scales local updates.
    if is_push_sum:  # Each message also carries its sender's weight.
        count += 1
    return count


def weighted_mean(values: np.ndarray, weights: np.ndarray) -> float | None:
    """Return the weighted mean of the clients' values that are not NaN, or None without any."""
    known = ~np.isnan(values) & (weights > 0)
    if not known.any():
        return None
    return float(np.average(values[known], weights=weights[known]))


def _mean_metrics(groups: Sequence[dict[str, np.ndarray]]) -> dict[str, float | None]:
    """Average each metric over the clients of all groups, ignoring NaN.

    Each group is {result column: one value per client}, and may lack some of the columns.
    """
    means: dict[str, float | None] = {}
    for column in dict.fromkeys(column for group in groups for column in group):
        values = np.concatenate([group[column] for group in groups if column in group])
        known = values[~np.isnan(values)]
        # A privacy guarantee is only as good as that of the client that has spent the most.
        summarize = known.max if column == "privacy_epsilon" else known.mean
        means[column] = float(summarize()) if len(known) else None
    return means


def evaluation_columns(
    reports: Sequence[WorkerReport], population: PopulationReport, logged: Collection[str] = ()
) -> dict[str, Any]:
    """Summarize one round's test metrics, such as the mean accuracy, by result column name.

    Args:
        reports: each worker's evaluation report.
        population: the metrics over all clients, such as the averaged model's score.
        logged: the columns of the training rounds, which statistics by site must not replace.
    """
    chunks = _chunks_of(reports)
    metric = population["measure"]
    all_scores = _concatenated(chunks, "score")
    own_scores = _concatenated(chunks, "score_own")
    prompt_counts = _concatenated(chunks, "prompts")

    # Clients are scored either on samples that each has held out, or on a shared test set.
    uses_held_out_samples = "weight" in chunks[0]
    if uses_held_out_samples:
        weights = _concatenated(chunks, "weight")
        scores = np.sort(all_scores[weights > 0])  # A client without such samples has no score.
        weighted_means = _held_out_means(metric, all_scores, weights, chunks)
        further_columns = weighted_means | _generalization_columns(metric, scores, population)
    else:
        scores = all_scores
        further_columns = _shared_test_columns(metric, len(scores), own_scores, chunks, population)

    population_columns = (
        "consensus_error",
        "disagreement",
        "prompt_norm",
        "prompt_spread",
        "head_error",
    )
    common_columns: dict[str, Any] = {
        f"{metric}_mean": float(scores.mean()),
        f"{metric}_min": float(scores.min()),
        f"{metric}_max": float(scores.max()),
        f"{metric}_std": float(scores.std()),
        f"{metric}_own_mean": None if np.isnan(own_scores).all() else float(np.nanmean(own_scores)),
        f"{metric}_averaged": population["averaged"],
        **{column: population.get(column) for column in population_columns},
        "prompts_mean": float(prompt_counts.mean()),
        "evaluated_clients": len(own_scores),
        "measure_seconds": population["seconds"] + sum(report["seconds"] for report in reports),
    }
    # With held-out samples, the weighted mean from `_held_out_means` replaces the plain mean above.
    columns = common_columns | further_columns
    notes = {name for chunk in chunks for name in chunk["notes"]}
    custom_columns = notes.union(logged).difference(COLUMNS)
    site_columns = _site_columns(metric, own_scores, chunks, custom_columns)
    return columns | without(site_columns, *columns)


def _site_columns(
    metric: str, own_scores: np.ndarray, chunks: Sequence[GroupReport], taken: set[str]
) -> dict[str, float | None]:
    """Summarize each metric on the clients' own test samples, over those where it is defined.

    A metric gets no statistics if custom code has `taken` the name of one of them.
    """
    if "own" not in chunks[0]:
        return {}
    columns: dict[str, float | None] = {}
    failed = _failed_metrics(chunks)
    for name, values in ({metric: own_scores} | _client_columns(chunks, "own")).items():
        if any(f"{name}_{statistic}" in taken for statistic in SITE_STATISTICS):
            continue
        known = values[~np.isnan(values)]
        statistics: dict[str, float | None] = dict.fromkeys(SITE_STATISTICS)
        if len(known) and name not in failed:
            statistics = {
                "own_mean": float(known.mean()),
                "own_weighted": weighted_mean(values, _own_weights(name, chunks)),
                "own_std": float(known.std()) if np.isfinite(known).all() else None,
                "own_min": float(known.min()),
                "own_max": float(known.max()),
            }
        columns |= {f"{name}_{suffix}": value for suffix, value in statistics.items()}
    return columns


def _own_weights(name: str, chunks: Sequence[GroupReport]) -> np.ndarray:
    """Return the amount of each client's own test data on which a metric was computed."""
    if name in chunks[0].get("note_weights", ()):
        return _client_columns(chunks, "note_weights")[name]
    return _concatenated(chunks, "weight" if "weight" in chunks[0] else "weight_own")


def _failed_metrics(chunks: Sequence[GroupReport]) -> set[str]:
    """Return the metrics that have no value at some client because of its model's predictions."""
    failures = _client_columns(chunks, "own_failures")
    return {name for name, has_failed in failures.items() if (has_failed == 1).any()}


def undefined_site_warnings(reports: Sequence[WorkerReport], names: Sequence[str]) -> list[str]:
    """Warn about the metrics `names` that lack a value on some client's own test samples."""
    chunks = _chunks_of(reports)
    failed = _failed_metrics(chunks)
    texts = []
    for name, values in _client_columns(chunks, "own").items():
        if name in failed:
            text = (
                f"{name} has no value for the model's predictions at some clients, so "
                f"{name}_own_mean and the other local statistics are null; let the metric return "
                "its worst value in that case"
            )
            texts.append(warning_kinds.tagged(warning_kinds.UNSCORED_SITES, text))
        elif name in names and np.isnan(values[_own_weights(name, chunks) > 0]).any():
            texts.append(
                f"{name} is undefined for the labels of some clients, so {name}_own_mean and the "
                "other local statistics leave those clients out"
            )
    return texts


def _shared_test_columns(
    metric: str,
    num_clients: int,
    own_scores: np.ndarray,
    chunks: Sequence[GroupReport],
    population: PopulationReport,
) -> dict[str, float | None]:
    """Return the further columns of a run in which all clients are scored on the same test set."""
    # The confidence interval is over test samples, each with its mean score over all clients.
    score_sums = reduce(np.add, (chunk["score_sum_per_sample"] for chunk in chunks))
    per_sample = score_sums / num_clients
    test_size = population["images"]
    columns: dict[str, float | None] = {
        f"{metric}_ci": confidence_half_width(per_sample, test_size)
    }
    columns |= _mean_metrics([chunk["notes"] for chunk in chunks])
    if "weight_own" in chunks[0]:
        weights = _concatenated(chunks, "weight_own")
        columns[f"{metric}_own_weighted"] = weighted_mean(own_scores, weights)
    return columns


def _held_out_means(
    metric: str, scores: np.ndarray, weights: np.ndarray, chunks: Sequence[GroupReport]
) -> dict[str, float | None]:
    """Average the clients' scores and other metrics, weighted by their held-out samples."""
    columns = {f"{metric}_mean": scores, **_client_columns(chunks, "notes")}
    # A metric that uses only some of a client's samples, such as an attack's success rate, has
    # weights of its own.
    column_weights = _client_columns(chunks, "note_weights")
    return {
        column: weighted_mean(values, column_weights.get(column, weights))
        for column, values in columns.items()
    }


def _generalization_columns(
    metric: str, sorted_scores: np.ndarray, population: PopulationReport
) -> dict[str, float | None]:
    """Return the mean scores of the worst tenth of the clients, and of any that never train."""
    worst_tenth = sorted_scores[: math.ceil(len(sorted_scores) / 10)]
    columns: dict[str, float | None] = {f"{metric}_worst_tenth": float(worst_tenth.mean())}
    if "unseen" in population:
        columns[f"{metric}_unseen"] = population["unseen"]
    return columns


def finetuning_columns(reports: Sequence[WorkerReport], row: dict[str, Any]) -> dict[str, Any]:
    """Return the columns on the training that an evaluation has done, such as local fine-tuning.

    `row` is the round's row from `step_row`, which the caller updates with the result.
    """
    if row["gradient_samples"] is None:  # The round's backward passes could not be measured.
        return {}
    effort = Effort.total(chunk["effort"] for chunk in _chunks_of(reports) if "effort" in chunk)
    # This column is the largest number of trainable parameters in any backward pass of the round.
    trained_weights = max(row["trained_weights"] or 0, effort.weights)
    if np.isnan(effort.samples):  # An empty `finetuning_samples` would mean that there were none.
        return {"gradient_samples": None, "trained_weights": trained_weights}
    return {"finetuning_samples": effort.samples, "trained_weights": trained_weights}


def _chunks_of(reports: Sequence[WorkerReport]) -> list[GroupReport]:
    """Return the metrics of every group of clients in the workers' evaluation reports."""
    return [chunk for report in reports for chunk in report["chunks"]]


def _concatenated(chunks: Sequence[GroupReport], key: _ArrayKey) -> np.ndarray:
    return np.concatenate([chunk[key] for chunk in chunks])


def _client_columns(chunks: Sequence[GroupReport], section: _ColumnsKey) -> dict[str, np.ndarray]:
    """Join the chunks' per-client values by column, with NaN where a chunk lacks the column."""
    names = dict.fromkeys(name for chunk in chunks for name in chunk.get(section, ()))
    missing = [np.full(len(chunk["score"]), np.nan) for chunk in chunks]
    columns = {}
    for name in names:
        values = [
            chunk.get(section, {}).get(name, nans)
            for chunk, nans in zip(chunks, missing, strict=True)
        ]
        columns[name] = np.concatenate(values).astype(float)
    return columns


def new_warnings(
    reports: Sequence[Mapping[str, Any]],
    known: Sequence[str],
    rounds: Sequence[dict[str, Any]] = (),
) -> list[str]:
    """Return the workers' warnings that are not already in `known`.

    A warning is added if the training loss exploded in any of the result rows in `rounds`.
    """
    texts = [text for report in reports for text in report.get("warnings", ())]
    if any((row["loss"] or 0) > LOSS_WARNING_THRESHOLD for row in rounds):
        texts.append(f"{EXPLODED_LOSS} {LOSS_WARNING_THRESHOLD:,}; use a smaller local.lr")
    return [text for text in dict.fromkeys(texts) if text not in known]


def client_rows(
    round: int, reports: Sequence[WorkerReport], name: str, clients: Sequence[dict[str, Any]]
) -> list[dict[str, Any]]:
    """Return one result row per evaluated client, with its test metrics in this round.

    Args:
        round: the evaluated round.
        reports: each worker's evaluation report.
        name: the name of the task's main metric.
        clients: the columns `client`, `domain` and `samples` of each evaluated client.
    """
    chunks = _chunks_of(reports)
    metric = name
    key_by_column: dict[str, _ArrayKey] = {
        metric: "score",
        f"{metric}_own": "score_own",
        "loss": "loss",
        "prompts": "prompts",
    }
    columns = {column: _concatenated(chunks, key) for column, key in key_by_column.items()}
    columns |= {f"{name}_own": values for name, values in _client_columns(chunks, "own").items()}
    for section in ("columns", "notes", "latest"):  # If their names collide, the last one wins.
        columns |= _client_columns(chunks, section)
    common = {**dict.fromkeys(CLIENT_COLUMNS), "round": round}
    by_client = zip(*(values.tolist() for values in columns.values()), strict=True)
    return [
        common | client | dict(zip(columns, values, strict=True))
        for client, values in zip(clients, by_client, strict=True)
    ]
