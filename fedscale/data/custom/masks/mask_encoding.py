"""Parse and apply `data.mask_classes` and `data.mask_ignore`, which state what mask values mean.

A pixel's value is its grey level or palette index, or else `COLOUR` + 0xRRGGBB.

In the settings, + separates classes, / joins the values of one class, and - gives a range. For
example, `0+1/128-255` makes 0 the background, and both 1 and 128 to 255 class 1.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np

from fedscale.data.custom.table import BadDataError, join_first
from fedscale.tasks.base import NO_LABEL

COLOUR = 1 << 24
"""The offset that keeps the values of colours apart from grey levels and palette indices."""
UNLISTED = -1
"""The class of a value that neither setting lists."""


class AmbiguousMasksError(BadDataError):
    """Raised if the classes of masks are unknown unless the user states them."""


class MaskEncoding(NamedTuple):
    """The values of `data.mask_classes` and `data.mask_ignore`."""

    classes: str = ""
    ignore: str = ""

    def ranges(self) -> list[tuple[int, int, int]]:
        """Return (first value, last value, class) for each entry; ignored ones have `NO_LABEL`.

        Raises:
            BadDataError: a setting is malformed, or a value is listed twice.
        """
        groups = list(enumerate(self.classes.split("+"))) if self.classes else []
        if len(groups) == 1:
            raise BadDataError(
                f"data.mask_classes={self.classes}: this is only one class; join the classes with "
                "+ and start with the background, as in 255+128+0 or black+red"
            )
        if self.ignore:
            groups.append((NO_LABEL, self.ignore.replace("+", "/")))
        ranges = []
        for label, group in groups:
            for entry in group.split("/"):  # "/" joins the values of one class.
                first, last = _parse_range(entry)
                ranges.append((first, last, label))
        ranges.sort()
        for (_, last, _), (next_first, _, _) in pairwise(ranges):
            if next_first <= last:
                raise BadDataError(
                    f"the mask value {format_values([next_first])} is listed twice in "
                    "data.mask_classes and data.mask_ignore; give each value one meaning"
                )
        return ranges

    def lookup(self, values: np.ndarray) -> np.ndarray:
        """Return the class of each value, `NO_LABEL` if it is ignored, or `UNLISTED`."""
        classes = np.where(values < 0, NO_LABEL, UNLISTED)  # Negative values are always ignored.
        for first, last, label in self.ranges():
            classes[(first <= values) & (values <= last)] = label
        return classes

    def lists(self, values: Iterable[int]) -> bool:
        """Return whether the settings give a meaning to all `values`."""
        return UNLISTED not in self.lookup(np.array(list(values), np.int64))


UNSTATED = MaskEncoding()
ANY_VALUE = MaskEncoding(f"0+1-{2 * COLOUR}")
"""An encoding under which all masks can be read."""


def _parse_range(entry: str) -> tuple[int, int]:
    """Return the first and last value of an entry such as "3", "128-255" or "red"."""
    from PIL import ImageColor

    if match := re.fullmatch(r"(\d{1,9})(?:-(\d{1,9}))?", entry.strip()):
        first = int(match[1])
        last = int(match[2] or match[1])
        if first <= last:
            return first, last
    try:
        rgb = np.array(ImageColor.getrgb(entry.strip()))
        value = int(colour_values(rgb))
    except ValueError:
        raise BadDataError(
            f"{entry[:40]!r} in data.mask_classes or data.mask_ignore is not a mask value; write "
            "a number, a range such as 128-255, or a colour such as red or #800000"
        ) from None
    return value, value


def colour_values(pixels: np.ndarray) -> np.ndarray:
    """Convert RGB pixels (…, 3) to values. A grey pixel's value is its grey level."""
    if (pixels[..., :3] == pixels[..., :1]).all():  # The whole image is grey.
        return pixels[..., 0]
    red, green, blue = (pixels[..., channel].astype(np.int32) for channel in range(3))
    is_grey = (red == green) & (red == blue)
    packed = red << 16 | green << 8 | blue
    return np.where(is_grey, red, COLOUR + packed)


def spell(value: int) -> str:
    """Write a value as the settings do."""
    return str(value) if value < COLOUR else f"#{value - COLOUR:06x}"


def format_values(values: Iterable[int]) -> str:
    """List the first few values for a message."""
    return join_first([spell(value) for value in values], 8)


def as_setting(value: Any) -> Any:
    """Convert a number, a list of classes or a {value: class} dictionary to a setting's text."""

    def entry(member: Any) -> str:
        is_rgb = isinstance(member, tuple) and len(member) == 3
        return "#{:02x}{:02x}{:02x}".format(*member) if is_rgb else str(member)

    if isinstance(value, Mapping):
        labels = set(value.values())
        classes = range(len(labels))
        if labels != set(classes):
            raise ValueError("number the classes from 0, the background, without gaps")
        groups = [[entry(key) for key in value if value[key] == label] for label in classes]
        return "+".join("/".join(group) for group in groups)
    if isinstance(value, list | tuple):
        return "+".join(map(entry, value))
    return str(value) if type(value) is int else value
