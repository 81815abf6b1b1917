"""Find the image files that belong to another image, as its mask or as a copy.

A mask can reveal the class, and a copy can put a test image into the training set. Both are found
by their paths, so a file's name alone, such as cat_small.png without cat.png, means nothing.
Copies with identical pixels are found later, with the repeated samples of any dataset.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from fedscale.core.containers.mappings import without
from fedscale.data.custom.folders.sample_paths import IMAGE_FOLDERS
from fedscale.data.custom.images.image_files import open_image, without_size_warnings
from fedscale.data.custom.masks.mask_pairs import MASK_FOLDERS, MASK_WORDS
from fedscale.store.warning_kinds import TEST_OVERLAP, tagged

_SEGMENTATION_REMEDY = (
    "for segmentation, set task.name=segmentation, with pairs such as images/a.jpg and masks/a.png"
)
_MASK_FOLDERS = MASK_FOLDERS | {"gt", "ground_truth", "groundtruth", "segmentation"}
_PAIR_FOLDERS = _MASK_FOLDERS | IMAGE_FOLDERS
_MASK_MARK = re.compile(rf"^mask[ _.-]*|[ _.-]*(masks?[ _-]?\d*|{MASK_WORDS}|anno|lesion)$")
"""Matches what distinguishes a mask's name, as in a_mask, a_mask_1, a_seg and mask_a."""
MASK_WORD = re.compile(rf"{MASK_WORDS}|anno|lesion|truth", re.IGNORECASE)
"""Finds the word by which a name or a folder marks a mask."""
_IMAGE_MARK = re.compile(r"^(image|img)[ _.-]*|[ _.-]+(image|img)$")
"""Matches what an image's name may have in the same place, as in a_image beside a_mask."""
_AUGMENTATIONS = r"aug(ment(ed|ation))?|[hv]?flip(ped)?|mirror(ed)?|rot(ated?)?"
_COPY_WORDS = (
    rf"{_AUGMENTATIONS}|copy|thumb(nail)?|small|resized|crop(ped)?|zoom(ed)?|shift(ed)?|"
    r"blur(red)?|nois[ey]|bright(ness)?"
)
_COPY_MARK = re.compile(
    rf"([ _.(-]+({_COPY_WORDS})[ _(\d)-]*)+$|^(copy of |({_COPY_WORDS})\d*[ _.-]+)"
    r"|_(jpe?g|png)\.rf\.[0-9a-f]+$",
    re.IGNORECASE,
)
"""Matches what distinguishes a copy's name, as in "a - Copy (2)", a_aug1, flipped_a, and the
a_jpg.rf.3f9c of Roboflow's exports."""
_AUGMENTATION_MARK = re.compile(rf"{_AUGMENTATIONS}|\.rf\.", re.IGNORECASE)
_COPY_FOLDER = re.compile(rf"/({_AUGMENTATIONS}|copies|thumb(nail)?s|resized)$", re.I)
"""Matches a subfolder of copies, as in cat/augmented/1.png beside cat/1.png."""
_MIN_SHARE_OF_TWINS = 0.1
"""In a smaller share of a folder, names such as 1.jpg and 1.png are taken for a coincidence."""
_MIN_ABSENT_ORIGINALS = 5
"""Fewer names in a folder, as in cat_aug_1 to cat_aug_500, stand for a class and not for images."""
_MAX_MASK_COLOURS = 16
_FLAT_SHARE = 0.9
_EXAMINED_MASKS = 20
_PLAIN_MASK_WORD = re.compile(r"mask|seg|truth|(?<![a-z])gt(?![a-z])", re.IGNORECASE)

Companions = dict[str, str]
"""Maps the path of each companion to that of its image."""


class _Path(NamedTuple):
    """A path's folder and its name without the extension. Case matters, as in a/1 and A/1."""

    folder: str
    stem: str

    @staticmethod
    def of(path: str) -> _Path:
        folder, _, name = path.rpartition("/")
        return _Path(folder, name.rpartition(".")[0])


def find_masks(locations: Mapping[str, str], classes: Mapping[str, object]) -> Companions:
    """Return the masks among some images, given the file and the class of each one's path.

    Pixels must confirm an everyday word such as label, and a mask outside its image's class.
    """
    masks = _find_named_masks(locations)
    doubtful = [
        mask
        for mask, image in masks.items()
        if classes.get(mask) != classes.get(image) or not _says_mask(mask, image)
    ]
    examples = doubtful[:: 1 + len(doubtful) // _EXAMINED_MASKS]
    if 2 * sum(_is_mostly_flat(locations[mask]) for mask in examples) < len(examples):
        masks = without(masks, *doubtful)
    # A name such as a.png beside a.jpg may be a mask or a copy, so its pixels decide.
    twins = _find_twins([path for path in locations if path not in masks])
    for pair in twins.items():
        flat = [path for path in pair if _has_few_colours(locations[path])]
        if len(flat) == 1:
            masks[flat[0]] = next(path for path in pair if path not in flat)
    return masks


def _find_named_masks(paths: Iterable[str]) -> Companions:
    """Return the files that a word in their name, or their folder, marks as an image's mask."""
    images: dict[_Path, str] = {}
    masks: dict[str, _Path] = {}
    for path in paths:
        folder, stem = _Path.of(path)
        folders = folder.split("/")
        shared_folder = "/".join(name for name in folders if name.lower() not in _PAIR_FOLDERS)
        unmarked = _MASK_MARK.sub("", stem.lower())
        key = _Path(shared_folder, _IMAGE_MARK.sub("", unmarked))
        pair_folders = [name.lower() for name in folders if name.lower() in _PAIR_FOLDERS]
        is_in_mask_folder = bool(pair_folders) and pair_folders[-1] in _MASK_FOLDERS
        if is_in_mask_folder or unmarked != stem.lower():
            masks[path] = key
        else:
            images[key] = path
    return {path: images[key] for path, key in masks.items() if key in images}


def _says_mask(mask: str, image: str) -> bool:
    return len(_PLAIN_MASK_WORD.findall(mask)) > len(_PLAIN_MASK_WORD.findall(image))


def _is_mostly_flat(file: str) -> bool:
    """Return whether few levels cover nearly all pixels, as in a mask with blurred edges."""
    try:
        with without_size_warnings(), open_image(file) as image:
            counts = sorted(image.convert("L").histogram())
    except OSError, SyntaxError, ValueError:
        return False
    return sum(counts[-_MAX_MASK_COLOURS:]) >= _FLAT_SHARE * sum(counts)


def _has_few_colours(file: str) -> bool:
    try:
        with without_size_warnings(), open_image(file) as image:
            return image.getcolors(_MAX_MASK_COLOURS) is not None
    except OSError, SyntaxError, ValueError:  # The decoder reports such a file, if it matters.
        return False


def _find_twins(paths: Sequence[str]) -> Companions:
    """Return the files that differ from another only in their extension."""
    images: dict[_Path, str] = {}
    twins: Companions = {}
    for path in paths:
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


def lost_class(masks: Companions, classes: Mapping[str, object]) -> str:
    """Return a class that only masks have although others remain, such as labels, or ""."""
    remaining = {label for path, label in classes.items() if path not in masks}
    paired = {classes.get(image) for image in masks.values()}
    lost = sorted(map(str, set(classes.values()) - remaining))
    return lost[0] if lost and remaining - paired else ""


def find_copies(paths: Sequence[str]) -> Companions:
    """Return the files that are copies of another, each with the file that stands for them all."""
    twins = _find_twins(paths)
    images = {_Path.of(path): path for path in paths if path not in twins}
    marked: dict[_Path, list[str]] = defaultdict(list)  # by the name of their original
    for name, path in images.items():
        original = _Path(_COPY_FOLDER.sub("", name.folder), _COPY_MARK.sub("", name.stem))
        if original != name:
            marked[original].append(path)

    # Augmented versions belong together even if the dataset lacks the image that they came from.
    absent = [
        original
        for original, versions in marked.items()
        if original not in images and len(versions) > 1 and any(map(_is_augmented, versions))
    ]
    absent_counts = Counter(original.folder for original in absent)
    for original in absent:
        if absent_counts[original.folder] >= _MIN_ABSENT_ORIGINALS:
            images[original] = marked[original].pop()

    copies = {
        path: images[original]
        for original, versions in marked.items()
        if original in images
        for path in versions
    }
    return copies | {path: copies.get(image, image) for path, image in twins.items()}


def _is_augmented(path: str) -> bool:
    return bool(_AUGMENTATION_MARK.search(_Path.of(path).stem))


def related_numbers(paths: Sequence[str], copies: Companions) -> np.ndarray | None:
    """Return one number for an image and its copies, or None if `paths` has no such pair."""
    originals = [copies.get(path, path) for path in paths]
    if len(set(originals)) == len(set(paths)):
        return None
    numbers: dict[str, int] = {}
    return np.array([numbers.setdefault(original, len(numbers)) for original in originals])


def separated_copies_warning(splits: Iterable[Sequence[str]], copies: Companions) -> str:
    """Return a warning if the user's own splits, given by their paths, separate copies, or ""."""
    if not copies:
        return ""
    earlier: dict[str, str] = {}  # a file of an earlier split, by its original
    separated: Companions = {}
    for paths in splits:
        originals = {path: copies.get(path, path) for path in paths}
        for path, original in originals.items():
            if earlier.get(original, path) != path:
                separated[path] = earlier[original]
        earlier |= {original: path for path, original in originals.items()}
    if not separated:
        return ""
    text = f"{describe(separated, 'copies')}, but lie in another split, which may inflate scores"
    return tagged(TEST_OVERLAP, text)


def describe(companions: Companions, kind: str) -> str:
    """Return a clause that counts the companions, and gives an example."""
    companion, image = min(companions.items())
    return (
        f"some files ({len(companions):,}) seem to be {kind} of other images, such as {companion} "
        f"of {image}"
    )


def segmentation_hint(paths: Sequence[str]) -> str:
    """Say how to choose segmentation if some of the files seem to be masks, or else return ""."""
    masks = _find_named_masks(paths)
    return f"{describe(masks, 'masks')}; {_SEGMENTATION_REMEDY}" if masks else ""


def pair_folders_problem(classes: Collection[object]) -> str:
    """Return an error if the only classes are folders such as images and masks, or else ""."""
    names = {str(name).lower() for name in classes}
    if not (names <= _PAIR_FOLDERS and names & _MASK_FOLDERS and names & IMAGE_FOLDERS):
        return ""
    return (
        f"the folders {' and '.join(sorted(map(str, classes)))} seem to hold images and their "
        f"masks, and not classes; {_SEGMENTATION_REMEDY}"
    )
