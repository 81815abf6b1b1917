"""Measure how often the evaluated models predict the class that a targeted attack wants.

A targeted attack, such as a backdoor, poisons training samples. It is measured by changing the
evaluation samples in the same way, and computing the accuracy on the attacker's labels.
"""

from __future__ import annotations

from typing import Any, cast

import numpy as np
import torch
from torch import Tensor

from fedscale.data.partition.client_splits import ClientPartition
from fedscale.engine.context import RunContext
from fedscale.engine.evaluation.evaluation_reports import GroupReport
from fedscale.engine.evaluation.scoring import Models
from fedscale.engine.evaluation.site_metrics import SiteSamples, add_sample_means, natural_ids
from fedscale.local.ondemand import OnDemand, select_inputs
from fedscale.tasks.measures import ATTACK_SUCCESS_RATE


def add_success_rate(
    report: GroupReport,
    context: RunContext,
    ids: np.ndarray,
    models: Models,
    model_indices: np.ndarray,
    test_rows: np.ndarray | None,
) -> None:
    """Add the success rate of the run's attack, if it has one, to the `report` of clients `ids`.

    The rate is NaN for a client without samples that the attack could change.

    Args:
        report: the clients' other metrics.
        context: the run's configuration and data.
        ids: the evaluated clients.
        models: their distinct models, which several clients may share.
        model_indices: each client's index in `models`.
        test_rows: the round's sample of the test set, or None for all of it. Under
            `data.local_test`, each client's held-out samples are used instead.
    """
    attack = context.run.attack
    if attack is None or not attack._poisons_samples:
        return
    if context.run.data.client_splits.local_test:  # Each client has its own held-out samples.
        rates = np.empty(len(ids))
        sample_counts = np.empty(len(ids))
        for position, client in enumerate(ids.tolist()):
            inputs, labels = _attacked_held_out_samples(context, client)
            model_index = int(model_indices[position])
            own_model = models.at(slice(model_index, model_index + 1))  # a group of one model
            rates[position] = _successes(own_model, inputs, labels).mean()
            sample_counts[position] = len(labels)
        # The clients have different numbers of samples, so their mean rate must be weighted.
        report.setdefault("note_weights", {})[ATTACK_SUCCESS_RATE] = sample_counts
        report["own"][ATTACK_SUCCESS_RATE] = rates
    else:  # All clients share the test set, so each distinct model is evaluated only once.
        rows, inputs, labels = _attacked_test_samples(context, test_rows)
        successes = _successes(models, inputs, labels)
        rates = successes.mean(dim=1).numpy()[model_indices]
        sample_clients = context.problem.dataset.test.clients
        if "own" in report and sample_clients is not None:
            samples = SiteSamples(sample_clients[rows], natural_ids(context, ids), model_indices)
            add_sample_means(report, ATTACK_SUCCESS_RATE, successes.numpy(), samples)
    report["notes"][ATTACK_SUCCESS_RATE] = rates


def _successes(models: Models, inputs: Tensor | OnDemand, labels: Tensor) -> Tensor:
    """Return (models, samples), with 1 where a model predicts the label that the attack wants."""
    if not len(labels):
        return torch.empty(len(models), 0, dtype=torch.float64)
    scores, _ = models.score(inputs, labels)
    return scores.double()


def _attacked_test_samples(
    context: RunContext, test_rows: np.ndarray | None
) -> tuple[np.ndarray, Tensor | OnDemand, Tensor]:
    """Return the rows, inputs and attacker's labels of the test samples that the attack changes.

    If `test_rows` is given, only the samples in these rows of the test set are returned.
    """
    cache = context.cache
    if "attacked test samples" not in cache:
        split, is_changed = _attacked_split(context, context.problem.dataset.test)
        changed_rows = np.flatnonzero(is_changed)
        cache["attacked test samples"] = changed_rows, _preprocess(context, split, changed_rows)
    changed_rows, (inputs, labels) = cache["attacked test samples"]
    if test_rows is None:
        return changed_rows, inputs, labels
    selected = torch.from_numpy(np.flatnonzero(np.isin(changed_rows, test_rows)))
    return changed_rows[selected.numpy()], select_inputs(inputs, selected), labels[selected]


def _attacked_held_out_samples(
    context: RunContext, client: int
) -> tuple[Tensor | OnDemand, Tensor]:
    """Return the inputs and the attacker's labels of a client's changed held-out samples."""
    cache = context.cache
    key = f"attacked samples of client {client}"
    if key not in cache:
        # A client's held-out samples are rows of the training set on which it does not train.
        split, is_changed = _attacked_split(context, context.problem.dataset.train)
        held_out_rows = cast(ClientPartition, context.partition).held_out[client]
        changed_rows = held_out_rows[is_changed[held_out_rows]]
        cache[key] = _preprocess(context, split, changed_rows)
    inputs, labels = cache[key]
    return inputs, labels


def _attacked_split(context: RunContext, clean_split: Any) -> tuple[Any, np.ndarray]:
    """Return the attacked copy of `clean_split`, and a mask of the samples that it changes."""
    cache = context.cache
    # One cache entry suffices, because a run always evaluates on the same split.
    if "attacked split" not in cache:
        assert context.run.attack is not None
        dataset = context.problem.dataset
        cache["attacked split"] = context.run.attack._targeted_samples(dataset, clean_split)
    split, is_changed = cache["attacked split"]
    return split, is_changed


def _preprocess(
    context: RunContext, split: Any, rows: np.ndarray
) -> tuple[Tensor | OnDemand, Tensor]:
    """Return the model inputs and the labels of the samples `rows` of a split."""
    # Inputs that do not fit in memory are an `OnDemand`, which preprocesses them on each access.
    inputs = context.inputs(split, rows) if len(rows) else torch.empty(0)
    return inputs, torch.as_tensor(split.labels[rows])
