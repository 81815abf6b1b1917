"""Check that a run's model, scaling and augmentation can process the samples of its dataset.

Every function raises a ValueError that names the setting and the remedy. `name` is the value of
`data.name`, and `metadata` describes the samples. It is None for built-in images. The checks of
pixel scaling and augmentation also accept None for data that is not on this machine.
"""

from __future__ import annotations

from fedscale.core.part import RunSettings
from fedscale.data.custom.images.float_images import are_unrounded
from fedscale.data.custom.metadata import DatasetMetadata
from fedscale.data.custom.packing import InputLayout
from fedscale.data.custom.values import FLAT_IMAGE_SHAPES


def check_model_input(run: RunSettings, name: str, metadata: DatasetMetadata | None) -> None:
    """Raise a ValueError if the run's model takes another kind of input than the dataset has."""
    if metadata:
        _check_number_of_inputs(run, metadata)
    _check_text_input(run, name, metadata)
    if metadata:
        _check_image_input(run, name, metadata)


def _check_number_of_inputs(run: RunSettings, metadata: DatasetMetadata) -> None:
    """Raise a ValueError if the samples have several inputs, but the model takes only one."""
    # Only a custom model that is not declared to be for images or text may take several inputs.
    backbone = run.backbone
    may_take_several = backbone.origin and not backbone.images_only and not backbone.texts
    layout = InputLayout.read(metadata.preprocessing)  # None for a single input
    if layout and not may_take_several:
        raise ValueError(
            f"{run.backbone.as_setting}: this model takes one input, but the samples have "
            f"several ({layout}); use a custom model whose forward() takes them"
        )


def _check_text_input(run: RunSettings, name: str, metadata: DatasetMetadata | None) -> None:
    """Raise a ValueError if only one of the data and the model is for text."""
    has_texts = metadata is not None and metadata.texts
    if has_texts == run.backbone.texts:
        return
    if has_texts:
        raise ValueError(
            f"{run.backbone.as_setting}: this model cannot process the text in "
            f"data.name={name}; use a language model (backbone.name=hf:OWNER/NAME or "
            "lstm)"
        )
    raise ValueError(
        f"{run.backbone.as_setting}: this model needs text, but data.name={name} has "
        "none that is used as input; choose a text dataset, or select a table's text "
        "columns with data.text=NAME or data.text=PROMPT+RESPONSE"
    )


def _check_image_input(run: RunSettings, name: str, metadata: DatasetMetadata) -> None:
    """Raise a ValueError if the model needs images, but the samples have another shape."""
    if not run.backbone.images_only or metadata._image_shaped:
        return
    reshape_hint = ""
    if len(metadata.shape) == 1 and (image_shape := FLAT_IMAGE_SHAPES.get(metadata.shape[0])):
        # The length is that of a flattened image, such as 784 for the shape (1, 28, 28).
        reshape_hint = f", or data.image_size={image_shape[1]} if these are pixels"
    elif len(metadata.shape) == 2:
        reshape_hint = ", or shape (N, 1, H, W) for grayscale images"
    raise ValueError(
        f"{run.backbone.as_setting}: this model needs images, but data.name={name} "
        f"has {metadata.dtype} samples of shape {metadata.shape}; use backbone.name=mlp "
        f"or a custom model{reshape_hint}"
    )


def check_standardization(name: str, metadata: DatasetMetadata | None) -> None:
    """Raise a ValueError unless the samples are numeric features."""
    if metadata and metadata.dtype == "float32":
        return
    has_images = not metadata or metadata.has_images  # Built-in images have no metadata.
    sample_type = "images" if has_images else "tokens or several inputs"
    raise ValueError(
        f"data.scale=standard: {name} has {sample_type}, not numeric features that "
        "could be standardized; use data.scale=none or auto"
    )


def check_pixel_scaling(run: RunSettings, name: str, metadata: DatasetMetadata | None) -> None:
    """Raise a ValueError unless `data.scale=center` or `keep` applies to the model and data."""
    setting = f"data.scale={run.data.scale}"
    if metadata and not (metadata.has_images or are_unrounded(metadata.preprocessing)):
        raise ValueError(
            f"{setting}: {name} has no images with 8-bit pixels; use data.scale=standard to "
            "standardize its values, or data.scale=none to keep them"
        )
    if not getattr(run.backbone, "_centers_images", False):
        raise ValueError(
            f"{setting}: {run.backbone.as_setting} has its own normalization; remove "
            "the setting, or use a model such as mlp, lenet or your own module"
        )


def check_augmentation(run: RunSettings, name: str, metadata: DatasetMetadata | None) -> None:
    """Raise a ValueError if local training crops or flips samples that are not images."""
    if not metadata or metadata._image_shaped:
        return
    for setting in ("random_crop", "random_flip"):
        if value := getattr(run.local, setting, 0):
            raise ValueError(
                f"local.{setting}={value}: this augmentation applies only to images, but "
                f"data.name={name} has none; remove the setting"
            )
