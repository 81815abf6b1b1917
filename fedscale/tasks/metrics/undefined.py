"""Call a metric once per site, and decide what a missing value means.

Only a site's labels can make its score undefined, as they do for the recall of a site without
positives. They are the cause if the metric has no value for correct predictions either. If the
predictions are the cause, leaving the site out would reward the model for its failure.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

_LOGIT = 4.0
"""The logit of a correct prediction. It is moderate, so that no probability rounds to 0 or 1."""


class SiteScores(NamedTuple):
    """The values of a metric's columns at each site, with NaN for a missing one."""

    values: dict[str, np.ndarray]
    has_failed: dict[str, np.ndarray]
    """Whether a value is missing because of the model's predictions."""


class _Call(NamedTuple):
    values: Mapping[str, float]
    has_placeholder: bool

    def is_defined(self, name: str) -> bool:
        value = self.values.get(name, math.nan)
        return not math.isnan(value) and not (self.has_placeholder and value == 0)


@dataclass(frozen=True)
class SiteScorer:
    """Scores one model on subsets of the samples that have the given `labels`.

    Attributes:
        on_rows: returns the metric of the model's predictions for some rows of `labels`.
        on_outputs: returns the metric of any labels and outputs.
        target_type, output_shape: those of the task.
    """

    labels: np.ndarray
    on_rows: Callable[[np.ndarray], Mapping[str, float]]
    on_outputs: Callable[[np.ndarray, np.ndarray], Mapping[str, float]]
    target_type: str
    output_shape: tuple[int, ...]

    def score(self, sites: Sequence[np.ndarray], names: Sequence[str] = ()) -> SiteScores:
        """Return the columns `names`, and any others that occur, given each site's rows."""
        calls = [_call(self.on_rows, rows) for rows in sites]
        names = [*dict.fromkeys([*names, *(name for call in calls for name in call.values)])]
        values = {name: np.full(len(sites), np.nan) for name in names}
        has_failed = {name: np.zeros(len(sites), bool) for name in names}
        for site, (rows, call) in enumerate(zip(sites, calls, strict=True)):
            undefined = self._undefined_by_labels(self.labels[rows], call, names)
            for name in names:
                if name not in undefined:
                    values[name][site] = call.values.get(name, math.nan)
                    has_failed[name][site] = math.isnan(values[name][site])
        return SiteScores(values, has_failed)

    def call_with_correct_outputs(self, rows: np.ndarray) -> None:
        """Give the metric other outputs than the model's, which reveals whether it keeps state."""
        _call(self._on_predictions, self.labels[rows], self.labels[rows])

    def _undefined_by_labels(
        self, labels: np.ndarray, call: _Call, names: Sequence[str]
    ) -> list[str]:
        suspects = []
        for name in names:
            value = call.values.get(name, math.nan)
            # The precision of a site without positives is 0 as soon as one is predicted.
            is_trivial = value == 0 and (labels == labels[0]).all()
            if is_trivial or math.isinf(value) or not call.is_defined(name):
                suspects.append(name)
        for predicted in _good_predictions(labels):
            if not suspects:
                break
            probe = _call(self._on_predictions, labels, predicted)
            suspects = [name for name in suspects if not probe.is_defined(name)]
        return suspects

    def _on_predictions(self, labels: np.ndarray, predicted: np.ndarray) -> Mapping[str, float]:
        shape = (len(labels), *self.output_shape)
        if self.target_type == "continuous":
            outputs = predicted
        elif predicted.size == math.prod(shape):  # one logit per binary label
            outputs = np.where(predicted > 0, _LOGIT, -_LOGIT)
        else:
            classes = np.arange(shape[1]).reshape(-1, *[1] * (predicted.ndim - 1))
            outputs = _LOGIT * (predicted[:, None] == classes)
        return self.on_outputs(labels.copy(), outputs.reshape(shape).astype(np.float32))


def _good_predictions(labels: np.ndarray) -> Iterator[np.ndarray]:
    """Yield the labels, and then the labels with two different ones exchanged.

    A metric that divides by the errors, such as the odds ratio, is defined only for the second.
    """
    yield labels
    differs = (labels != labels[0]).reshape(len(labels), -1).any(1)
    if other := int(differs.argmax()):
        exchanged = labels.copy()
        exchanged[[0, other]] = labels[[other, 0]]
        yield exchanged


def _call(measure: Callable[..., Mapping[str, float]], *arguments: np.ndarray) -> _Call:
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        try:
            values = measure(*arguments)
        except Exception:  # The call on the whole test set reports any error in the metric itself.
            values = {}
    return _Call(values, any(map(_announces_placeholder, caught)))


def _announces_placeholder(warning: warnings.WarningMessage) -> bool:
    """Return whether a library warns that it returns 0 in place of an undefined value."""
    if warning.category.__name__ == "UndefinedMetricWarning":
        # If only some classes of an average are undefined, a 0 is a real failure on the others.
        return "in labels with" not in str(warning.message)
    return "torchmetrics" in warning.filename
