"""Warn when a subset of a dataset cannot have the requested size.

A domain is one of the source datasets that a dataset combines. The sizes apply to each domain.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from fedscale.data.base import Data, Natural
from fedscale.data.catalogue import Dataset

ADJUSTED_SIZE = r"data\.{}=\d+: ([\d, ]+) samples per domain are used"
"""A regular expression for the warning below, with `{}` in place of "train_size" or "test_size".

A run's warnings are stored with its results. `config.subsets` applies this pattern to them to find
out how many samples the run used, so the pattern must match the warning's wording.
"""


def size_warnings(data: Data, dataset: Dataset) -> list[str]:
    """Return a warning for each split whose size is not the requested one."""
    if data.validation or data._fold.folds:  # Both change the sizes of the splits.
        return []
    warnings = []
    for key, split in (("train_size", dataset.train), ("test_size", dataset.test)):
        requested = getattr(data, key)
        if not requested:  # The value 0 asks for the dataset's default size.
            continue
        sizes = _sizes_by_domain(data, dataset, split)
        if sizes is not None and set(sizes) != {requested}:
            used = ", ".join(map(str, sizes))
            warnings.append(
                f"data.{key}={requested}: {used} samples per domain are used, because a subset "
                "must be class-balanced and cannot exceed the dataset"
            )
    return warnings


def _sizes_by_domain(data: Data, dataset: Dataset, split: Any) -> list[int] | None:
    """Return a split's number of samples in each domain, or None if it cannot be determined.

    The requested size of a text dataset counts texts, so this function counts texts too. For
    next-token prediction, however, the texts have been cut into token sequences.
    """
    is_tokenized = bool(dataset.vocabulary)
    # A split's `rows` are its indices into the dataset's original samples. Cutting the texts
    # creates new samples, so a split of sequences has no `rows`.
    is_cut_into_sequences = is_tokenized and split.rows is None

    # With a `Natural` partition, the data says which client has each text. A client's texts may
    # then be concatenated before they are cut, after which their number is unknown.
    if is_cut_into_sequences and isinstance(data, Natural):
        return None

    # With any other partition, a split of sequences still lists its texts in `examples`. A split
    # that was not cut has no such attribute, and its own samples are counted.
    examples = getattr(split, "examples", split)._without_validation()
    # `examples.domains` has the domain index of each sample.
    sizes: list[int] = np.bincount(examples.domains, minlength=len(dataset.domains)).tolist()
    return sizes
