"""Convert palette masks and 1-bit masks, so that a pixel value means the same in all masks.

Image files can store one mask in several ways. A white foreground may be the grey level 255, the
bit True, or any index whose palette entry is white. `unify_pixel_values` resolves the palettes
first, which may produce 1-bit masks, and then resolves those.

The argument `encoding` holds `data.mask_classes` and `data.mask_ignore` as `classes` and `ignore`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from fedscale.data.custom.masks.mask_classes import VOID, Mask, border
from fedscale.data.custom.masks.mask_encoding import (
    AmbiguousMasksError,
    MaskEncoding,
    format_values,
)
from fedscale.data.custom.masks.mask_pixels import Palettes

_BLACK = 0
"""The grey level of black."""
_WHITE = 255
"""The grey level of white. It equals `VOID`, the conventional value of ignored pixels."""


def unify_pixel_values(
    masks: list[Mask], palettes: Palettes, encoding: MaskEncoding
) -> tuple[list[Mask], bool]:
    """Return masks with comparable integer pixels, and whether they mark the dataset's hash."""
    masks, palettes_corrected = _resolve_palettes(masks, palettes, encoding)
    masks, bits_corrected = _resolve_bits(masks, encoding)
    return masks, palettes_corrected or bits_corrected


def _resolve_palettes(
    masks: list[Mask], palettes: Palettes, encoding: MaskEncoding
) -> tuple[list[Mask], bool]:
    """Replace palette indices by colours or bits, unless the indices determine the classes.

    Also return whether the masks became bits that differ from their indices.
    """
    usage = _palette_usage(masks, palettes)
    if _states_colours(encoding, usage):
        return _as_colours(masks, palettes), False

    if not encoding.classes and _is_white_on_black([masks[n] for n in palettes], usage):
        return _as_bits(masks, palettes), not _indices_equal_bits(usage.colour_of_index)

    # The pixels remain indices, so each index must have the same colour in all masks.
    if usage.conflicting:
        raise AmbiguousMasksError(
            f"{masks[usage.conflicting[0]].name} has a different palette, so its classes are "
            f"unknown; the masks show {format_values(sorted(usage.colours))}; list these colours "
            "in data.mask_classes, background first and joined by +, or save all masks with one "
            "palette"
        )
    return masks, False


class _PaletteUsage(NamedTuple):
    """The palette entries that the pixels of a dataset's masks use.

    Each pixel of a mask with a palette holds an index into that mask's own list of colours. Two
    masks may therefore show the same index in different colours.
    """

    colours: set[int]
    """All colours that the masks show."""
    colour_of_index: dict[int, int]
    """The colour of each index in the first mask that uses the index."""
    conflicting: list[int]
    """The positions of the masks that show an index in another colour than an earlier mask."""


def _palette_usage(masks: Sequence[Mask], palettes: Palettes) -> _PaletteUsage:
    """Find the colours that the masks with a palette show, and any conflicts among them."""
    # `used_palettes[n][i]` is the colour of the index i in mask n, for the indices that occur in
    # that mask. Those are the keys of `Mask.counts`, which counts the pixels of each value.
    used_palettes = {
        position: {index: palette[index] for index in masks[position].counts}
        for position, palette in palettes.items()
    }
    colours = {colour for palette in used_palettes.values() for colour in palette.values()}
    colour_of_index: dict[int, int] = {}
    conflicting = []
    for position, used_palette in used_palettes.items():
        for index, colour in used_palette.items():
            first_colour = colour_of_index.setdefault(index, colour)
            if colour != first_colour:
                conflicting.append(position)
                break
    return _PaletteUsage(colours, colour_of_index, conflicting)


def _states_colours(encoding: MaskEncoding, usage: _PaletteUsage) -> bool:
    """Return whether `data.mask_classes` names colours, as in black+red, and not indices."""
    if not encoding.classes:  # The user has not stated any classes.
        return False
    if usage.conflicting:  # An index has no fixed meaning, so only the colours can be meant.
        return True
    # `lists` returns whether the user's settings mention every one of the given values.
    return encoding.lists(usage.colours)


def _is_white_on_black(masks: Sequence[Mask], usage: _PaletteUsage) -> bool:
    """Return whether masks with a palette show a white foreground on a black background."""
    has_other_colours = bool(usage.colours - {_BLACK, _WHITE})
    if has_other_colours:
        return False
    # By convention, the index 255 (`VOID`) marks ignored pixels, so it is not taken as foreground.
    if usage.colour_of_index.get(VOID) == _WHITE:
        return False
    if usage.conflicting:  # The indices have no fixed meaning, so white is taken as the foreground.
        return True
    # By convention, the index 0 is the background. If that index is white, the masks may instead
    # have a black foreground on white, which is assumed if white covers most of their borders.
    if usage.colour_of_index.get(0) == _WHITE:
        # `border` returns the outermost pixels of a mask, which are still indices here.
        white_border_share = np.mean([border(mask.pixels) == 0 for mask in masks])
        return bool(white_border_share <= 0.5)
    return True


def _as_colours(masks: list[Mask], palettes: Palettes) -> list[Mask]:
    """Return the masks with colours in place of their palette indices."""
    converted = list(masks)
    for position, palette in palettes.items():
        colours = np.array(palette, np.int32)[masks[position].pixels]
        converted[position] = replace(masks[position], pixels=colours)
    return converted


def _as_bits(masks: list[Mask], palettes: Palettes) -> list[Mask]:
    """Return the masks with bits, which are True for white, in place of their palette indices."""
    converted = list(masks)
    for position, palette in palettes.items():
        colours = np.array(palette, np.int32)[masks[position].pixels]
        converted[position] = replace(masks[position], pixels=colours > _BLACK)
    return converted


def _indices_equal_bits(colour_of_index: dict[int, int]) -> bool:
    """Return whether the masks use only the index 0 for black and the index 1 for white."""
    colour_of_bit = {0: _BLACK, 1: _WHITE}
    return all(colour_of_bit.get(index) == colour for index, colour in colour_of_index.items())


def _resolve_bits(masks: list[Mask], encoding: MaskEncoding) -> tuple[list[Mask], bool]:
    """Replace the 1-bit masks by integer masks that agree with the rest of the dataset.

    A 1-bit mask is True on its white foreground. These pixels must get the value with which the
    other masks mark their foreground:

    - If the other masks have the grey levels {0, 255}, the pixels become 255.
    - If they have class indices such as {0, 1, 255}, where 255 is ignored, the pixels become 1.

    Also return whether the pixels became 255.
    """
    one_bit = [position for position, mask in enumerate(masks) if mask.pixels.dtype == bool]
    if not one_bit:
        return masks, False
    others = [mask for mask in masks if mask.pixels.dtype != bool]
    foreground_is_255 = _is_255_a_class(others, encoding)
    foreground = np.uint8(_WHITE if foreground_is_255 else 1)
    converted = list(masks)
    for position in one_bit:
        converted[position] = replace(masks[position], pixels=masks[position].pixels * foreground)
    return converted, foreground_is_255


def _is_255_a_class(masks: Sequence[Mask], encoding: MaskEncoding) -> bool:
    """Return whether the value 255 denotes a class, rather than being ignored or unused."""
    if encoding.classes:  # `lookup` gives a value's class, and a negative number if it has none.
        return bool(encoding.lookup(np.array([_WHITE]))[0] >= 0)
    if _have_class_indices(masks):  # Among indices, as in {0, 1, 2, 255}, 255 marks ignored pixels.
        return False
    return any(_WHITE in mask.counts for mask in masks)


def _have_class_indices(masks: Sequence[Mask]) -> bool:
    """Return whether any mask holds class indices, such as {0, 1, 2}, rather than grey levels.

    A mask is taken to hold indices if its largest value apart from 255 lies between 1 and 127.
    """
    # JPEG masks (`lossy`) are left out, because compression noise also produces such values.
    maxima = [max(mask.counts.keys() - {VOID}, default=0) for mask in masks if not mask.lossy]
    return any(1 <= maximum < 128 for maximum in maxima)
