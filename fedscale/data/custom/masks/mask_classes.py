"""Find the class of each mask value, and refuse masks whose encoding is ambiguous.

The user may state the classes of a segmentation dataset's masks in the settings. Otherwise,
`find_classes` tries three conventions: a few distant grey levels (0, 128, 255), black and white
with blurred edges, and class indices (0, 1, 2) with 255 for ignored pixels.

Each convention has a function `_read_as_…`, which returns the classes, and a function `_check_…`,
which refuses masks that contradict it. A site is the set of masks with the same split and client.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

import numpy as np

from fedscale.data.custom.masks.mask_encoding import (
    COLOUR,
    UNLISTED,
    AmbiguousMasksError,
    MaskEncoding,
    format_values,
    spell,
)
from fedscale.data.custom.table import Info
from fedscale.tasks.base import NO_LABEL

VOID = 255
"""The conventional value of pixels without a label."""
_MIN_LEVEL_GAP = 32
"""Mask values that are all at least this far apart are grey levels rather than class indices."""
_BLACK_BELOW = 16
_WHITE_FROM = 240
"""JPEG noise keeps black and white pixels within these bounds; the values between are grey."""
_BRIGHT_FROM = 208
"""Blurring may dim a small white object down to this value."""
_DARK_BELOW = 48
"""The values from this one up to `_BRIGHT_FROM` are clearly neither black nor white."""
MAX_SPELLED = 9
"""Messages spell out a value of `data.mask_classes` only up to this number of classes."""
_REMEDY = (
    "state the classes with data.mask_classes, background first, as in {}, and any pixels to "
    "ignore with data.mask_ignore"
)
"""The advice in error messages. `{}` is an example value of `data.mask_classes`.

In that setting, + separates classes, / joins the values of one class, and - gives a range. For
example, 0+1/128-255 puts the value 0 in class 0, and the values 1 and 128 to 255 in class 1.
"""


@dataclass(frozen=True, eq=False)
class Mask:
    """The pixel values (H, W) of one mask.

    A value is a grey level or a palette index. An RGB colour is stored as `COLOUR` + 0xRRGGBB.

    Attributes:
        name: how messages refer to it.
        site: its split and client.
        lossy: whether it was read from a JPEG file.
    """

    pixels: np.ndarray
    name: str
    site: str
    lossy: bool = False

    @cached_property
    def counts(self) -> dict[int, int]:
        """The number of pixels of each value, in ascending order of values."""
        if self.pixels.dtype == np.uint8:
            counts = np.bincount(self.pixels.ravel())
            values = np.flatnonzero(counts)
            counts = counts[counts > 0]
        else:
            values, counts = np.unique(self.pixels, return_counts=True)
        return dict(zip(values.tolist(), counts.tolist(), strict=True))


class ClassMap(NamedTuple):
    """The class of each of the sorted mask `values`, with a note for the user.

    For example, the `values` [0, 128, 255] may have the `classes` [0, 1, 2]. Ignored values have
    the negative class `NO_LABEL`.

    A `note` of the type `Info` only informs, and a plain string is a warning. `corrected` gives the
    masks a revision, which enters the dataset's hash.
    """

    values: np.ndarray
    classes: np.ndarray
    note: str = ""
    corrected: bool = False

    def apply(self, mask: Mask) -> np.ndarray:
        """Return the class of each pixel."""
        if mask.pixels.dtype != np.uint8:
            return self.classes[np.searchsorted(self.values, mask.pixels)]
        # For bytes, a table of all 256 values is faster than a search per pixel. "clip" gives a
        # valid index to the bytes above the highest value, which occur in no mask.
        table = self.classes.take(np.searchsorted(self.values, np.arange(256)), mode="clip")
        return table[mask.pixels]

    def spelled(self, label: int) -> str:
        """Return the lowest and highest value of a class as a range, such as "128-255" or "3".

        `label` is the class's index, or `NO_LABEL` for the ignored values.
        """
        # Negative values are always ignored, and cannot be written in a setting.
        values = self.values[(self.classes == label) & (self.values >= 0)].tolist()
        lowest_and_highest = values if len(values) < 2 else [values[0], values[-1]]
        # `spell` writes a value as a number, or as a colour such as #ff0000.
        return "-".join(spell(value) for value in lowest_and_highest)


def find_classes(masks: Sequence[Mask], encoding: MaskEncoding) -> ClassMap:
    """Return the classes of the masks' values, as stated in `encoding` or else by convention.

    Raises:
        AmbiguousMasksError: no convention fits all masks, or `encoding` omits a value.
    """
    distinct = {value for mask in masks for value in mask.counts}
    values = np.array(sorted(distinct), np.int64)
    # `encoding` holds `data.mask_classes` and `data.mask_ignore`. A value that is in neither
    # setting gets the class `UNLISTED`.
    classes = encoding.lookup(values)
    unlisted = values[classes == UNLISTED].tolist()
    if not unlisted:
        return ClassMap(values, classes)
    if encoding.classes:
        name = next(mask.name for mask in masks if unlisted[0] in mask.counts)
        raise AmbiguousMasksError(
            f"data.mask_classes={encoding.classes} does not list the mask values "
            f"{format_values(unlisted)} (first in {name}); add them to it or to data.mask_ignore"
        )
    # The user has stated no classes, so the values that are not ignored are read by convention.
    conventional = _by_convention(masks, unlisted)
    # That map covers only the unlisted values. Its classes fill the gaps between the ignored
    # values, so that the result covers all values.
    classes[classes == UNLISTED] = conventional.classes
    return ClassMap(values, classes, conventional.note, conventional.corrected)


def _by_convention(masks: Sequence[Mask], all_values: list[int]) -> ClassMap:
    """Read the sorted values as grey levels, as blurred black and white, or as class indices."""
    highest = all_values[-1]
    if highest > VOID:  # No convention covers values beyond one byte.
        example = "+".join(map(spell, all_values)) if len(all_values) < MAX_SPELLED else "0+1+2"
        name = next(mask.name for mask in masks if highest in mask.counts)
        kind = "RGB colours" if highest >= COLOUR else f"the value {highest}"
        raise AmbiguousMasksError(
            f"{name} has {kind}, and the masks have {format_values(all_values)}; "
            f"{_REMEDY.format(example)}"
        )

    # The values that the user ignores are left out.
    value_set = set(all_values)
    values_by_mask = {mask: value_set.intersection(mask.counts) for mask in masks}
    if _are_levels(all_values):
        return _read_as_levels(values_by_mask, all_values)
    # Class indices are rarely this high, whereas a blurred white edge has many such values.
    looks_blurred = sum(_BRIGHT_FROM <= value < VOID for value in all_values) > 2
    if looks_blurred:
        return _read_as_black_and_white(values_by_mask, all_values, corrected=False)
    # JPEG compression blurs a mask even if it leaves few such values. Unlike the reading above,
    # this one marks the dataset's hash.
    if any(mask.lossy for mask in masks) and len(all_values) > 1:
        return _read_as_black_and_white(values_by_mask, all_values, corrected=True)
    return _read_as_indices(values_by_mask, all_values)


def _are_levels(values: Sequence[int] | set[int]) -> bool:
    """Return whether there are several values, all so far apart that they must be grey levels."""
    return len(values) > 1 and np.diff(sorted(values)).min() >= _MIN_LEVEL_GAP


def _read_as_levels(values_by_mask: dict[Mask, set[int]], all_values: list[int]) -> ClassMap:
    """Give each grey level its own class, in ascending order."""
    _check_levels(values_by_mask, background=all_values[0])
    levels = ", ".join(map(str, all_values))
    note = f"the mask values {levels} become classes 0 to {len(all_values) - 1}"
    return ClassMap(np.array(all_values), np.arange(len(all_values)), Info(note))


def _check_levels(values_by_mask: dict[Mask, set[int]], background: int) -> None:
    """Refuse grey levels that fall into groups that never occur together in a mask.

    If some masks have the values {0, 128} and all others {0, 255}, then 128 and 255 may be two
    encodings of one class. A single mask with both levels would show that they are two classes.
    """
    # One mask is kept as an example of each non-empty combination of foreground levels.
    examples = {frozenset(values - {background}): mask for mask, values in values_by_mask.items()}
    examples.pop(frozenset(), None)
    first_levels, first_mask = next(iter(examples.items()))
    group = _linked_levels(first_levels, list(examples))
    for levels, mask in examples.items():
        if levels.isdisjoint(group):
            raise _encoding_error(values_by_mask, first_mask, mask)


def _linked_levels(start: frozenset[int], combinations: list[frozenset[int]]) -> frozenset[int]:
    """Return the levels that a chain of overlapping `combinations` links to those in `start`.

    From {64}, the combinations {64, 128} and {128, 192} lead to {64, 128, 192}. A further
    combination {255} overlaps with none of these, and so stays outside.
    """
    linked = start
    # Each pass follows the chains by one more link, and no chain is longer than the list.
    for _ in range(len(combinations)):
        overlapping = [levels for levels in combinations if levels & linked]
        linked = linked.union(*overlapping)
    return linked


def _read_as_black_and_white(
    values_by_mask: dict[Mask, set[int]], all_values: list[int], corrected: bool
) -> ClassMap:
    """Put the values below 128 in class 0, and all others in class 1."""
    _check_black_and_white(values_by_mask)
    array = np.array(all_values)
    note = "the masks are blurred black and white, and are thresholded at 128"
    return ClassMap(array, array // 128, note, corrected)


def _check_black_and_white(values_by_mask: dict[Mask, set[int]]) -> None:
    """Refuse blurred masks in which the threshold of 128 would erase a class."""
    brightest_mask = max(values_by_mask, key=lambda mask: max(values_by_mask[mask], default=0))
    num_grey_pixels = 0
    num_flat_grey_pixels = 0
    num_pixels = 0
    for mask, values in values_by_mask.items():
        # Even a small white object leaves values of 16 or more. A mask that is darker, but not all
        # black, therefore holds class indices.
        if 0 < max(values, default=0) < _BLACK_BELOW:
            raise _dark_mask_error(values_by_mask, mask, brightest_mask)
        grey_values = [value for value in values if _BLACK_BELOW <= value < _WHITE_FROM]
        num_grey_pixels += sum(mask.counts[value] for value in grey_values)
        num_pixels += mask.pixels.size
        num_flat_grey_pixels += _count_flat_grey_pixels(mask.pixels)
    # Blurring makes only thin edges grey. Grey is therefore a class of its own if it covers a
    # quarter of the masks, or if more than 2% of it lies in flat areas of constant brightness.
    has_grey_class = (
        num_grey_pixels >= num_pixels / 4 or num_flat_grey_pixels > num_grey_pixels / 50
    )
    if has_grey_class or max(values_by_mask[brightest_mask]) < _BRIGHT_FROM:
        raise AmbiguousMasksError(
            f"the masks, such as {brightest_mask.name}, are blurred and have grey areas; store "
            "them as PNG files and resize them with nearest-neighbour interpolation, or "
            f"{_REMEDY.format('0-63+64-191+192-255')}"
        )


def _dark_mask_error(
    values_by_mask: dict[Mask, set[int]], dark: Mask, brightest_mask: Mask
) -> AmbiguousMasksError:
    """Return the error for the mask `dark`, which holds class indices among blurred masks."""
    some_mask_has_white = max(values_by_mask[brightest_mask]) >= 128
    if some_mask_has_white:  # There are two encodings.
        return _encoding_error(values_by_mask, dark, brightest_mask)
    # No mask has white, so all of them seem to hold class indices that were saved as JPEG files.
    return AmbiguousMasksError(
        f"JPEG compression has changed the class indices of masks such as {dark.name}; "
        "save the original masks as PNG files, or state data.mask_classes=0+1-255"
    )


def _count_flat_grey_pixels(pixels: np.ndarray) -> int:
    """Count the grey pixels that lie inside a flat area, and so not on a blurred edge."""
    pixels = pixels.astype(np.int16)
    centre = pixels[2:-2, 2:-2]
    flat = (centre >= _DARK_BELOW) & (centre < _BRIGHT_FROM)
    # A pixel is flat if it differs by at most 6 from the four pixels that lie two steps up, down,
    # left and right. The tolerance allows for JPEG noise.
    for shifted in (pixels[:-4, 2:-2], pixels[4:, 2:-2], pixels[2:-2, :-4], pixels[2:-2, 4:]):
        flat &= np.abs(shifted - centre) <= 6
    return int(flat.sum())


def _read_as_indices(values_by_mask: dict[Mask, set[int]], all_values: list[int]) -> ClassMap:
    """Use each value as its own class index, except that 255 is ignored."""
    _check_indices(values_by_mask)
    if VOID - 1 in all_values and VOID in all_values:  # The value 254 may be white with noise.
        raise AmbiguousMasksError(
            f"the masks have the values {format_values(all_values)}, which may be class indices "
            f"or black and white with noise; {_REMEDY.format('0-127+128-255')}"
        )
    array = np.array(all_values)
    note = Info(f"mask pixels of value {VOID} are ignored" if VOID in all_values else "")
    return ClassMap(array, np.where(array == VOID, NO_LABEL, array), note)


def _check_indices(values_by_mask: dict[Mask, set[int]]) -> None:
    """Refuse class indices if some masks or sites seem to hold grey levels instead."""
    suspects = _masks_with_grey_levels(values_by_mask)
    if not suspects:
        return
    suspect = next(mask for mask in values_by_mask if mask in suspects)
    # The message also names a second mask, preferably with a non-zero value that the suspect lacks.
    contrasting = (
        mask for mask, values in values_by_mask.items() if values - values_by_mask[suspect] - {0}
    )
    raise _encoding_error(values_by_mask, next(contrasting, suspect), suspect)


def _masks_with_grey_levels(values_by_mask: dict[Mask, set[int]]) -> set[Mask]:
    """Return the masks that seem to hold grey levels, in a dataset of class indices."""
    # A mask is a candidate if its values are far from each other and from 0, as in {0, 255}. That
    # is not yet proof, because a mask with only the classes 0 and 40 is a candidate too.
    candidates = {
        mask
        for mask, values in values_by_mask.items()
        if len(values) > 1 and _are_levels({0, *values})
    }
    if _have_levels_of_their_own(candidates, values_by_mask):
        return candidates
    return _in_black_and_white_sites(candidates, values_by_mask)


def _have_levels_of_their_own(candidates: set[Mask], values_by_mask: dict[Mask, set[int]]) -> bool:
    """Return whether the candidates have only a few non-zero values, which no other mask has.

    If 40 is a class index, it is likely to occur in other masks too, as in {0, 3, 7, 40}. If it
    occurs only in the candidates, it is taken for a grey level.
    """
    candidate_values = {value for mask in candidates for value in values_by_mask[mask]} - {0}
    other_values = {
        value for mask in values_by_mask if mask not in candidates for value in values_by_mask[mask]
    }
    max_levels = VOID // _MIN_LEVEL_GAP + 1  # One byte has room for eight distant levels.
    return candidate_values.isdisjoint(other_values) and len(candidate_values) <= max_levels


def _in_black_and_white_sites(
    candidates: set[Mask], values_by_mask: dict[Mask, set[int]]
) -> set[Mask]:
    """Return the candidates whose whole site has only the values 0 and 255.

    Read as class indices, such a site would have nothing but background and ignored pixels.
    """
    site_values: dict[str, set[int]] = {}
    for mask, values in values_by_mask.items():
        site_values.setdefault(mask.site, set()).update(values)
    return {mask for mask in candidates if site_values[mask.site] == {0, VOID}}


def _encoding_error(
    values_by_mask: dict[Mask, set[int]], first: Mask, second: Mask
) -> AmbiguousMasksError:
    """Return the error for two masks that seem to encode their classes differently."""
    first_values = sorted(values_by_mask[first])
    second_values = sorted(values_by_mask[second])
    have_equal_counts = len(first_values) == len(second_values)
    is_short = len(first_values) < MAX_SPELLED
    # The lowest value is the background, which the two masks may have in common.
    have_distinct_foregrounds = set(first_values[1:]).isdisjoint(second_values)
    if have_equal_counts and is_short and have_distinct_foregrounds:
        # The values are paired in ascending order, and each pair is suggested as one class. For
        # example, the values [0, 1] and [0, 255] give 0+1/255.
        pairs = zip(first_values, second_values, strict=True)
        example = "+".join("/".join(map(spell, sorted(set(pair)))) for pair in pairs)
    else:
        example = "0+1/128-255"
    return AmbiguousMasksError(
        f"the masks seem to differ in encoding: {first.name} has the values "
        f"{format_values(first_values)} but {second.name} has {format_values(second_values)}; "
        f"{_REMEDY.format(example)}"
    )


def border(pixels: np.ndarray) -> np.ndarray:
    """Return the outermost pixels of a mask."""
    return np.concatenate([pixels[0], pixels[-1], pixels[1:-1, 0], pixels[1:-1, -1]])
