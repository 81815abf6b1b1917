"""Convert the splits of a dataset with random transforms, without reading them into memory.

The format is chosen from a few samples. Floats stay floats, because a later draw may have values
that 8 bits cannot hold.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

import numpy as np

from fedscale.data.custom.images import float_images
from fedscale.data.custom.lazy_samples import LazySamples
from fedscale.data.custom.table import BadDataError, Info, RawSplit
from fedscale.data.custom.values import UINT8_RANGE, PixelRange, Samples, read_array, to_images
from fedscale.tasks.base import NO_LABEL

_EXAMPLE_BYTES = 2**23
_MAX_EXAMPLES = 256
_PADDING_LABELS = (255, -1, -100)
"""The values with which transforms usually fill the pixels of a mask that have no label."""
_AUGMENTED_NOTE = (
    "the dataset's random transforms are drawn afresh for every training batch, and turned off for "
    "held-out samples"
)
_DRAWN_ONCE_NOTE = (
    "the dataset's random transforms cannot be turned off, so held-out samples are drawn once, "
    "with a fixed seed; to avoid that, keep them as torchvision transforms in dataset.transform"
)
_HELD_OUT_NOTE = "the random transforms of the held-out samples are turned off"


def settle_splits(
    train: RawSplit, held_out: list[RawSplit | None]
) -> tuple[RawSplit, list[RawSplit | None]]:
    """Add the note on random transforms, and read all samples now unless those of `train` vary."""
    splits = [train, *held_out]
    lazy = [split.items for split in splits if split and isinstance(split.items, LazySamples)]
    if not lazy:
        return train, held_out
    is_augmented = isinstance(train.items, LazySamples) and train.items.is_random
    note = _AUGMENTED_NOTE if is_augmented else _HELD_OUT_NOTE
    if any(reader.is_drawn_once for samples in lazy for reader in samples.readers):
        note = _DRAWN_ONCE_NOTE
    train = train.with_notes(Info(note))
    if is_augmented or "layout" in train.preprocessing:
        return train, held_out
    return _in_memory(train), [split and _in_memory(split) for split in held_out]


def _in_memory(split: RawSplit) -> RawSplit:
    return replace(split, items=split.items[:]) if isinstance(split.items, LazySamples) else split


def convert_lazy(splits: Sequence[RawSplit]) -> Samples:
    """Join splits of which some are lazy, and give them one of the models' sample types."""
    raw = LazySamples.join([split.items for split in splits])
    layouts = {split.preprocessing.get("layout") for split in splits}
    if len(layouts) > 1:
        raise BadDataError("the datasets' samples have different inputs; make them agree")
    if layouts != {None}:  # The reader has packed the inputs.
        return Samples(raw)

    count = np.clip(_EXAMPLE_BYTES * len(raw) // raw.nbytes, 2, _MAX_EXAMPLES)
    examples = raw[raw.spread_rows(int(count))]
    if raw.dtype.kind == "f":
        return _float_samples(raw, examples)
    converted = read_array(examples)
    if converted.items.dtype != np.uint8:
        cast = partial(np.asarray, dtype=converted.items.dtype)
        return replace(converted, items=raw.mapped(cast))
    pixel_range = UINT8_RANGE if raw.dtype == np.uint8 else converted.black_white
    return Samples(raw.mapped(partial(_to_bytes, pixel_range=pixel_range)), black_white=pixel_range)


def _float_samples(raw: LazySamples, examples: np.ndarray) -> Samples:
    """Return float32 samples. Channels-first images keep their pixel range, if it is known."""
    floats = raw.mapped(partial(np.asarray, dtype=np.float32))
    is_channels_first = float_images.channel_axis(floats.dtype, floats.shape[1:]) == 1
    if is_channels_first and (as_images := to_images(examples)):
        _, pixel_range = as_images
        settings = {float_images.UNROUNDED: True}
        return Samples(floats, black_white=pixel_range, preprocessing=settings)
    return Samples(floats)


def _to_bytes(batch: np.ndarray, pixel_range: PixelRange) -> np.ndarray:
    if batch.dtype != np.uint8:
        black, white = map(int, pixel_range)
        batch = batch.clip(black, white)
    converted = to_images(batch, pixel_range)
    if converted is None:
        raise BadDataError("only some images have a varying alpha channel; convert them to RGB")
    images, _ = converted
    return images


def track_masks(samples: LazySamples, splits: Sequence[RawSplit], targets: np.ndarray) -> None:
    """Let `samples` convert its transformed masks as the splits' masks became `targets`."""
    masks = [mask for split in splits for mask in split.labels]
    if masks[0].size != targets[0].size:
        raise BadDataError(
            "with random transforms, a mask needs one value per pixel; return class indices of "
            "shape (H, W)"
        )
    class_by_value: dict[float, int] = {}
    for mask, target in zip(masks, targets, strict=True):
        values, positions = np.unique(mask, return_index=True)
        class_by_value |= dict(zip(values.tolist(), target.ravel()[positions], strict=True))
    if masks[0].dtype.kind in "iu":
        class_by_value = dict.fromkeys(_PADDING_LABELS, NO_LABEL) | class_by_value
    values = np.array(sorted(class_by_value), np.float64)
    classes = np.array([class_by_value[value] for value in sorted(class_by_value)], targets.dtype)
    samples.convert_masks = partial(
        _mask_classes, values=values, classes=classes, shape=targets.shape[1:]
    )


def _mask_classes(
    masks: np.ndarray, values: np.ndarray, classes: np.ndarray, shape: tuple[int, ...]
) -> np.ndarray:
    """Look up the class of each pixel. An interpolated float gets that of the nearest value."""
    nearest = np.searchsorted((values[1:] + values[:-1]) / 2, masks)
    is_unknown = values[nearest] != masks
    if masks.dtype.kind != "f" and is_unknown.any():
        raise BadDataError(
            f"a transformed mask has the value {masks[is_unknown][0]}, which no held-out view of "
            "a mask has; resize masks by nearest neighbour, and pad them with 255"
        )
    targets: np.ndarray = classes[nearest].reshape(len(masks), *shape)
    return targets
