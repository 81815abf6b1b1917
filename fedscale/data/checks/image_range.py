"""The range of values in which a model gets its images, and the message about it.

Images are stored as bytes, and a model gets them from -1 to 1. With `data.scale=keep`, it gets them
in their original range instead, which a module that was trained elsewhere may need.
"""

from __future__ import annotations

import json

from fedscale.core.part import RunSettings
from fedscale.data.catalogue import Dataset
from fedscale.data.custom import loading
from fedscale.data.custom.values import PixelRange

_DEFAULT_RANGE: PixelRange = (-1.0, 1.0)
_TO_TENSOR_RANGE: PixelRange = (0.0, 1.0)


def original_range(dataset: Dataset) -> PixelRange:
    """Return the range of images that came as arrays, and otherwise that of `ToTensor`."""
    is_built_in = not dataset.preprocessing
    was_decoded = "shift" in json.loads(dataset.preprocessing or "{}")
    return _TO_TENSOR_RANGE if is_built_in or was_decoded else dataset.black_white


def report_rescaling(run: RunSettings, dataset: Dataset) -> None:
    """Say once per process and dataset that images are rescaled for the user's own model."""
    loading.log_once(run.data.name, run.data.sha256, _rescaling_note(run, dataset))


def _rescaling_note(run: RunSettings, dataset: Dataset) -> str:
    """Return a message if the user's own model gets images in a range that nobody chose, or ""."""
    backbone = run.backbone
    is_own_model = backbone.origin and getattr(backbone, "_centers_images", False)
    if not is_own_model or backbone.images_only or not dataset.train.has_images:
        return ""
    has_saved_range = getattr(run, "warm_start", None)
    if has_saved_range or run.data.scale in ("center", "keep") or "mean" in backbone.prepare():
        return ""
    black, white = original_range(dataset)
    if (black, white) == _DEFAULT_RANGE:
        return ""
    return (
        "the images are rescaled, so your model gets values from -1 to 1; if it expects "
        f"{black:g} to {white:g}, set data.scale=keep"
    )
