"""Check that class 0 of a segmentation dataset looks like the background.

The Dice score leaves out class 0, so a wrong background would distort it without any error. The
background is taken to be the class that covers the masks' borders. Every error suggests a value
of `data.mask_classes`, in which + separates the classes and the background comes first.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from statistics import mode

import numpy as np

from fedscale.data.custom.masks.mask_classes import MAX_SPELLED, VOID, ClassMap, Mask, border
from fedscale.data.custom.masks.mask_encoding import AmbiguousMasksError, MaskEncoding
from fedscale.tasks.base import NO_LABEL


def check_background(
    masks: Sequence[Mask],
    targets: np.ndarray,
    areas: np.ndarray,
    class_map: ClassMap,
    encoding: MaskEncoding,
) -> None:
    """Refuse masks whose background is in doubt.

    `targets` (N, H, W) holds the class of each pixel of the N masks, and `areas` (N, K) each mask's
    number of pixels in each of the K classes.

    Raises:
        AmbiguousMasksError: the background seems to differ between masks, or not to be class 0.
    """
    num_classes = areas.shape[1]
    # The background is the class that surrounds the objects. `border_counts` (N, K) holds each
    # mask's number of border pixels in each class. Ignored pixels have a negative class.
    borders = (border(target) for target in targets)
    border_counts = np.stack(
        [np.bincount(edge[edge >= 0], minlength=num_classes) for edge in borders]
    )
    border_class = int(border_counts.sum(0).argmax())  # the most common class on the borders
    class_areas = areas.sum(0)
    present_classes = np.flatnonzero(class_areas).tolist()

    # 1. If different classes surround the objects in different masks, some masks may be inverted.
    # Scenes with more than three classes are not checked, because they have no common background.
    if len(present_classes) <= 3:
        surrounding_class = _surrounding_classes(masks, targets, areas, border_counts)
        if pair := _opposite_masks(surrounding_class):
            contrast = " but ".join(
                f"{mask.name} is bordered by {class_map.spelled(surrounding_class[mask])}"
                for mask in pair
            )
            setting = _setting_with_background(border_class, present_classes, class_map)
            raise AmbiguousMasksError(
                f"the masks seem to differ in their background: {contrast}; invert the masks of "
                f"one kind, or set {setting} if all are right"
            )

    # 2. If the convention for class indices ignores most pixels, 255 is probably the background.
    void_share = sum(mask.counts.get(VOID, 0) for mask in masks) / targets.size
    if _is_void_by_convention(class_map, encoding) and void_share > 0.5:
        setting = _setting_with_background(NO_LABEL, present_classes, class_map)
        raise AmbiguousMasksError(
            f"{void_share:.0%} of the masks' pixels have the value {VOID}, which usually marks "
            f"pixels without a label; if they are the background, set {setting}, and otherwise "
            f"data.mask_ignore={VOID}"
        )

    # 3. Class 0 is not the background if it is absent, or if another class looks more like it.
    # Scenes with many classes have no common background, and each class has little weight in Dice.
    has_few_classes = len(present_classes) > 1 and num_classes <= MAX_SPELLED
    if has_few_classes and _has_other_background(border_class, border_counts, class_areas):
        setting = _setting_with_background(border_class, present_classes, class_map)
        unchanged = _setting_with_background(0, list(range(num_classes)), class_map)
        raise AmbiguousMasksError(
            f"Dice leaves out class 0 as the background, but the value "
            f"{class_map.spelled(border_class)} covers most of the masks' border; if it is the "
            f"background, set {setting}, and otherwise {unchanged}"
        )


def _surrounding_classes(
    masks: Sequence[Mask], targets: np.ndarray, areas: np.ndarray, border_counts: np.ndarray
) -> dict[Mask, int]:
    """Return the class that surrounds the objects in each mask, if the mask has such a class.

    It must cover at least 95% of the mask's border, and the mask must contain another class too.
    """
    has_uniform_border = border_counts.max(1) >= 0.95 * border(targets[0]).size
    has_object = (areas > 0).sum(1) > 1
    enclosed = np.flatnonzero(has_uniform_border & has_object).tolist()
    return {masks[n]: int(border_counts[n].argmax()) for n in enclosed}


def _opposite_masks(surrounding_class: dict[Mask, int]) -> tuple[Mask, Mask] | None:
    """Return a mask with the usual surrounding class and one with another, as examples.

    Return None if the masks that deviate from the usual class are so few that they may be chance.
    """
    if not surrounding_class:
        return None
    usual_class = mode(surrounding_class.values())
    usual = next(mask for mask, label in surrounding_class.items() if label == usual_class)
    deviating = [mask for mask, label in surrounding_class.items() if label != usual_class]
    # The deviation is systematic if it affects at least three masks and a tenth of all masks.
    if len(deviating) >= max(3, len(surrounding_class) / 10):
        return usual, deviating[0]

    # It is also systematic if it affects at least two masks and the majority of one site.
    site_sizes = Counter(mask.site for mask in surrounding_class)
    site_deviations = Counter(mask.site for mask in deviating)
    for mask in deviating:
        if site_deviations[mask.site] > max(1, site_sizes[mask.site] / 2):
            return usual, mask
    return None


def _is_void_by_convention(class_map: ClassMap, encoding: MaskEncoding) -> bool:
    """Return whether just the value 255 is ignored, although the user has not asked for that."""
    ignored_range = class_map.spelled(NO_LABEL)  # This is a text such as "255", "250-255" or "".
    return ignored_range == str(VOID) and not encoding.ignore


def _has_other_background(
    border_class: int, border_counts: np.ndarray, class_areas: np.ndarray
) -> bool:
    """Return whether class 0 is absent, or `border_class` looks more like the background.

    For that, `border_class` must cover more than two thirds of the masks' borders, and have a
    larger total area than class 0.
    """
    if class_areas[0] == 0:
        return True
    covers_borders = border_counts[:, border_class].sum() > 2 / 3 * border_counts.sum()
    return bool(covers_borders and class_areas[border_class] > class_areas[0])


def _setting_with_background(
    background: int, present_classes: list[int], class_map: ClassMap
) -> str:
    """Return the setting that lists the class `background` first, and then the other classes.

    If the classes 0 and 1 have the values 0 and 255, the background 1 gives
    "data.mask_classes=255+0". The background `NO_LABEL` stands for the ignored values.
    """
    order = [background, *(label for label in present_classes if label != background)]
    # Only class indices leave a class without any value.
    spelled = [class_map.spelled(label) or str(label) for label in order[:MAX_SPELLED]]
    if len(order) > MAX_SPELLED:
        spelled.append("…")
    setting = f"data.mask_classes={'+'.join(spelled)}"
    # Stated classes replace the convention that ignores 255.
    if background != NO_LABEL and class_map.spelled(NO_LABEL) == str(VOID):
        return f"{setting} data.mask_ignore={VOID}"
    return setting
