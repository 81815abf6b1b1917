"""Warn when a subset of a dataset cannot have the requested size.

A domain is one of the source datasets that a dataset combines. The sizes apply to each domain.
"""

from __future__ import annotations

import numpy as np

from fedscale.data.base import Data, Natural
from fedscale.data.catalogue import Dataset

ADJUSTED_SIZE = r"data\.{}=\d+: ([\d, ]+) samples per domain are used"
"""Matches the warnings of `size_warnings`, once `{}` is replaced by "train_size" or "test_size"."""


def size_warnings(data: Data, dataset: Dataset) -> list[str]:
    """Return a warning for each split whose size is not the requested one."""
    warnings = []
    for key, split in (("train_size", dataset.train), ("test_size", dataset.test)):
        requested = getattr(data, key)
        if not requested:
            continue
        if data.validation:  # Holding out a validation set changes the sizes of the splits.
            continue
        # If the data has its own clients (`Natural`), a language model may concatenate (pack) each
        # client's texts into sequences. The texts can then no longer be counted.
        is_tokenized = bool(dataset.vocabulary)
        is_stored_in_order = split.rows is None  # Otherwise, `rows` selects from a shared array.
        if is_tokenized and isinstance(data, Natural) and is_stored_in_order:
            continue
        # Any other tokenized split that cuts texts into sequences keeps the texts in `examples`.
        examples = getattr(split, "examples", split)
        sizes = np.bincount(examples.domains, minlength=len(dataset.domains)).tolist()
        if set(sizes) != {requested}:
            used = ", ".join(map(str, sizes))
            warnings.append(
                f"data.{key}={requested}: {used} samples per domain are used, because a subset "
                "must be class-balanced and cannot exceed the dataset"
            )
    return warnings
