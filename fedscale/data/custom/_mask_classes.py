"""Find the class of each mask value, and refuse masks whose encoding is ambiguous.

A value is a grey level, a palette index or, from `COLOUR` on, an RGB colour. The user may state the
classes in a `MaskEncoding`. Otherwise, three conventions are tried: a few distant grey levels (0,
128, 255), black and white with blurred edges, and class indices (0, 1, 2) with 255 for ignored
pixels, whose class is `NO_LABEL`.

Messages suggest values of `data.mask_classes`, in which + separates classes, / joins the values of
one class, and - gives a range. Thus 0+1/128-255 has two classes. `spell` writes a single value.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

import numpy as np

from fedscale.data.custom._mask_encoding import (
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
_MAX_SPELLED = 9
"""Messages spell out a value of `data.mask_classes` only up to this number of classes."""
_REMEDY = (
    "state the classes with data.mask_classes, background first, as in {}, and any pixels to "
    "ignore with data.mask_ignore"
)


@dataclass(frozen=True, eq=False)
class Mask:
    """The pixel values (H, W) of one mask.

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


class Reading(NamedTuple):
    """The class of each of the sorted mask `values`, with a note for the user.

    `corrected` says whether earlier releases read these masks differently.
    """

    values: np.ndarray
    classes: np.ndarray
    note: str = ""
    corrected: bool = False

    def apply(self, mask: Mask) -> np.ndarray:
        """Return the class of each pixel."""
        if mask.pixels.dtype != np.uint8:
            return self.classes[np.searchsorted(self.values, mask.pixels)]
        # For bytes, a table of all 256 values is faster than a search per pixel.
        table = self.classes.take(np.searchsorted(self.values, np.arange(256)), mode="clip")
        return table[mask.pixels]

    def spelled(self, label: int) -> str:
        """Return the values of one class as `data.mask_classes` writes them."""
        # `label` is the class's index, or `NO_LABEL` for the ignored values.
        values = self.values[(self.classes == label) & (self.values >= 0)].tolist()
        lowest_and_highest = dict.fromkeys(values[:1] + values[-1:])
        return "-".join(spell(value) for value in lowest_and_highest)


def border(pixels: np.ndarray) -> np.ndarray:
    """Return the outermost pixels of a mask."""
    return np.concatenate([pixels[0], pixels[-1], pixels[1:-1, 0], pixels[1:-1, -1]])


def find_classes(masks: Sequence[Mask], encoding: MaskEncoding) -> Reading:
    """Return the classes of the masks' values, as stated in `encoding` or else by convention.

    Raises:
        AmbiguousMasksError: no convention fits all masks, or `encoding` omits a value.
    """
    distinct = {value for mask in masks for value in mask.counts}
    values = np.array(sorted(distinct), np.int64)
    classes = encoding.lookup(values)
    unlisted = values[classes == UNLISTED].tolist()
    if not unlisted:
        return Reading(values, classes)
    if encoding.classes:
        name = next(mask.name for mask in masks if unlisted[0] in mask.counts)
        raise AmbiguousMasksError(
            f"data.mask_classes={encoding.classes} does not list the mask values "
            f"{format_values(unlisted)} (first in {name}); add them to it or to data.mask_ignore"
        )
    reading = _by_convention(masks, unlisted)
    classes[classes == UNLISTED] = reading.classes
    return reading._replace(values=values, classes=classes)


def _by_convention(masks: Sequence[Mask], values: list[int]) -> Reading:
    """Read the sorted `values` as grey levels, as blurred black and white, or as class indices."""
    array = np.array(values)
    known = set(values)
    # The checks below get each mask's share of `values` as `found`.
    found = {mask: known.intersection(mask.counts) for mask in masks}
    if values[-1] > VOID:  # No convention covers values beyond one byte.
        example = "+".join(map(spell, values)) if len(values) < _MAX_SPELLED else "0+1+2"
        name = next(mask.name for mask in masks if values[-1] in mask.counts)
        kind = "RGB colours" if values[-1] >= COLOUR else f"the value {values[-1]}"
        raise AmbiguousMasksError(
            f"{name} has {kind}, and the masks have {format_values(values)}; "
            f"{_REMEDY.format(example)}"
        )
    if _are_levels(values):
        _check_levels(found, values[0])
        note = (
            f"the mask values {', '.join(map(str, values))} become classes 0 to {len(values) - 1}"
        )
        return Reading(array, np.arange(len(values)), Info(note))
    # Class indices are rarely this high, whereas a blurred white edge has many such values.
    blurred = sum(_BRIGHT_FROM <= value < VOID for value in values) > 2
    has_jpeg = any(mask.lossy for mask in masks)
    if blurred or (has_jpeg and len(values) > 1):
        _check_black_and_white(found)
        note = "the masks are blurred black and white, and are thresholded at 128"
        return Reading(array, array // 128, note, corrected=not blurred)
    _check_indices(found)
    if {VOID - 1, VOID} <= known:
        raise AmbiguousMasksError(
            f"the masks have the values {format_values(values)}, which may be class indices or "
            f"black and white with noise; {_REMEDY.format('0-127+128-255')}"
        )
    note = Info(f"mask pixels of value {VOID} are ignored" if VOID in known else "")
    return Reading(array, np.where(array == VOID, NO_LABEL, array), note)


def _are_levels(values: Sequence[int] | set[int]) -> bool:
    """Return whether there are several values, all so far apart that they must be grey levels."""
    return len(values) > 1 and np.diff(sorted(values)).min() >= _MIN_LEVEL_GAP


def _encoding_error(found: dict[Mask, set[int]], first: Mask, second: Mask) -> AmbiguousMasksError:
    """Return the error for two masks that seem to encode their classes differently."""
    first_values = sorted(found[first])
    second_values = sorted(found[second])
    example = "0+1/128-255"
    have_equal_counts = len(first_values) == len(second_values) < _MAX_SPELLED
    if have_equal_counts and set(first_values[1:]).isdisjoint(second_values):
        # Suggest one class for the values of equal rank, as in 0+1/255.
        pairs = zip(first_values, second_values, strict=True)
        example = "+".join("/".join(map(spell, sorted(set(pair)))) for pair in pairs)
    return AmbiguousMasksError(
        f"the masks seem to differ in encoding: {first.name} has the values "
        f"{format_values(first_values)} but {second.name} has {format_values(second_values)}; "
        f"{_REMEDY.format(example)}"
    )


def _check_levels(found: dict[Mask, set[int]], lowest: int) -> None:
    """Refuse grey levels that never share a mask, since they may be one class."""
    # One mask for each combination of foreground levels.
    examples = {frozenset(values - {lowest}): mask for mask, values in found.items()}
    examples.pop(frozenset(), None)
    # Collect the levels that are linked to those of the first mask by a chain of masks.
    linked, first = next(iter(examples.items()))
    for _ in examples:  # Each pass extends the chains by one mask.
        linked = linked.union(*(levels for levels in examples if levels & linked))
    for levels, mask in examples.items():
        if not levels & linked:
            raise _encoding_error(found, first, mask)


def _check_indices(found: dict[Mask, set[int]]) -> None:
    """Refuse class indices if some masks or sites seem to hold grey levels instead."""
    # A mask is suspect if its values are far apart, as in {0, 255}.
    suspects = {
        mask for mask, values in found.items() if len(values) > 1 and _are_levels({0, *values})
    }
    levels = {value for mask in suspects for value in found[mask]} - {0}
    indices = {value for mask in found if mask not in suspects for value in found[mask]}
    max_levels = VOID // _MIN_LEVEL_GAP + 1
    if levels & indices or len(levels) > max_levels:
        # Other masks use these values as indices, or they are too many for grey levels. They are
        # thus far apart by chance, and only a site that is wholly black and white stays suspect.
        site_values: dict[str, set[int]] = {}
        for mask, values in found.items():
            site_values.setdefault(mask.site, set()).update(values)
        suspects = {mask for mask in suspects if site_values[mask.site] == {0, VOID}}
    if suspects:
        suspect = next(mask for mask in found if mask in suspects)
        with_other_values = (
            mask for mask, values in found.items() if values - found[suspect] - {0}
        )
        raise _encoding_error(found, next(with_other_values, suspect), suspect)


def _check_black_and_white(found: dict[Mask, set[int]]) -> None:
    """Refuse blurred masks in which a threshold would erase a class."""
    brightest = max(found, key=lambda mask: max(found[mask], default=0))
    grey = total = flat = 0  # numbers of pixels
    for mask, values in found.items():
        # Such a dark mask holds class indices, not the trace of a small object.
        if 0 < max(values, default=0) < _BLACK_BELOW:
            if max(found[brightest]) >= 128:
                raise _encoding_error(found, mask, brightest)
            raise AmbiguousMasksError(
                f"JPEG compression has changed the class indices of masks such as {mask.name}; "
                "save the original masks as PNG files, or state data.mask_classes=0+1-255"
            )
        grey += sum(mask.counts[value] for value in values if _BLACK_BELOW <= value < _WHITE_FROM)
        total += mask.pixels.size
        flat += _flat_grey_pixels(mask.pixels)
    # Blurring makes only thin edges grey. Much grey, or even areas of it, are a class.
    has_grey_class = grey >= total / 4 or flat > grey / 50
    if has_grey_class or max(found[brightest]) < _BRIGHT_FROM:
        raise AmbiguousMasksError(
            f"the masks, such as {brightest.name}, are blurred and have grey areas; store them as "
            "PNG files and resize them with nearest-neighbour interpolation, or "
            f"{_REMEDY.format('0-63+64-191+192-255')}"
        )


def _flat_grey_pixels(pixels: np.ndarray) -> int:
    """Count the grey pixels that lie inside an even area, and so not on a blurred edge."""
    pixels = pixels.astype(np.int16)
    centre = pixels[2:-2, 2:-2]
    flat = (centre >= 48) & (centre < _BRIGHT_FROM)  # clearly neither black nor white
    # Compare with the pixels two steps up, down, left and right, allowing for JPEG noise.
    for shifted in (pixels[:-4, 2:-2], pixels[4:, 2:-2], pixels[2:-2, :-4], pixels[2:-2, 4:]):
        flat &= np.abs(shifted - centre) <= 6
    return int(flat.sum())


def check_background(
    masks: Sequence[Mask],
    targets: np.ndarray,
    areas: np.ndarray,
    reading: Reading,
    encoding: MaskEncoding,
) -> str:
    """Return a warning if class 0 does not seem to be the background, or else "".

    `targets` (N, H, W) holds the class of each pixel of the N masks, and `areas` (N, K) each mask's
    number of pixels in each of the K classes.

    Raises:
        AmbiguousMasksError: the background seems to differ between masks.
    """
    num_classes = areas.shape[1]
    # The background is the class that surrounds the objects, so count the classes on the borders.
    borders = (border(target) for target in targets)
    border_counts = np.stack(
        [np.bincount(edge[edge >= 0], minlength=num_classes) for edge in borders]
    )
    border_class = int(border_counts.sum(0).argmax())
    class_areas = areas.sum(0)
    present = np.flatnonzero(class_areas).tolist()

    def setting(background: int) -> str:
        """Return the setting that makes a class the background."""
        order = [background, *(label for label in present if label != background)]
        spelled = [reading.spelled(label) for label in order[:_MAX_SPELLED]]
        if len(order) > _MAX_SPELLED:
            spelled.append("…")
        return f"data.mask_classes={'+'.join(spelled)}"

    if len(present) <= 3:  # Scenes with many classes have no common surrounding class.
        surrounding_class = _surrounding_classes(masks, targets, areas, border_counts)
        if pair := _opposite_masks(surrounding_class):
            contrast = " but ".join(
                f"{mask.name} is bordered by {reading.spelled(surrounding_class[mask])}"
                for mask in pair
            )
            raise AmbiguousMasksError(
                f"the masks seem to differ in their background: {contrast}; invert the masks of "
                f"one kind, or set {setting(border_class)} if all are right"
            )

    # A white background (255) is ignored by convention, unless the user states otherwise.
    void_share = sum(mask.counts.get(VOID, 0) for mask in masks) / targets.size
    if void_share > 0.5 and reading.spelled(NO_LABEL) == str(VOID) and not encoding.ignore:
        return (
            f"{void_share:.0%} of the pixels have the value {VOID} and are ignored; if they are "
            f"the background, set {setting(NO_LABEL)}, and otherwise data.mask_ignore={VOID}"
        )

    covers_borders = border_counts[:, border_class].sum() > 2 / 3 * border_counts.sum()
    has_other_background = covers_borders and class_areas[border_class] > class_areas[0]
    lacks_class_0 = class_areas[0] == 0
    if len(present) > 1 and (lacks_class_0 or has_other_background):
        return (
            f"class 0 is taken as the background, which Dice leaves out, but the value "
            f"{reading.spelled(border_class)} covers most of the masks' border; if it is the "
            f"background, set {setting(border_class)}, and otherwise list the values there in the "
            "right order"
        )
    return ""


def _surrounding_classes(
    masks: Sequence[Mask], targets: np.ndarray, areas: np.ndarray, border_counts: np.ndarray
) -> dict[Mask, int]:
    """Return the class on the border of each mask in which one class surrounds an object."""
    has_even_border = border_counts.max(1) >= 0.95 * border(targets[0]).size
    has_object = (areas > 0).sum(1) > 1
    enclosed = np.flatnonzero(has_even_border & has_object).tolist()
    return {masks[n]: int(border_counts[n].argmax()) for n in enclosed}


def _opposite_masks(around: dict[Mask, int]) -> tuple[Mask, Mask] | None:
    """Return two masks with different surrounding classes (`around`), if that is systematic.

    It is if a tenth of all masks, or most masks of one site, differ from the majority.
    """
    if not around:
        return None
    [(usual_class, _)] = Counter(around.values()).most_common(1)
    deviating = [mask for mask, label in around.items() if label != usual_class]
    # Fewer than three deviating masks may be chance, however few masks there are.
    if len(deviating) < max(3, len(around) / 10):
        # Keep only the deviating masks of the sites in which they are the majority.
        site_sizes = Counter(mask.site for mask in around)
        site_deviations = Counter(mask.site for mask in deviating)
        deviating = [
            mask
            for mask in deviating
            if site_deviations[mask.site] > max(1, site_sizes[mask.site] / 2)
        ]
    if not deviating:
        return None
    usual = next(mask for mask, label in around.items() if label == usual_class)
    return usual, deviating[0]
