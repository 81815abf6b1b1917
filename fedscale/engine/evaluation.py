"""How clients and the network are measured."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import Tensor

from fedscale import metrics
from fedscale.data.base import Natural
from fedscale.engine import blocks
from fedscale.engine.blocks import Block
from fedscale.engine.hooks import ask, blamed
from fedscale.local.ondemand import OnDemand, evaluate, some
from fedscale.models.passes import TOGETHER
from fedscale.part import writes
from fedscale.payload import BUFFERS, ROWS, Payload, distinct

if TYPE_CHECKING:
    from fedscale.engine.worker import ClientWorker


LOGITS = 2**26
"""Logits that are kept at once for a metric."""


@dataclass(frozen=True)
class Sample:
    """The test images that a round scores: the same for all clients, so these are compared fairly.

    Attributes:
        inputs: (B, …).
        labels: (B, …), what is to be predicted.
        classes: (B,) int64, as those of which clients have different shares.
        clients: (B,) with whom they came; None = they are nobody's own.
    """

    inputs: Tensor | OnDemand
    labels: Tensor
    classes: np.ndarray
    clients: np.ndarray | None


def eval_sample(worker: ClientWorker, round: int) -> Sample:
    """Return the images of a round: `data.eval_size` of the test set, all in the last round."""
    run, total = worker.config, len(worker.test_labels)
    test = worker.problem.dataset.test
    size, clients, classes = run.data.eval_size, test.clients, test.labels
    if clients is None or not isinstance(run.data, Natural) or clients.max() < 0:
        clients = None
    if not 0 < size < total or round == run.total_steps:
        return Sample(worker.test_inputs, worker.test_labels, classes, clients)
    rows = run.stream("evaluation", round).choice(total, size, replace=False)
    index = torch.from_numpy(np.sort(rows))
    mine = classes[index], None if clients is None else clients[index]
    return Sample(some(worker.test_inputs, index), worker.test_labels[index], *mine)


def measured(
    worker: ClientWorker, round: int, own: Block, everyone: Sequence[Block]
) -> dict[str, Any]:
    """Measure a worker's clients, and the network where all blocks are given.

    Args and result as of `ClientWorker.measure`.
    """
    run, clients, tests = worker.config, worker.clients, eval_sample(worker, round)
    joined = blocks.join(run.blocks(), everyone) if everyone else own
    mine = slice(clients.start, clients.stop) if everyone else slice(None)
    whole = deployed(worker, joined, None if everyone else clients)
    measures = evaluated(worker, tests, own | {key: value[mine] for key, value in whole.items()})
    scores, model = measures.pop("scores")
    origins = worker.problem.dataset.train.clients
    if tests.clients is None or origins is None:
        labels = worker.facts["labels"][clients.start : clients.stop]
        classes = np.eye(labels.shape[1], dtype=np.float32)[tests.classes]
        own_scores = on_own_labels((scores @ classes)[model], classes.sum(0), labels)
    else:
        whose = np.array([origins[rows[0]] if len(rows) else -1 for rows in worker.rows])
        own_scores = on_own_samples(scores, model, tests.clients, whose)
    measures["score_own"] = own_scores
    measures["measure"] = run.task.main_measure.name
    measures["images"] = len(worker.test_labels)
    measures["prompts"] = blocks.prompt_counts(own)
    measures["warnings"] = worker.noticed.remarks(run.parts)
    if everyone:
        measures |= metrics.network(joined)
        measures |= {"head_error": None, "averaged": None}
        if not blocks.ragged(joined):
            mean = blocks.average(joined)
            average = deployed(worker, mean)
            measures |= run.head.measure(blocks.views(whole), blocks.views(average))
            payload = blocks.tensors(model_entries(mean | average), worker.device)
            of_mean, _ = evaluate(worker.learner, payload, tests.inputs, tests.labels)
            scores = run.task.final_scores(of_mean.numpy(), worker.test_labels.numpy())
            measures["averaged"] = float(scores.sum(dtype=np.float64)) / len(tests.labels)
    return measures


def deployed(worker: ClientWorker, block: Block, ids: range | None = None) -> Block:
    """Return what parts evaluate in place of what clients hold; ids: as of `everyone`."""
    parts = [part for part in worker.config.parts if writes(part, "deploy")]
    if not parts:
        return {}
    me, entries = worker.everyone(block, "cpu", ids), Payload()
    for part in parts:
        entries |= ask(part, "deploy", me)
    return blocks.arrays(entries)


def model_entries(block: Block) -> Block:
    """Return what decides a client's predictions."""
    beside = {k: v for k, v in block.items() if k.startswith((ROWS, BUFFERS))}
    return beside | blocks.trained(block)


def evaluated(worker: ClientWorker, tests: Sample, block: Block) -> dict[str, Any]:
    """Score every client; clients that hold the same model are scored once."""
    models = model_entries(block)
    first, where = distinct(models)
    payload = blocks.tensors({k: v[first] for k, v in models.items()}, worker.device)
    raw, loss, noted = _scored(worker, payload, tests)
    task, data = worker.config.task, worker.problem.dataset
    scores = task.final_scores(raw.numpy(), worker.test_labels.numpy())
    score, losses = scores.sum(1, dtype=np.float64) / len(tests.labels), loss.double().numpy()
    noted |= task.extra_measures(score, losses, data)
    return {
        "score": score[where],
        "scores": (scores, where),
        "score_sum_per_image": np.bincount(where) @ scores,
        "loss": losses[where],
        "notes": {name: values[where] for name, values in noted.items()},
    }


def _scored(
    worker: ClientWorker, payload: Payload, tests: Sample
) -> tuple[Tensor, Tensor, dict[str, np.ndarray]]:
    """Return what `evaluate` does of U models, and what `metric` makes of their logits, (U,)."""
    learner, metric, task = worker.learner, worker.config.metric, worker.config.task
    if metric is None:
        return *evaluate(learner, payload, tests.inputs, tests.labels), {}
    pairs, noted = [], []
    count = len(next(iter(payload.values())))
    classes = task.outputs(worker.problem.dataset)
    # The logits of all may take more memory than the models do.
    many = max(TOGETHER, LOGITS // (len(tests.labels) * classes))
    for start in range(0, count, many):
        part = slice(start, min(start + many, count))
        logits = torch.empty(part.stop - start, len(tests.labels), classes)
        pairs.append(evaluate(learner, payload.at(part), tests.inputs, tests.labels, logits))
        with blamed(metric, "measure"):
            unit = task.unit(worker.problem.dataset)
            labels, outputs = (task.in_unit(each.numpy(), unit) for each in (tests.labels, logits))
            noted += [metric.numbers(labels, own) for own in outputs]
    scores, loss = (torch.cat(each) for each in zip(*pairs, strict=True))
    return scores, loss, {name: np.array([n[name] for n in noted]) for name in metric.columns}


def on_own_labels(scores: np.ndarray, tested: np.ndarray, owned: np.ndarray) -> np.ndarray:
    """Return each client's score on test images that are distributed as its own labels, (C,).

    The score on every class, weighted by the client's share of it: what a test set drawn from
    the client's distribution of labels has on average. Classes without test images are left out;
    NaN for a client that has no others.

    Args:
        scores: (C, K) sum of the client's scores on the test images of each class.
        tested: (K,) test images of each class.
        owned: (C, K) training images of each class that the client has.
    """
    known = tested > 0
    shares = owned[:, known].astype(np.float64)
    weighted = (shares * scores[:, known] / tested[known]).sum(1)
    total = shares.sum(1)
    return np.divide(weighted, total, out=np.full(len(total), np.nan), where=total > 0)


def on_own_samples(
    scores: np.ndarray, model: np.ndarray, came: np.ndarray, whose: np.ndarray
) -> np.ndarray:
    """Return each client's score on the test samples that came with it, (C,); NaN without any.

    Args:
        scores: (U, B) of each of U models on the test samples.
        model: (C,) which of these each client has.
        came: (B,) with whom each sample came.
        whose: (C,) as whom each client came; −1 = not known.
    """
    order = np.argsort(came, kind="stable")
    first, last = (np.searchsorted(came[order], whose + more) for more in (0, 1))
    means = np.full(len(whose), np.nan)
    for client in np.flatnonzero((whose >= 0) & (first < last)):
        means[client] = scores[model[client], order[first[client] : last[client]]].mean()
    return means
