"""Tell whether the folds of a regression vary too little for an R² of their own."""

from __future__ import annotations

from fedscale.data.catalogue import DataUnavailableError
from fedscale.data.component import Data

_results: dict[tuple[object, ...], bool] = {}
"""The answers so far, which all folds, seeds and methods of a sweep share."""


def has_narrow_folds(data: Data) -> bool:
    """Return whether a run is tested on a fold, and some fold's targets vary much less than all."""
    if not data._fold.folds or data.validation or data.labels_are != "numbers":
        return False
    key = (*data._reading, data.train_size)
    if key not in _results:
        try:
            dataset = data._fold.select(data._load_unprocessed())
        except ValueError, DataUnavailableError:  # `Data.load` reports the cause.
            return False
        _results[key] = dataset._pooled_variance is not None
    return _results[key]
