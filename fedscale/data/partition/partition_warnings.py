"""Warn about a partition that may not be what the user intended, such as one with empty clients."""

from __future__ import annotations

import numpy as np

from fedscale.data.base import Data, Natural
from fedscale.data.catalogue import Dataset
from fedscale.data.checks.sizes import size_warnings
from fedscale.data.custom import named
from fedscale.data.custom.table import join_first
from fedscale.data.partition.client_names import possible_names


def sample_warnings(data: Data, dataset: Dataset, samples: np.ndarray) -> list[str]:
    """Return warnings about adjusted split sizes, left-out clients and empty clients."""
    warnings = size_warnings(data, dataset)  # These report splits of other sizes than requested.
    if isinstance(data, Natural):
        warnings += _left_out_clients(data)
    # Unless `local_test` holds out a fraction of each client's samples, a natural client is scored
    # on the samples of the test set that have its ID.
    if isinstance(data, Natural) and not data.client_splits.local_test:
        warnings += _unscored_clients(dataset, has_folds=bool(data._fold.folds))
    # `test_client` names clients whose samples replace the test set.
    if data.client_splits.test_client:
        warnings += _test_client_warnings(data, dataset)
    if (samples == 0).any() and not getattr(data, "allow_empty", False):
        warnings.append(f"{(samples == 0).sum()} of {len(samples)} clients have no samples")
    return warnings


def _left_out_clients(data: Natural) -> list[str]:
    """Return a warning if `data.clients` draws only some of the clients that could train."""
    candidates = data._available_clients - data.client_splits.unseen_clients
    if data._synthetic or data.clients >= candidates:
        return []
    remedy = "set data.clients=0 to train on all of them"
    if data.clients == 1:
        remedy = "set data.partition=iid to pool all samples in one client"
    return [
        f"data.clients={data.clients}: the seed draws {data.clients:,} of the data's "
        f"{candidates:,} clients, and the others' training samples are left out; {remedy}"
    ]


def _unscored_clients(dataset: Dataset, has_folds: bool) -> list[str]:
    """Return a warning if some natural clients have test samples of their own, but not all."""
    # These arrays have the client index of each sample, or −1 if it is unknown.
    train_owners = dataset.train._without_validation().clients
    test_owners = dataset.test.clients
    if train_owners is None or test_owners is None or not (test_owners >= 0).any():
        return []
    # Both masks have one element per client, up to the last client with training samples.
    has_training = np.bincount(train_owners) > 0
    num_clients = len(has_training)
    test_counts = np.bincount(test_owners[test_owners >= 0], minlength=num_clients)
    has_test = test_counts[:num_clients] > 0
    unscored = np.flatnonzero(has_training & ~has_test)
    if not len(unscored):
        return []
    names = np.asarray(dataset.client_names)[unscored] if len(dataset.client_names) else unscored
    remedy = "set data.local_test=0.25 to hold out samples of every client"
    if has_folds:
        remedy = "other folds score those with at least two samples or groups"
    return [
        f"{len(unscored):,} of {has_training.sum():,} clients have no test samples, and so no "
        f"local score ({join_first([*map(str, names)])}); {remedy}"
    ]


def _test_client_warnings(data: Data, dataset: Dataset) -> list[str]:
    """Return warnings if the held-out clients are ambiguous, or unlike the training set."""
    problems = []
    for name in possible_names(data.test_client):
        if "+" in name and name in map(str, dataset.client_names):
            problems.append(
                f"the client {name!r} still trains, because + separates the names of other "
                f"clients; write {name.replace('+', '_')} to hold it out instead"
            )
    missing = np.setdiff1d(dataset.test.labels, dataset.train._without_validation().labels)
    if len(missing) and data.labels_are == "classes":
        classes = join_first([dataset.class_names[label] for label in missing])
        problems.append(f"no training client has these classes of the test set: {classes}")
    if data.name == "heart" and named.find(data.name):  # the built-in dataset, not a local path
        problems.append(
            "heart standardizes a hospital's training and test rows differently, and both are "
            "now tested on; use data.name=heart_pooled"
        )
    return [f"data.test_client={data.test_client}: {problem}" for problem in problems]
