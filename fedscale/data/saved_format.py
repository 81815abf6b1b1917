"""Preprocess a dataset as a saved model expects, instead of with statistics of its own.

An input format is the description of the training data that is saved with every model; see
`engine.problems.describe_dataset`. `conform` applies as much of it as the new data allows.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from fedscale.data.catalogue import Dataset, Split
from fedscale.data.component import Data
from fedscale.data.custom import offsets
from fedscale.data.custom.images.float_images import UNROUNDED, are_unrounded
from fedscale.data.custom.preprocessing import Preprocessor
from fedscale.data.custom.table import LABELS, BadDataError, join_first, name_key
from fedscale.data.custom.tables.frame import ColumnEncoder
from fedscale.data.custom.tables.raw_table import raw_table
from fedscale.data.custom.values import match_unrounded_images
from fedscale.data.scaling import Scale
from fedscale.store.warning_kinds import TARGET_SCALE, tagged

InputFormat = Mapping[str, Any]

_MAX_SHIFT = 5
"""By how many saved standard deviations the mean of a target may move without a warning."""
_MAX_STRETCH = 5
"""The factor by which the standard deviation of a target may change without a warning."""
_NEW_HEAD = "for another task, set warm_start.head=new"


def without_outputs(saved: InputFormat) -> InputFormat:
    """Return the part of a format that still applies under a new output layer."""
    return {key: value for key, value in saved.items() if key not in ("names", "unit", "targets")}


def check_target_scale(dataset: Dataset, label: str, saved_label: str) -> tuple[Dataset, list[str]]:
    """Warn if a saved scale may not suit the targets, and drop it if they are clearly other ones.

    The labels are the two runs' `data.label`. Either sign alone is not enough, because a column may
    have been renamed, and a new cohort may have unusual values.
    """
    targets = dataset.train.targets
    if targets is None or not dataset._target_scale:
        return dataset, []
    mean, deviation = np.asarray(dataset._target_scale)
    shift = abs(targets.mean(0) - mean) / deviation
    stretch = targets.std(0) / deviation
    fits = np.all((shift < _MAX_SHIFT) & (stretch < _MAX_STRETCH) & (stretch > 1 / _MAX_STRETCH))
    names = {name_key(label), name_key(saved_label)}
    if len(names) == 1 or names <= {"", *LABELS}:
        text = (
            "the targets are far from the saved model's scale, which is kept; check their unit or, "
            f"{_NEW_HEAD}"
        )
        return dataset, [] if fits else [tagged(TARGET_SCALE, text)]
    change = f"the target has changed from {saved_label or 'the label'} to {label or 'the label'}"
    if fits:
        return dataset, [f"{change}, but keeps the saved scale and output layer; {_NEW_HEAD}"]
    text = f"{change}, so it gets its own scale, but keeps the saved output layer; {_NEW_HEAD}"
    return replace(dataset, _target_scale=None), [text]


def conform(data: Data, dataset: Dataset, saved: InputFormat) -> tuple[Dataset, list[str]]:
    """Return the dataset in the `saved` format, and warnings about what this leaves out of it.

    Raises:
        BadDataError: a table lacks a column of the saved model, or has it with another type.
    """
    if not saved:
        return dataset, []
    if "targets" in saved:
        _check_target_order(dataset, saved)
    dataset, warnings = _with_saved_columns(data, dataset, saved)
    dataset = _with_saved_offsets(dataset, saved)
    scaled = _with_saved_statistics(_with_saved_bit_depth(dataset, saved), saved)
    scalings = {_scaling(scaled), _scaling(dataset)}
    # Unless the user has stated the range of images, it simply follows the saved model.
    is_unstated_range = scalings == {"keep", "none"} and "scale" not in data.model_fields_set
    if len(scalings) > 1 and not is_unstated_range:
        warnings.append(
            f"the saved model's data.scale={_scaling(scaled)} replaces data.scale={data.scale}"
        )
    if data.client_shift.permute_labels:  # The test labels are already shifted by their indices.
        return scaled, warnings
    return _with_saved_classes(scaled, tuple(saved.get("names", ()))), warnings


def _with_saved_bit_depth(dataset: Dataset, saved: InputFormat) -> Dataset:
    """Convert between 8-bit and unrounded float images if the saved model takes the other kind."""
    saved_dtype, saved_shape = saved["kinds"][0]
    takes_bytes = saved_dtype == "uint8"
    if takes_bytes == dataset.train.has_images:
        return dataset
    if takes_bytes:
        return dataset._as_pixels() if are_unrounded(dataset.preprocessing) else dataset
    if not are_unrounded(saved.get("preprocessing", "")):
        return dataset
    black, white = saved["black_white"]
    convert = partial(match_unrounded_images, channels=saved_shape[0], black_white=(black, white))
    settings = json.loads(dataset.preprocessing or "{}") | {UNROUNDED: True}
    floats = dataset._map_inputs(convert)
    return replace(floats, black_white=(black, white), preprocessing=json.dumps(settings))


def _check_target_order(dataset: Dataset, saved: InputFormat) -> None:
    expected = Preprocessor(saved).settings.get("targets", [])
    own = json.loads(dataset.preprocessing or "{}").get("targets", [])
    if own != expected and sorted(own) == sorted(expected):
        raise BadDataError(
            f"the saved model has its targets in another order; set data.label={'+'.join(expected)}"
        )


def _scaling(dataset: Dataset) -> str:
    if dataset._mean_image is not None:
        return "center"
    if dataset._kept_range:
        return "keep"
    return "standard" if dataset.train.scale else "none"


def _with_saved_columns(
    data: Data, dataset: Dataset, saved: InputFormat
) -> tuple[Dataset, list[str]]:
    """Encode a table with the saved column order, categories, date origins and imputed values."""
    expected = Preprocessor(saved)
    own = Preprocessor({**saved, "preprocessing": dataset.preprocessing})
    are_features = len(expected.shape) == 1 and dataset.train.images[0].ndim == 2
    if not (expected.encoders and own.encoders and are_features):
        return dataset, []
    own_by_name = {encoder.name: encoder for encoder in own.encoders}
    encoders = []
    for name, encoder in zip(_matching_columns(expected, own), expected.encoders, strict=True):
        column = own_by_name.get(name, encoder)
        mean = column.mean if np.isnan(encoder.mean) else encoder.mean  # A private file has none.
        encoders.append(replace(encoder, name=name, mean=mean, date_format=column.date_format))
    settings = own.settings | {"columns": [vars(encoder) for encoder in encoders]}
    result = replace(dataset, preprocessing=json.dumps(settings))
    if not _encode_alike(dataset, own.encoders, encoders):
        table = raw_table(data.name, *data._reading, data._keeps_natural_clients)
        features = Preprocessor({**saved, "preprocessing": result.preprocessing})(table)
        result = result._with_splits(images=(features,))
    return result, list(_unused_values(own.encoders, encoders))


def _with_saved_offsets(dataset: Dataset, saved: InputFormat) -> Dataset:
    """Shift an array's features as the saved model's were. Column encoders do so for a table."""
    own = json.loads(dataset.preprocessing or "{}")
    reader = Preprocessor(saved)
    expected = offsets.stored(reader.settings)
    has_same_shape = dataset.train.images[0].shape[1:] == reader.shape
    if "columns" in own or dataset.train.has_images or not has_same_shape:
        return dataset
    shift = offsets.stored(own) - expected
    if not shift.any():
        return dataset
    shifted = dataset._map_inputs(lambda samples: (samples[:] + shift).astype(np.float32))
    return replace(shifted, preprocessing=json.dumps(own | {"offsets": expected.tolist()}))


def _matching_columns(expected: Preprocessor, own: Preprocessor) -> list[str]:
    """Return the name that each of the saved model's columns has in the new table."""
    saved_names = [encoder.name for encoder in expected.encoders]
    own_names = [encoder.name for encoder in own.encoders]
    has_same_width = len(own_names) == len(saved_names)
    if has_same_width and (expected.file_format.numbered or own.file_format.numbered):
        return own_names  # A file without a header has only positions.
    exact_names = set(own.inputs)
    by_key = {name_key(name): name for name in own.inputs}
    found = [
        name if name in exact_names else by_key.get(name_key(name), "") for name in saved_names
    ]
    if all(found):
        return found
    is_in_place = (match in ("", name) for match, name in zip(found, own_names, strict=True))
    if has_same_width and all(is_in_place):  # Some columns have been renamed.
        return own_names
    missing = [name for name, match in zip(saved_names, found, strict=True) if not match]
    raise BadDataError(
        f"the table lacks column {join_first(missing)}, which the saved model was trained on; add "
        f"or rename that column (the table has {join_first(own.inputs, 30)})"
    )


def _encode_alike(dataset: Dataset, own: list[ColumnEncoder], saved: list[ColumnEncoder]) -> bool:
    """Return whether the `saved` encoders are certain to give the features that `dataset` has."""
    if own == saved:
        return True
    if [replace(column, mean=0) for column in own] != [replace(column, mean=0) for column in saved]:
        return False
    # The means only replace missing cells, and there were none if no feature equals its mean.
    means = []
    for column in own:
        means += [column.mean] if column.categories is None else [np.nan] * len(column.categories)
    imputed = np.array(means, np.float32)
    chunks = np.array_split(dataset.train.images[0], 64)
    return not any((chunk == imputed).any() for chunk in chunks)


def _unused_values(own: list[ColumnEncoder], used: list[ColumnEncoder]) -> Iterator[str]:
    """Yield warnings about the columns and categories for which the model has no input."""
    categories = {column.name: column.categories or () for column in used}
    if ignored := [column.name for column in own if column.name not in categories]:
        yield f"the saved model has no input for column {join_first(ignored)}, which is ignored"
    for column in own:
        if column.name not in categories:
            continue
        if unseen := sorted({*(column.categories or ())} - {*categories[column.name]}):
            yield (
                f"column {column.name} has categories that the saved model lacks, which are "
                f"encoded as zeros: {join_first(unseen)}"
            )


def _with_saved_statistics(dataset: Dataset, saved: InputFormat) -> Dataset:
    """Standardize the inputs and regression targets with the saved model's statistics."""
    targets = dataset.train.targets
    if targets is not None and list(targets.shape[1:]) == saved.get("targets", []):
        dataset = replace(dataset, _target_scale=saved.get("unit"))
    shapes = {array.shape[1:] for array in dataset.train.images}
    if "scale" not in saved:
        dataset = dataset._with_splits(scale=None)
    elif not dataset.train.has_images:
        scale = Scale.read(saved["scale"])
        if all(_broadcasts(scale.mean.shape, shape) for shape in shapes):
            dataset = dataset._with_splits(scale=scale)
    dataset = replace(dataset, _kept_range=saved.get("kept_range"))
    if "mean_image" not in saved:
        return replace(dataset, _mean_image=None)
    mean_image = np.array(saved["mean_image"], np.float32)
    return replace(dataset, _mean_image=mean_image) if shapes == {mean_image.shape} else dataset


def _broadcasts(shape: tuple[int, ...], target: tuple[int, ...]) -> bool:
    pairs = zip(shape, target, strict=True)
    return len(shape) == len(target) and all(size in (1, full) for size, full in pairs)


def _with_saved_classes(dataset: Dataset, names: tuple[str, ...]) -> Dataset:
    """Number the classes like the model's outputs `names`, if these include all of them."""
    has_class_labels = dataset.train.targets is None and len(dataset.classes) == 1
    index = {name: number for number, name in enumerate(names)}
    own_names = dataset.class_names
    if own_names == names or not has_class_labels or not index.keys() >= {*own_names}:
        return dataset
    numbers = np.array([index[name] for name in own_names])

    def renumbered(split: Split) -> Split:
        return replace(split, labels=numbers[split.labels])

    train, test = renumbered(dataset.train), renumbered(dataset.test)
    return replace(dataset, train=train, test=test, named=names, classes=(len(names),))


def encoding_differences(saved: InputFormat, own: InputFormat) -> list[str]:
    """Name the properties in which two formats differ that change a sample's stored values."""
    if not saved:
        return ["input format, which the saved run did not record"]
    expected = _encoding(saved)
    return [name for name, value in _encoding(own).items() if value != expected[name]]


def _encoding(input_format: InputFormat) -> dict[str, object]:
    reader = Preprocessor(input_format)
    pixel_range = np.ravel(reader.pixel_range).tolist()
    # Token sequences are padded to the longest one, so their length is not a part of the format.
    shapes = {
        (dtype, () if dtype.startswith("int") else tuple(shape))
        for dtype, shape in input_format["kinds"]
    }
    return {
        "sample type or size": shapes,
        "column names, so that columns are matched by position": [
            name_key(column.name) for column in reader.encoders
        ],
        "names or order of the model's inputs": reader.settings.get("layout"),
        "pixel range": [0, 255] if pixel_range == [0, 1] else pixel_range,
        "bit depth": reader.settings.get("shift", 8),
    }
