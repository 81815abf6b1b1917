"""Report the samples of a custom dataset that neither train, validate nor test in a run.

The readers name the files and rows that they skip. The checks here count what was read against what
the run uses, so they hold for every reader. Samples that the user leaves out by asking for a subset
of the samples or of the natural clients, or for local test sets in place of a stated one, are not
reported.
"""

from __future__ import annotations

import numpy as np

from fedscale.data.catalogue import Dataset
from fedscale.data.component import Data
from fedscale.data.partition.client_splits import ClientPartition, public_rows
from fedscale.data.partition.partitioning import Partition


def unused_sample_warnings(
    data: Data, dataset: Dataset, parts: Partition, seed: int, personalized: bool = False
) -> list[str]:
    """Return a warning for each group of samples that the run does not use."""
    metadata = data.dataset_metadata
    # A tuning run must leave out the test samples. The final run reports everything else.
    if not metadata or data._synthetic or data.validation:
        return []
    splits = data.client_splits
    warnings = []
    if metadata._has_validation_files and not data._uses_validation_files:
        noun = "files" if data.read_options.layout else "samples"
        warnings.append(
            f"the validation {noun} are not used for training or testing; they serve "
            "only early stopping and the trials of tuning, and not with data.local_test"
        )
    if dataset._left_out:
        warnings.append(
            f"data.test_client={splits.test_client}: {dataset._left_out:,} samples are not used, "
            "because this client's training and test samples replace the dataset's test set"
        )
    if splits.local_test and personalized and metadata._has_drawn_test_set:
        warnings.append(
            f"data.local_test={splits.local_test:g}: the {len(dataset.test):,} samples of the "
            "global test set are not used, because personal models are scored on local test sets"
        )
    if unassigned := _count_unassigned(data, dataset, parts, seed):
        warnings.append(
            f"{data.as_setting}: {unassigned:,} of {len(dataset.train):,} training samples are "
            "not used, because no client receives them"
        )
    return warnings


def _count_unassigned(data: Data, dataset: Dataset, parts: Partition, seed: int) -> int:
    """Count the samples of the training split that are neither public nor on any client."""
    train = dataset.train
    partitions = [parts]
    if isinstance(parts, ClientPartition):
        partitions = [parts.training, parts.held_out, parts.validation]
    is_used = np.zeros(len(train), bool)
    for partition in partitions:
        is_used[partition.indices] = True
    is_missing = ~is_used
    if data._keeps_natural_clients and train.clients is not None:
        is_missing &= np.isin(train.clients, train.clients[is_used])
    if data.client_splits.public_size:
        is_missing[public_rows(data, train, seed)] = False
    return int(is_missing.sum())
