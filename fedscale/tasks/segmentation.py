"""Semantic segmentation with a class index per pixel: `task.name=segmentation`.

An image has H × W pixels and the model predicts K classes. Masks are stored with `NO_LABEL` (−100)
for pixels that have no class. In evaluation, `scores` counts pixels per image and class, from which
`final_scores` computes Dice and `pooled_measures` computes the mean IoU.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any, ClassVar, Literal

import numpy as np

from fedscale.core.lazy import F, torch
from fedscale.core.part import RunSettings
from fedscale.tasks.base import NO_LABEL, Task

if TYPE_CHECKING:
    from torch import Tensor


class Segmentation(Task):
    """Per-pixel classification with cross-entropy loss, evaluated by Dice and mean IoU.

    Outputs have shape (…, K, H, W) and masks (…, H, W). Dice is averaged over the classes in an
    image's mask or prediction, and then over images. Mean IoU pools the pixels of all test images,
    and is averaged over the classes in any mask or prediction.

    Examples:
        >>> import fedscale as fs
        >>> import torch
        >>> task, masks = fs.Segmentation(), torch.tensor([[[[0, 1], [1, 1]]]])
        >>> counts = task.scores(torch.eye(2)[torch.ones_like(masks)].movedim(-1, -3), masks)
        >>> task.final_scores(counts.numpy(), masks.numpy()).round(3).tolist()
        [[0.857]]
    """

    key: ClassVar[str] = "segmentation"
    target_type: ClassVar[str] = "masks"

    measures: Literal["dice miou"] = "dice miou"
    ignore_index: int = 255
    """A class that the loss and the metrics ignore, besides negative values and the void 255."""
    include_background: bool = False
    """Whether Dice includes class 0. Mean IoU always does."""

    def check(self, run: RunSettings) -> None:
        """Reject data without masks, classification models and additional metrics."""
        super().check(run)
        # Only a custom model, which has an `origin`, can have an output per pixel. The flags
        # `images_only` and `texts` mark image classifiers and language models.
        backbone = run.backbone
        if backbone.images_only or backbone.texts or backbone.origin is None:
            raise ValueError(
                f"{self.as_setting}: {backbone.as_setting} has no output per pixel; set "
                "backbone.name=FILE.py:NAME to a model that returns logits (batch, classes, H, W)"
            )
        if run.metric is not None:
            raise ValueError(
                f"{run.metric.as_setting}: segmentation does not support additional metrics; "
                "remove metric.name"
            )

    def check_data(self, data: Any) -> None:
        """Reject an unknown `ignore_index`, and training masks with fewer than two classes."""
        # `data` is the run's `Dataset`. The value 255 conventionally marks void pixels, so it need
        # not be a class.
        if self.ignore_index >= data.num_classes and self.ignore_index != 255:
            raise ValueError(
                f"task.ignore_index={self.ignore_index}, but the masks have only the classes 0 to "
                f"{data.num_classes - 1}; choose one of them or remove the setting"
            )
        classes_seen: set[int] = set()
        for mask in data.train.targets:
            classes_seen |= set(np.unique(mask).tolist()) - {NO_LABEL, self.ignore_index}
            if len(classes_seen) > 1:
                return
        raise ValueError(
            "the training masks have fewer than two classes, so there is nothing to predict; "
            "check the masks and task.ignore_index"
        )

    def output_shape(self, data: Any) -> tuple[int, ...]:
        """Return (classes, H, W). The last class has no output if it is ignored."""
        # An ignored class in the middle keeps its output, so that the later indices stay valid.
        ignores_last_class = self.ignore_index == data.num_classes - 1
        classes = data.num_classes - 1 if ignores_last_class else data.num_classes
        return classes, *data.train.targets.shape[1:]

    def outputs(self, data: Any) -> int:
        """Return the number of logits per image."""
        return math.prod(self.output_shape(data))

    def targets(self, split: Any, data: Any) -> np.ndarray:
        """Return the masks as int16, with `NO_LABEL` for the ignored pixels."""
        masks: np.ndarray = split.targets.astype(np.int16, copy=False)
        if 0 <= self.ignore_index < data.num_classes:
            return np.where(masks == self.ignore_index, np.int16(NO_LABEL), masks)
        return masks

    def losses(self, outputs: Tensor, labels: Tensor) -> Tensor:
        """Return each image's mean cross-entropy over the pixels that are not ignored."""
        # All dimensions before those of one image are flattened into a batch of B images.
        masks = labels.flatten(0, -3).long()  # (B, H, W)
        logits = outputs.flatten(0, -4)  # (B, K, H, W)
        # `NO_LABEL` is the default `ignore_index` of `cross_entropy`, so such pixels add 0.
        loss_sums = F.cross_entropy(logits, masks, reduction="none").sum((1, 2))
        labelled_pixels = (masks != NO_LABEL).sum((1, 2)).clamp(min=1)
        return (loss_sums / labelled_pixels).view(labels.shape[:-2])

    def padded(self, outputs: Tensor, labels: Tensor) -> Tensor:
        """Return the per-image losses, with 0 for padding and for entirely ignored masks."""
        losses = self.losses(outputs, labels)
        # The images that pad a batch have `NO_LABEL` in every pixel, like entirely ignored ones.
        has_no_labels = (labels == NO_LABEL).flatten(1).all(1)
        return losses.masked_fill(has_no_labels, 0)

    def scores(self, outputs: Tensor, labels: Tensor) -> Tensor:
        """Return the pixel counts (…, 2, K) of each class: |P ∩ T| and |P| + |T|.

        P is the set of pixels predicted as the class, and T the set labelled with it.
        """
        classes = outputs.shape[-3]
        # These three tensors have the shape (…, H · W).
        truth = labels.flatten(-2).long()
        predicted = outputs.max(-3).indices.flatten(-2)
        is_labelled = truth != NO_LABEL

        def count(pixel_classes: Tensor, selected: Tensor) -> Tensor:
            """Return how many `selected` pixels each image has of each class, as (…, K)."""
            # The clamp turns `NO_LABEL` into a valid index. Such pixels are never selected.
            zeros = truth.new_zeros((*truth.shape[:-1], classes), dtype=torch.int32)
            return zeros.scatter_add_(-1, pixel_classes.clamp(min=0), selected.int())

        sizes = count(predicted, is_labelled) + count(truth, is_labelled)  # |P| + |T|
        overlap = count(truth, predicted == truth)  # |P ∩ T|
        counts = torch.stack([overlap, sizes], -2)
        if 0 <= self.ignore_index < classes:
            counts[..., self.ignore_index] = 0
        return counts

    def final_scores(self, scores: np.ndarray, labels: np.ndarray) -> np.ndarray:
        """Turn `scores` into each image's Dice, which is 1 if no counted class occurs in it."""
        first_class = 0 if self.include_background else 1
        # The counts (…, 2, K) are unpacked into two arrays. Dice is 2 |P ∩ T| / (|P| + |T|).
        overlap, sizes = np.moveaxis(scores[..., first_class:], -2, 0)
        return _class_mean(2.0 * overlap, sizes)

    def pooled_measures(self, scores: np.ndarray) -> dict[str, np.ndarray]:
        """Return each model's mean IoU over all test pixels, from the pixel counts in `scores`."""
        # `scores` is (models, images, 2, K), so `overlap` and `sizes` are (models, K). The IoU is
        # |P ∩ T| / |P ∪ T|, where |P ∪ T| = |P| + |T| − |P ∩ T|.
        overlap, sizes = np.moveaxis(scores.sum(1, dtype=np.int64), -2, 0)
        return {"miou": _class_mean(overlap, sizes - overlap)}


def _class_mean(numerators: np.ndarray, denominators: np.ndarray) -> np.ndarray:
    """Average ratios over the classes whose denominator is not 0; return 1 if there are none."""
    present = (denominators > 0).sum(-1)
    total = (numerators / denominators.clip(min=1)).sum(-1)
    return np.where(present > 0, total / present.clip(min=1), 1.0)
