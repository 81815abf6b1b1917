"""The base of tasks: what networks put out, what they descend, how their outputs are measured."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal

import numpy as np
from pydantic import Field

from fedscale.part import Part, RunSettings
from fedscale.tasks.measures import Measure, check_direction, score

if TYPE_CHECKING:
    from torch import Tensor

NO_LABEL = -100
"""Stands for no sample among whole numbers, as in torch."""

TAKEN = {"loss", "prompts", "samples", "domain", "client", "round"}
"""Columns of the records beside the measures."""


class Task(Part):
    """What a run learns.

    The outputs of a network have the shape (…, K) and the labels of the same samples (…): one
    client's, or those of several side by side.
    """

    slot: ClassVar[str] = "task"
    derived: ClassVar[tuple[str, ...]] = ("measures",)
    takes: ClassVar[Literal["classes", "numbers", "several"]] = "classes"
    """What labels it learns: the class of each sample, a number, or several that are true or not,
    (N, K) zeros and ones."""
    greater_is_better: ClassVar[Mapping[str, bool] | None] = None
    """Whether a search maximizes each secondary metric, by name. The score is always maximized."""

    measures: Annotated[str, Field(pattern=r"^[a-z][a-z0-9_]*( [a-z][a-z0-9_]*)*$")] = "score"
    """What records say of predictions, by the names of the columns: the score comes first."""

    @property
    def main_measure(self) -> Measure:
        """What records, searches and pruning follow."""
        return score({"task.measures": self.measures})

    def check(self, run: RunSettings) -> None:
        """Refuse labels of another kind, and names that are taken."""
        if taken := sorted(TAKEN & {*self.measures.split()}):
            raise ValueError(
                f"{self.as_setting}: measures: {taken[0]!r} is another column; rename it"
            )
        primary, *secondary = self.measures.split()
        declared = self.greater_is_better
        if (declared.get(primary) if isinstance(declared, Mapping) else declared) is False:
            raise ValueError(
                f"{self.as_setting}: the score {primary!r} is always maximized; return the negated "
                "error from scores() instead of setting greater_is_better to False"
            )
        check_direction(declared, [primary, *secondary])
        kind = run.data.labels_are
        if kind is None or kind == self.takes:
            return
        what, allowed = kind, f"task.name={kind}"
        if kind == "several":
            what, allowed = "several for each sample", "a task of your own with takes='several'"
        raise ValueError(
            f"{self.as_setting}: the labels of data.name={run.data.name} are {what}; allowed: "
            f"{allowed}"
        )

    def check_data(self, data: Any) -> None:
        """Refuse a `Dataset` from which nothing can be learnt: raise a ValueError of one line."""

    def outputs(self, data: Any) -> int:
        """Return K, the numbers that a network puts out for a sample; data: a `Dataset`."""
        return data.num_classes

    def targets(self, split: Any, data: Any) -> np.ndarray:
        """Return what networks learn to predict of each sample of a `Split` of data, (N, …)."""
        return split.labels if split.targets is None else split.targets

    def losses(self, outputs: Tensor, labels: Tensor) -> Tensor:
        """Return the loss of each sample, (…); training descends their mean."""
        raise NotImplementedError(f"{type(self).__name__} has no losses")

    def padded(self, outputs: Tensor, labels: Tensor) -> Tensor:
        """Return the losses of N samples, 0 where labels stand for none: `NO_LABEL` or NaN."""
        none = labels.isnan() if labels.is_floating_point() else labels == NO_LABEL
        empty = none if none.ndim == 1 else none.flatten(1).all(1)
        return self.losses(outputs, labels.masked_fill(none, 0)).masked_fill(empty, 0)

    def total(self, outputs: Tensor, labels: Tensor) -> Tensor:
        """Return the sum of the losses."""
        return self.losses(outputs, labels).sum()

    def scores(self, outputs: Tensor, labels: Tensor) -> Tensor:
        """Return the score of each sample, (…): the larger the better. Their mean is the run's."""
        raise NotImplementedError(f"{type(self).__name__} has no scores")

    def final_scores(self, scores: np.ndarray, labels: np.ndarray) -> np.ndarray:
        """Return scores (U, B) beside what only the labels of the whole test set can tell."""
        return scores

    def extra_measures(
        self, scores: np.ndarray, losses: np.ndarray, data: Any
    ) -> dict[str, np.ndarray]:
        """Return the measures beside the score, by name, of C clients.

        Args:
            scores, losses: (C,) means over the test samples.
            data: what they learn.
        """
        return {}

    def unit(self, data: Any) -> Any:
        """Return what `in_unit` must know of a `Dataset`, fit for JSON; None = nothing."""
        return None

    def in_unit(self, values: Any, unit: Any) -> Any:
        """Return outputs or targets, an array or tensor, in the unit that the labels have."""
        return values


def no_label(labels: Tensor) -> float:
    """Return what stands among labels for no sample."""
    return float("nan") if labels.is_floating_point() else NO_LABEL
