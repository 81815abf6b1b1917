"""The training samples that hooks read as `clients.data`.

A worker stores images as bytes, whereas a hook expects the normalized tensors that the model
receives. `TrainingData` converts them when a hook asks for them: all at once if the result is small
enough to keep, and otherwise on every access.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np
from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary

from fedscale.local import ondemand
from fedscale.local.cohort import CohortData

if TYPE_CHECKING:
    from fedscale.models.learner import Learner

_preprocessed = WeakIdKeyDictionary()
"""Maps a tensor of stored inputs to its preprocessed copy, for as long as that tensor exists."""


@dataclass(frozen=True)
class TrainingData:
    """The samples of a group of clients, as the model receives them.

    Workers cache images as bytes and normalize them batch by batch. Built-in code therefore reads
    `stored`, and normalized copies exist only if a hook reads `inputs`.
    """

    stored: CohortData
    """The inputs and labels of the group's clients, as the worker caches them."""
    learner: Learner
    """The object that runs the model."""

    @property
    def inputs(self) -> Tensor | ondemand.OnDemand | _PreprocessedOnAccess:
        """The model's inputs: a tensor or, if that would be too large, an object to index."""
        stored = self.stored.inputs
        # Only some learners have the method `ready`, which resizes and normalizes a batch.
        preprocess = getattr(self.learner, "ready", None)
        if preprocess is None:
            return stored
        # Inputs that do not fit in memory are an `OnDemand` object, which loads them when indexed.
        if not isinstance(stored, Tensor):
            return _PreprocessedOnAccess(stored, preprocess)
        if stored in _preprocessed:
            return _preprocessed[stored]

        # Preprocess one sample to find out whether a copy is needed, and how large it would be.
        raw_sample = stored[:1]
        preprocessed_sample = preprocess(raw_sample)
        if preprocessed_sample is raw_sample:  # `ready` returns inputs other than images unchanged.
            return stored
        copy_bytes = preprocessed_sample.nbytes * len(stored)
        if copy_bytes > ondemand.MAX_CACHE_BYTES:
            return _PreprocessedOnAccess(stored, preprocess)
        _preprocessed[stored] = preprocess(stored)
        return _preprocessed[stored]

    @property
    def labels(self) -> Tensor:
        """The targets."""
        return self.stored.labels

    @property
    def rows(self) -> Sequence[np.ndarray]:
        """For each client, the indices of its samples in `inputs` and `labels`."""
        return self.stored.rows


class _PreprocessedOnAccess:
    """Model inputs that are preprocessed whenever they are indexed."""

    def __init__(
        self, stored: Tensor | ondemand.OnDemand, preprocess: Callable[[Tensor], Tensor]
    ) -> None:
        self._stored = stored
        self._preprocess = preprocess
        self.device = stored.device

    def __len__(self) -> int:
        return len(self._stored)

    def __getitem__(self, index: Tensor | slice) -> Tensor:
        return self._preprocess(self._stored[index])
