"""The range of values in which a model gets its images, and the message about it.

Images are stored as bytes, and a model gets them from -1 to 1. With `data.scale=keep`, it gets them
in their original range instead. That is the default if a user's own model gets arrays in [0, 1], as
from `ToTensor`. Image files and bytes state no range for a model.
"""

from __future__ import annotations

import json
from typing import Any

from fedscale.core.part import RunSettings
from fedscale.data import stored_runs
from fedscale.data.catalogue import Dataset
from fedscale.data.custom import loading
from fedscale.data.custom.values import PixelRange

_DEFAULT_RANGE: PixelRange = (-1.0, 1.0)
_TO_TENSOR_RANGE: PixelRange = (0.0, 1.0)


def with_default_range(data: Any, backbone: Any) -> Any:
    """Return the `Data` component with the `scale` that "auto" stands for with this model."""
    is_stated = "scale" in data.model_fields_set | data._subclass_fields
    if is_stated or data.scale == "standard" or stored_runs.is_restoring.get():
        return data
    was_chosen = data.scale == "keep"
    keeps_range = _is_own_model(backbone) and (was_chosen or _are_fractions(data.dataset_metadata))
    scale = "keep" if keeps_range else "none"
    if scale == data.scale:
        return data
    chosen = data.model_copy(update={"scale": scale})
    chosen.model_fields_set.discard("scale")  # Another model may need the other value.
    return chosen


def _is_own_model(backbone: Any) -> bool:
    """Return whether a backbone is a user's module that states no normalization."""
    is_module = backbone.origin and getattr(backbone, "_centers_images", False)
    return bool(is_module) and not backbone.images_only and "mean" not in backbone.prepare()


def _are_fractions(metadata: loading.DatasetMetadata | None) -> bool:
    """Return whether a dataset's 8-bit images came as arrays with values from 0 to 1."""
    if metadata is None or not metadata.has_images:
        return False
    return metadata.black_white == _TO_TENSOR_RANGE and not _was_decoded(metadata.preprocessing)


def _was_decoded(preprocessing: str) -> bool:
    return "shift" in json.loads(preprocessing or "{}")


def kept_range(data: Any, dataset: Dataset) -> PixelRange:
    """Return the range in which a model gets the images of a `Data` component with "keep"."""
    # Equal images in memory share one dataset, which has the range of the form passed last.
    is_default = "scale" not in data.model_fields_set
    return _TO_TENSOR_RANGE if is_default else original_range(dataset)


def original_range(dataset: Dataset) -> PixelRange:
    """Return the range of images that came as arrays, and otherwise that of `ToTensor`."""
    is_built_in = not dataset.preprocessing
    was_decoded = _was_decoded(dataset.preprocessing)
    return _TO_TENSOR_RANGE if is_built_in or was_decoded else dataset.black_white


def report_rescaling(run: RunSettings, dataset: Dataset) -> None:
    """Say once per process and dataset that images are rescaled for the user's own model."""
    loading.log_once(run.data.name, run.data.sha256, _rescaling_note(run, dataset))


def _rescaling_note(run: RunSettings, dataset: Dataset) -> str:
    """Return a message if the user's own model gets images in a range that nobody chose, or ""."""
    if not (dataset.train.has_images and _is_own_model(run.backbone)):
        return ""
    has_saved_range = getattr(run, "warm_start", None)
    if has_saved_range or run.data.scale in ("center", "keep"):
        return ""
    black, white = original_range(dataset)
    if (black, white) == _DEFAULT_RANGE:
        return ""
    return (
        "the images are rescaled, so your model gets values from -1 to 1; if it expects "
        f"{black:g} to {white:g}, set data.scale=keep"
    )
