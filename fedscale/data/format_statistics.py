"""List the exact statistics of the training data that a model needs to preprocess new samples.

They are a part of its input format; see `engine.problems.describe_dataset`. Each field
of that format is classified here, and one that is not counts as a statistic.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np

PUBLIC = "public_statistics"
"""The entry of an input format that names the statistics which come from a public model."""
CLASS_NAMES = "the name of a rare class"
_STANDARD_BLACKS = (0, -1)
_STANDARD_WHITES = (1, *(2**bits - 1 for bits in range(8, 17)))

_STATISTIC_FIELDS = {
    "black_white",
    "kept_range",  # It is either (0, 1) or `black_white`.
    "mean_image",
    "names",
    "scale",
    "unit",
    "preprocessing.offsets",
    "preprocessing.columns.categories",
    "preprocessing.columns.offset",
    "preprocessing.columns.origin",
}
"""The fields that `statistics` examines."""
_REMOVED_FIELDS = {"client_names", "frozen_source", "preprocessing.columns.mean"}
"""The fields whose private content `saved.private_file` removes."""
_SCHEMA_FIELDS = {
    PUBLIC,
    "any_client_name",
    "classes",
    "grey",
    "kinds",
    "preprocessing",
    "side",
    "targets",
    "trainings",
    "vocabulary",
    "preprocessing.columns",
    "preprocessing.columns.date_format",
    "preprocessing.columns.name",
    "preprocessing.file",
    "preprocessing.file.dates",
    "preprocessing.file.decimal",
    "preprocessing.file.numbered",
    "preprocessing.file.revision",
    "preprocessing.file.separator",
    "preprocessing.inputs",
    "preprocessing.layout",
    "preprocessing.parts",
    "preprocessing.sample",
    "preprocessing.shift",
    "preprocessing.shrink",
    "preprocessing.stacked",
    "preprocessing.targets",
    "preprocessing.text",
    "preprocessing.unrounded_images",
}
"""The fields that count as public: shapes, types, column names, file formats and settings."""
CLASSIFIED_FIELDS = frozenset(_STATISTIC_FIELDS | _REMOVED_FIELDS | _SCHEMA_FIELDS)


class Statistic(NamedTuple):
    """A value that was computed from the samples, and the way to train without it."""

    name: str
    remedy: str
    value: object


def statistics(input_format: Mapping[str, Any]) -> Iterator[Statistic]:
    """Yield the statistics without which a model cannot predict, or name its predictions."""
    preprocessing = json.loads(input_format.get("preprocessing") or "{}")
    own_offset = "subtract a public constant from very large features"
    for column in preprocessing.get("columns", ()):
        if column["categories"] is not None:
            name = f"the categories of column {column['name']}"
            yield Statistic(name, "encode categories as numbers", column["categories"])
        if column.get("origin") is not None:
            name = f"the earliest date in column {column['name']}"
            yield Statistic(name, "convert dates to numbers", column["origin"])
        if column.get("offset"):
            yield Statistic(
                f"the rounded mean of column {column['name']}", own_offset, column["offset"]
            )
    if np.any(preprocessing.get("offsets", 0)):
        yield Statistic("the rounded means of large features", own_offset, preprocessing["offsets"])

    own_scaling = "scale the features with public constants and set data.scale=none"
    if "scale" in input_format:
        name = "the features' means and standard deviations"
        yield Statistic(name, own_scaling, input_format["scale"])
    if "mean_image" in input_format:
        yield Statistic("the mean image", "set data.scale=none", input_format["mean_image"])
    if input_format.get("unit") is not None:
        name = "the targets' mean and standard deviation"
        yield Statistic(name, "warm-start from a model of public data", input_format["unit"])
    pixel_range = input_format.get("black_white", (0, 1))
    if not _is_standard_range(*pixel_range):
        yield Statistic("the range of the pixels", "use pixels from 0 to 255", pixel_range)
    yield Statistic(CLASS_NAMES, "number the classes from 0", input_format.get("names", []))

    for field, value in _fields(input_format):
        if field not in CLASSIFIED_FIELDS:
            yield Statistic(f"the unknown field {field}", "prepare the data without it", value)


def _fields(input_format: Mapping[str, Any]) -> Iterator[tuple[str, object]]:
    """Yield the dotted name and the value of every field."""
    preprocessing = json.loads(input_format.get("preprocessing") or "{}")
    sections = [
        ("", input_format),
        ("preprocessing.", preprocessing),
        ("preprocessing.file.", preprocessing.get("file", {})),
        *(("preprocessing.columns.", column) for column in preprocessing.get("columns", ())),
    ]
    for prefix, section in sections:
        for name, value in section.items():
            yield prefix + name, value


def shared_statistics(own: Mapping[str, Any], saved: Mapping[str, Any]) -> list[str]:
    """Return the names of the statistics that an input format has taken from a `saved` one."""
    saved_values = {each.name: json.dumps(each.value) for each in statistics(saved)}
    return [
        each.name
        for each in statistics(own)
        if saved_values.get(each.name) == json.dumps(each.value)
    ]


def _is_standard_range(black: Any, white: Any) -> bool:
    is_per_channel = np.ndim(black) > 0
    return not is_per_channel and black in _STANDARD_BLACKS and white in _STANDARD_WHITES
