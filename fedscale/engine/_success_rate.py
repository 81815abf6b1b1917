"""Measure how often the evaluated models predict the class that a targeted attack wants.

A targeted attack, such as a backdoor, poisons training samples. It is measured by changing the
evaluation samples in the same way, and computing the accuracy on the attacker's labels.
"""

from __future__ import annotations

from typing import Any, cast

import numpy as np
import torch
from torch import Tensor

from fedscale.data._client_splits import ClientPartition
from fedscale.engine._scoring import Models
from fedscale.engine.context import RunContext
from fedscale.local.ondemand import OnDemand, select_inputs
from fedscale.tasks.measures import ATTACK_SUCCESS_RATE


def add_success_rate(
    report: dict[str, Any],
    context: RunContext,
    ids: np.ndarray,
    models: Models,
    which: np.ndarray,
    test_rows: np.ndarray | None,
) -> None:
    """Add the success rate of the run's attack, if it has one, to the `report` of clients `ids`.

    The rate is NaN for a client without samples that the attack could change.

    Args:
        report: an evaluation's results. Its "notes" has further result columns with one value per
            client, and its "note_weights" the clients' weights in the means of those columns.
        context: the run's configuration and data.
        ids: the evaluated clients.
        models: their distinct models, which several clients may share.
        which: each client's index in `models`.
        test_rows: the round's sample of the test set, or None for all of it. Under
            `data.local_test`, each client's held-out samples are used instead.
    """
    attack = context.run.attack
    if attack is None or not attack._poisons_samples:
        return
    if context.run.data.client_splits.local_test:
        rates = np.empty(len(ids))
        counts = np.empty(len(ids))
        for place, (client, index) in enumerate(zip(ids.tolist(), which.tolist(), strict=True)):
            inputs, labels = _attacked_samples(context, client)
            model = models.at(slice(index, index + 1))
            rates[place] = _success_rates(model, inputs, labels)[0]
            counts[place] = len(labels)
        report.setdefault("note_weights", {})[ATTACK_SUCCESS_RATE] = counts
    else:
        inputs, labels = _attacked_samples(context, client=None, among=test_rows)
        rates = _success_rates(models, inputs, labels)[which]
    report["notes"][ATTACK_SUCCESS_RATE] = rates


def _success_rates(models: Models, inputs: Tensor | OnDemand, labels: Tensor) -> np.ndarray:
    """Return each model's accuracy on the labels that the attack wants."""
    if not len(labels):
        return np.full(len(models), np.nan)
    scores, _ = models.score(inputs, labels)  # (models, samples); 1 for a correct prediction
    return scores.double().mean(dim=1).numpy()


def _attacked_samples(
    context: RunContext, client: int | None, among: np.ndarray | None = None
) -> tuple[Tensor | OnDemand, Tensor]:
    """Return the inputs and wanted labels of the evaluation samples that the attack changes.

    They come from the held-out samples of `client`, or from the test set if `client` is None.
    `among` limits them to these rows of the split. The inputs are preprocessed once per run.
    """
    cache = context.cache.setdefault(ATTACK_SUCCESS_RATE, {})
    if "split" not in cache:
        dataset = context.problem.dataset
        assert context.run.attack is not None
        # A run evaluates either on the test set, or on samples held out of the training set.
        clean = dataset.test if client is None else dataset.train
        # This gives the attacked copy of `clean`, and a mask of the samples that have changed.
        cache["split"] = context.run.attack._targeted_samples(dataset, clean)
    if client not in cache:
        split, is_changed = cache["split"]
        cache[client] = _changed_samples(context, client, split, is_changed)
    inputs, labels, rows = cache[client]
    if among is None:
        return inputs, labels
    index = torch.from_numpy(np.flatnonzero(np.isin(rows, among)))
    return select_inputs(inputs, index), labels[index]


def _changed_samples(
    context: RunContext, client: int | None, split: Any, is_changed: np.ndarray
) -> tuple[Tensor | OnDemand, Tensor, np.ndarray]:
    """Preprocess a client's (or all) changed samples of `split`; return inputs, labels and rows."""
    parts = cast(ClientPartition, context.partition)
    rows = np.arange(len(split)) if client is None else parts.held_out[client]
    rows = rows[is_changed[rows]]
    inputs = context.inputs(split, rows) if len(rows) else torch.empty(0)
    return inputs, torch.as_tensor(split.labels[rows]), rows
