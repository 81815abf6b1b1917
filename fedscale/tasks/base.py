"""Base class of tasks: model output size, training loss and evaluation metrics.

Training minimizes the mean of `losses`. Evaluation computes the per-sample `scores`, passes them
through `final_scores` and averages them into the primary metric, the score. `pooled_measures` and
`extra_measures` supply the secondary metrics.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal

import numpy as np
from pydantic import Field

from fedscale.core.keys import TARGET_TYPES
from fedscale.core.part import Part, RunSettings
from fedscale.tasks.measures import Measure, check_direction, score

if TYPE_CHECKING:
    from torch import Tensor

NO_LABEL = -100
"""Integer label that marks padding. It equals PyTorch's default `ignore_index`."""

# The kinds of labels that a dataset can have; "several" means multi-label.
LabelType = Literal["classes", "numbers", "several", "masks"]

RESERVED_COLUMNS = {"loss", "prompts", "samples", "domain", "client", "round"}
"""Result columns that a task cannot use as metric names."""
_LABEL_ADVICE = {
    "classes": ("classes", "task.name=classification"),
    "numbers": ("continuous values", "task.name=regression"),
    "several": ("multi-label", "a custom task with target_type='multilabel'"),
    "masks": ("segmentation masks", "task.name=segmentation"),
}
"""For each `LabelType`, its description in messages and the task that suits it."""


class Task(Part):
    """Base class for learning tasks. Subclasses implement `losses` and `scores`.

    Model outputs have shape (…, K) and labels have shape (…). The leading dimensions cover the
    samples of one client or of a batch of clients.

    Examples:
        >>> import fedscale as fs
        >>> class Margin(fs.Task):
        ...     measures: str = "margin"
        ...
        ...     def scores(self, outputs, labels):
        ...         return (outputs[..., 1] - outputs[..., 0]) * (2 * labels - 1)
        ...
        ...     def losses(self, outputs, labels):
        ...         return (1 - self.scores(outputs, labels)).relu()
        >>> Margin().main_measure.mean
        'margin_mean'
    """

    # The annotated fields of a component (`Part`) are its settings, and `slot` is their prefix, as
    # in `task.measures`.
    slot: ClassVar[str] = "task"
    # The user does not set the `derived` settings; each task class determines them.
    derived: ClassVar[tuple[str, ...]] = ("measures",)
    target_type: ClassVar[str] = "multiclass"
    """The label type: "multiclass" for classification, "continuous" for regression, "multilabel"
    for targets given as (N, K) zeros and ones, or "masks" for segmentation.
    """
    greater_is_better: ClassVar[Mapping[str, bool] | None] = None
    """Whether a search maximizes each secondary metric, by name. The score is always maximized."""

    measures: Annotated[str, Field(pattern=r"^[a-z][a-z0-9_]*( [a-z][a-z0-9_]*)*$")] = "score"
    """Space-separated names of the recorded metrics. The first is the primary one, the score."""

    @property
    def main_measure(self) -> Measure:
        """The primary metric, which reports, searches and pruning use by default."""
        # `score` returns the `Measure` that describes the first metric in `task.measures`.
        return score({"task.measures": self.measures})

    def check(self, run: RunSettings) -> None:
        """Reject labels of the wrong type, reserved metric names and a bad `greater_is_better`."""
        self._reject_reserved_metric_names()
        self._validate_greater_is_better()
        self._reject_unsupported_labels(run)

    def _reject_reserved_metric_names(self) -> None:
        if reserved := sorted(RESERVED_COLUMNS & set(self.measures.split())):
            # `as_setting` is the task's name in messages, such as "task.name=regression".
            raise ValueError(
                f"{self.as_setting}: the metric name {reserved[0]!r} is a reserved column name in "
                "the results; choose another name in the task's `measures` attribute"
            )

    def _validate_greater_is_better(self) -> None:
        primary, *secondary = self.measures.split()
        # The declaration is a dict by metric name, a single bool for all metrics, or None.
        declared = self.greater_is_better
        maximizes_primary = declared.get(primary) if isinstance(declared, Mapping) else declared
        if maximizes_primary is False:
            raise ValueError(
                f"{self.as_setting}: the score {primary!r} is always maximized; return the negated "
                "error from scores() instead of setting greater_is_better to False"
            )
        # This raises a ValueError for unknown metric names, and for values that are not booleans.
        check_direction(declared, [primary, *secondary])

    def _reject_unsupported_labels(self, run: RunSettings) -> None:
        target_types = (*TARGET_TYPES.values(), "masks")
        if self.target_type not in target_types:
            raise ValueError(
                f"{self.as_setting}: target_type={self.target_type!r} is unknown; choose from "
                f"{', '.join(target_types)}"
            )
        kind = run.data.labels_are  # a `LabelType`, or None if the dataset is not on this machine
        if kind is None or self._accepts_labels(kind):
            return
        description, suitable_task = _LABEL_ADVICE[kind]
        raise ValueError(
            f"{self.as_setting}: the labels of data.name={run.data.name} are {description}, which "
            f"this task does not support; use {suitable_task}"
        )

    def _accepts_labels(self, kind: str) -> bool:
        """Return whether this task can learn from labels of the `LabelType` `kind`."""
        # Datasets and tasks have different words for the same label types. `TARGET_TYPES` maps a
        # dataset's word to a task's, such as "classes" to "multiclass". "masks" is used by both.
        return TARGET_TYPES.get(kind, kind) == self.target_type

    def check_data(self, data: Any) -> None:
        """Raise a one-line ValueError if the task cannot be learned from this `Dataset`."""

    def outputs(self, data: Any) -> int:
        """Return the number of model outputs per sample; by default, the number of classes."""
        return data.num_classes

    def output_shape(self, data: Any) -> tuple[int, ...]:
        """Return the shape of one sample's outputs. Its first entry is a model's `num_classes`."""
        return (self.outputs(data),)

    def targets(self, split: Any, data: Any) -> np.ndarray:
        """Return the target of each sample in a training or test split; by default, its label."""
        return split.labels if split.targets is None else split.targets

    def losses(self, outputs: Tensor, labels: Tensor) -> Tensor:
        """Return one loss per sample, given the model's outputs. Training minimizes their mean."""
        raise NotImplementedError(
            f"{type(self).__name__} must implement losses(), which returns the training loss of "
            "each sample"
        )

    def padded(self, outputs: Tensor, labels: Tensor) -> Tensor:
        """Return the per-sample losses of a padded batch, with a loss of 0 for the padding.

        Padding samples are recognized by their label, which is `NO_LABEL` (−100) or NaN.
        """
        padding = labels.isnan() if labels.is_floating_point() else labels == NO_LABEL
        # A sample with several labels is padding only if all of them are.
        is_padding_sample = padding if padding.ndim == 1 else padding.flatten(1).all(1)
        # The padding gets the label 0 so that `losses` accepts it. Its losses are then discarded.
        losses = self.losses(outputs, labels.masked_fill(padding, 0))
        return losses.masked_fill(is_padding_sample, 0)

    def total(self, outputs: Tensor, labels: Tensor) -> Tensor:
        """Return the sum of the per-sample losses of a batch."""
        return self.losses(outputs, labels).sum()

    def scores(self, outputs: Tensor, labels: Tensor) -> Tensor:
        """Return per-sample scores, where higher is better. Their mean is the primary metric."""
        raise NotImplementedError(
            f"{type(self).__name__} must implement scores(), which returns the evaluation score of "
            "each sample"
        )

    def targets_per_sample(self, labels: Tensor) -> Tensor | None:
        """Return each sample's weight in the mean test score and loss, or None if all are equal."""
        return None

    def final_scores(self, scores: np.ndarray, labels: np.ndarray) -> np.ndarray:
        """Adjust per-sample test scores (models, samples) before they are averaged.

        Override this for metrics that depend on all test labels, as R² depends on their variance.
        """
        return scores

    def _test_scores(self, scores: np.ndarray, labels: np.ndarray, data: Any) -> np.ndarray:
        """Return `final_scores` on the global test set. A built-in task may use the `Dataset`."""
        return self.final_scores(scores, labels)

    def pooled_measures(self, scores: np.ndarray) -> dict[str, np.ndarray]:
        """Return metrics that pool the results of `scores` (models, samples, …), such as mean IoU.

        `scores` may then return several numbers per sample, which `final_scores` reduces to one.
        """
        return {}

    def _sample_measures(self, scores: np.ndarray, data: Any) -> dict[str, np.ndarray]:
        """Return `pooled_measures`. A built-in task may add some that need the `Dataset`."""
        return self.pooled_measures(scores)

    def _site_measures(
        self, scores: np.ndarray, sizes: np.ndarray, data: Any
    ) -> dict[str, np.ndarray]:
        """Return `_sample_measures` for consecutive parts of `scores` with the given `sizes`."""
        if type(self).pooled_measures is Task.pooled_measures:
            return {}
        parts = np.split(scores, np.cumsum(sizes)[:-1])
        measured = [self._sample_measures(part[None], data) for part in parts]
        return {name: np.concatenate([site[name] for site in measured]) for name in measured[0]}

    def extra_measures(
        self, scores: np.ndarray, losses: np.ndarray, data: Any
    ) -> dict[str, np.ndarray]:
        """Return additional test metrics, such as RMSE, by name, with one value per client.

        Args:
            scores: each client's primary metric on the test samples.
            losses: each client's mean loss on the test samples.
            data: The `Dataset`.
        """
        return {}

    def unit(self, data: Any) -> Any:
        """Return the JSON-serializable statistics used to scale the targets; None if unscaled.

        Regression returns the mean and standard deviation, with which `in_unit` undoes the scaling.
        """
        return None

    def in_unit(self, values: Any, unit: Any) -> Any:
        """Convert predictions or targets back to the labels' original scale.

        `unit` holds the scaling statistics, such as the mean and standard deviation in regression.
        The default returns `values` unchanged.
        """
        return values


def padding_label(labels: Tensor) -> float:
    """Return the label that marks padding in a batch: NaN for float labels, else `NO_LABEL`."""
    return float("nan") if labels.is_floating_point() else NO_LABEL


def as_targets(labels: Tensor) -> Tensor:
    """Convert a batch of integer labels to int64, as losses require. Masks are stored as int16."""
    return labels if labels.is_floating_point() else labels.long()
