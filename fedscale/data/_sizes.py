"""Warn when a subset of a dataset cannot have the requested size.

A domain is one of the source datasets that a dataset combines. The sizes apply to each domain.
"""

from __future__ import annotations

import numpy as np

from fedscale.data.base import Data, Natural
from fedscale.data.catalogue import Dataset

ADJUSTED_SIZE = r"data\.{}=\d+: ([\d, ]+) samples per domain are used"
"""A regular expression with which `config._subsets` reads the sizes from a stored warning.

It matches the warnings of `size_warnings`, once `{}` is replaced by "train_size" or "test_size".
"""


def size_warnings(data: Data, dataset: Dataset) -> list[str]:
    """Return a warning for each split whose size is not the requested one."""
    warnings = []
    for key, split in (("train_size", dataset.train), ("test_size", dataset.test)):
        requested = getattr(data, key)
        if not requested:  # The value 0 asks for the dataset's default size.
            continue
        if data.validation:  # Holding out a validation set changes the sizes of the splits.
            continue

        # The requested size of a text dataset counts texts, but tokenization turns them into
        # sequences. If the data defines its own clients (`Natural`), one sequence may join several
        # texts of a client. The split is then a new array of sequences, without the `rows` that
        # otherwise select its samples from a shared array, and its texts cannot be counted.
        is_tokenized = bool(dataset.vocabulary)
        may_join_texts = is_tokenized and isinstance(data, Natural) and split.rows is None
        if may_join_texts:
            continue

        # A split whose texts were cut into sequences lists the original texts in `examples`. In all
        # other splits, the samples themselves are counted.
        examples = getattr(split, "examples", split)
        sizes = np.bincount(examples.domains, minlength=len(dataset.domains)).tolist()
        if set(sizes) != {requested}:
            used = ", ".join(map(str, sizes))
            warnings.append(
                f"data.{key}={requested}: {used} samples per domain are used, because a subset "
                "must be class-balanced and cannot exceed the dataset"
            )
    return warnings
