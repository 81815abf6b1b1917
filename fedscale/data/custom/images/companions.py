"""Find the image files that belong to another image, as its mask or as a second copy.

If such a companion becomes a sample, the score is wrong: a mask can reveal the class, and a copy
can put a test image into the training set. Only the paths are compared, and a file counts only if
the image that it belongs to exists. The dataset itself never changes.
"""

from __future__ import annotations

import posixpath
import re
from collections import Counter
from collections.abc import Collection, Sequence
from itertools import takewhile
from typing import NamedTuple

from fedscale.data.custom.folders.layout import Layout, as_settings, literal
from fedscale.data.custom.folders.listing import File
from fedscale.data.custom.folders.sample_paths import IMAGE_FOLDERS
from fedscale.data.custom.masks.mask_pairs import MASK_FOLDERS, MASK_WORDS

_SEGMENTATION_REMEDY = (
    "for segmentation, set task.name=segmentation, with pairs such as images/a.jpg and masks/a.png"
)
_MASK_FOLDERS = MASK_FOLDERS | {"gt", "ground_truth", "groundtruth", "segmentation"}
_PAIR_FOLDERS = _MASK_FOLDERS | IMAGE_FOLDERS
_MASK_MARK = re.compile(rf"^mask[ _.-]*|[ _.-]*(masks?[ _-]?\d*|{MASK_WORDS}|anno|lesion)$")
"""Matches what distinguishes a mask's name, as in a_mask, a_mask_1, a_seg and mask_a."""
_IMAGE_MARK = re.compile(r"^(image|img)[ _.-]*|[ _.-]+(image|img)$")
"""Matches what an image's name may have in the same place, as in a_image beside a_mask."""
_COPY_MARK = re.compile(
    r"[ _.(-]+(copy|thumb(nail)?|small|resized|flip(ped)?|rot(ated)?|aug(mented)?)[ _(\d)-]*$"
    r"|^copy of "
)
"""Matches what distinguishes a copy's name, as in "a - Copy (2)", a_small and a_aug1."""
_MIN_SHARE_OF_TWINS = 0.1
"""In a smaller share of a folder, names such as 1.jpg and 1.png are taken for a coincidence."""

Companions = dict[str, str]
"""Maps the path of each companion to that of its image."""


class _Path(NamedTuple):
    """A path's folder and its name without the extension, both in lower case."""

    folder: str
    stem: str

    @staticmethod
    def of(path: str) -> _Path:
        folder, _, name = path.lower().rpartition("/")
        return _Path(folder, name.rpartition(".")[0])


def _find_masks(paths: Sequence[str]) -> Companions:
    """Return the files that a word in their name, or their folder, marks as an image's mask."""
    images: dict[_Path, str] = {}
    masks: dict[str, _Path] = {}
    for path in paths:
        folder, stem = _Path.of(path)
        folders = folder.split("/")
        shared_folder = "/".join(name for name in folders if name not in _PAIR_FOLDERS)
        unmarked = _MASK_MARK.sub("", stem)
        key = _Path(shared_folder, _IMAGE_MARK.sub("", unmarked))
        pair_folders = [name for name in folders if name in _PAIR_FOLDERS]
        is_in_mask_folder = bool(pair_folders) and pair_folders[-1] in _MASK_FOLDERS
        if is_in_mask_folder or unmarked != stem:
            masks[path] = key
        else:
            images[key] = path
    return {path: images[key] for path, key in masks.items() if key in images}


def _find_twins(paths: Sequence[str]) -> Companions:
    """Return the files that differ from another only in their extension."""
    images: dict[_Path, str] = {}
    twins: Companions = {}
    # Masks are never stored as JPEG, so such a file is taken for the image.
    for path in sorted(paths, key=lambda path: not path.lower().endswith((".jpg", ".jpeg"))):
        image = images.setdefault(_Path.of(path), path)
        if image != path:
            twins[path] = image
    image_counts = Counter(image.folder for image in images)
    twin_counts = Counter(_Path.of(path).folder for path in twins)
    is_systematic = any(
        count > max(1, _MIN_SHARE_OF_TWINS * image_counts[folder])
        for folder, count in twin_counts.items()
    )
    return twins if is_systematic else {}


def _find_copies(paths: Sequence[str]) -> Companions:
    """Return the files that a word in their name marks as a copy of an image in their folder."""
    images = {_Path.of(path): path for path in paths}
    copies: Companions = {}
    for (folder, stem), path in images.items():
        original = _Path(folder, _COPY_MARK.sub("", stem))
        if original.stem != stem and original in images:
            copies[path] = images[original]
    return copies


def _describe(companions: Companions, kind: str) -> str:
    """Return a clause that counts the companions, and gives an example."""
    companion, image = min(companions.items())
    return (
        f"some files ({len(companions):,}) seem to be {kind} of other images, such as {companion} "
        f"of {image}"
    )


def segmentation_hint(paths: Sequence[str]) -> str:
    """Say how to choose segmentation if some of the files seem to be masks, or else return ""."""
    masks = _find_masks(paths)
    return f"{_describe(masks, 'masks')}; {_SEGMENTATION_REMEDY}" if masks else ""


def are_pair_folders(classes: Collection[object]) -> bool:
    """Return whether the classes only have names such as "images" and "masks"."""
    return _PAIR_FOLDERS.issuperset(str(name).lower() for name in classes)


def companion_warning(paths: Sequence[str], separates_copies: bool, layout: str = "") -> str:
    """Return a warning if some of the samples with these paths are companions, or else "".

    Args:
        paths: the samples' paths within the dataset's folder.
        separates_copies: whether the user has chosen the test set or the groups. Files with names
            such as a_flipped.png are then deliberate.
        layout: the pattern by which the paths were read, if any.
    """
    masks = _find_masks(paths)
    images = [path for path in paths if path not in masks]
    twins = _find_twins(images)
    copies = {} if separates_copies else _find_copies(images)
    companions = masks | twins | copies
    if not companions:
        return ""
    may_be = {"masks": masks or twins, "copies": twins or copies}
    kind = " or ".join(name for name, found in may_be.items() if found)
    remedy = "move them out of the dataset's folder"
    if narrower := _layout_without(companions, paths, layout):
        remedy += f", or set {as_settings([narrower])}"
    if may_be["masks"]:
        remedy = f"for classification, {remedy}; {_SEGMENTATION_REMEDY}"
    return f"{_describe(companions, kind)}; as samples, they distort the scores; {remedy}"


def _layout_without(companions: Companions, paths: Sequence[str], layout: str) -> str:
    """Narrow `layout` so that it matches all paths but the companions; return "" if that fails."""
    patterns = layout.split("|")
    if not all(pattern.endswith("/*") for pattern in patterns):
        return ""
    images = {path for path in paths if path not in companions}
    names = [posixpath.basename(path) for path in images]
    beginning = _common_start(names)
    ending = _common_start([name[::-1] for name in names])[::-1]
    last_folder = posixpath.basename(posixpath.dirname(min(images)))
    files = [File(path, path, size=0, changed=0) for path in paths]
    for tail in (f"*{literal(ending)}", f"{literal(beginning)}*", f"{literal(last_folder)}/*"):
        narrower = "|".join(pattern.removesuffix("*") + tail for pattern in patterns)
        if {entry.file.name for entry in Layout(narrower).match(files)} == images:
            return narrower
    return ""


def _common_start(names: Sequence[str]) -> str:
    """Return the longest text with which all names start."""
    pairs = zip(min(names), max(names), strict=False)  # All other names sort between these two.
    return "".join(letter for letter, _ in takewhile(lambda pair: pair[0] == pair[1], pairs))
