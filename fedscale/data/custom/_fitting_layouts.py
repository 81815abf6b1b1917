"""Find the values of `data.layout` that fit a folder's files, to offer them in messages.

A pattern gives the parts of a path their roles: {client}, {label} or {split}. Paths of the same
form are first reduced to a skeleton, in which a "slot" stands for each name. For example,
north/train/cat/1.png and south/test/dog/2.png have the skeleton SLOT/{split}/SLOT/*. Each way to
give roles to the varying slots is then tried, such as {client}/{split}/{label}/*, and is offered if
it divides the files consistently. These three steps are `_shapes`, `_candidates` and `_fits`.
"""

from __future__ import annotations

import itertools
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Literal

from fedscale.data.custom import delimited
from fedscale.data.custom._layout import (
    CLIENT,
    LABEL,
    SPLIT,
    Assignment,
    Layout,
    join_patterns,
    literal,
)
from fedscale.data.custom._split_names import names_both_splits, split_words
from fedscale.data.custom.listing import File

Kind = Literal["images", "texts", "tables", "unlabelled"]
"""What the files are. Images need a {label}, texts may have one, and the others have none. The name
of a table or of a text without a label may be a client."""

_MAX_OFFERS = 4
_MAX_SHAPES = 4
_MAX_SLOTS = 4
"""Roles are tried on the first `_MAX_SLOTS` varying slots of the first `_MAX_SHAPES` skeletons."""
_SLOT = "\0"
"""Marks a slot in a skeleton. No path can contain this character."""
_SEPARATORS = "_-. "


@dataclass
class _Shape:
    """The paths that differ only in some slots, such as SLOT/SLOT_{split}.csv.

    Attributes:
        skeleton: their common form, with `_SLOT` for each slot.
        rows: the text of each path's slots.
    """

    skeleton: str
    rows: list[list[str]] = field(default_factory=list)

    def slots(self) -> list[tuple[set[str], str]]:
        """Return (values, common ending) per slot: a_data and b_data give ({a, b}, "_data")."""
        slots = []
        for column in zip(*self.rows, strict=True):
            values = set(column)
            suffix = _common_suffix(values)
            slots.append(({value.removesuffix(suffix) for value in values}, suffix))
        return slots

    def pattern(self, roles: Sequence[str]) -> str:
        """Return the pattern in which each slot has its role, such as {client}; "" is no role."""
        pattern = self.skeleton
        for (values, suffix), role in zip(self.slots(), roles, strict=True):
            without_role = literal(min(values)) if len(values) == 1 else "*"
            pattern = pattern.replace(_SLOT, (role or without_role) + literal(suffix), 1)
        return re.sub(r"(/\*)+$", "/*", pattern)  # A final * also matches folders.


def _common_suffix(values: set[str]) -> str:
    """Return the ending, from a separator on, that several different values share, or ""."""
    if len(values) < 2:
        return ""
    # The first character is left out, so that the suffix is never a whole value.
    backwards = [value[1:][::-1] for value in values]
    # The common start of the reversed values, reversed again, is their common ending.
    ending = "".join(reversed(_common_start(backwards)))
    found = re.search(rf"[{re.escape(_SEPARATORS)}].*", ending)
    return found[0] if found else ""


def _common_start(sequences: Sequence[Sequence[str]]) -> list[str]:
    """Return the items with which all sequences start."""
    start = []
    for items in zip(*sequences, strict=False):
        if len(set(items)) > 1:
            break
        start.append(items[0])
    return start


def fitting_layouts(files: Sequence[File], kind: Kind, in_names: bool = False) -> list[str]:
    """Return some patterns under which all files form a valid dataset, those with clients first.

    Args:
        files: the files of one format.
        kind: what the files are.
        in_names: whether the names of images and labelled texts may state their split.
    """
    offers: list[str] = []
    # Images take their classes from their paths, and texts may.
    labellings = {"images": [True], "texts": [True, False]}.get(kind, [False])
    for labelled in labellings:
        # Without classes, each table or text may be a client, which its file name identifies.
        client_in_name = kind in ("tables", "texts") and not labelled
        examples = files if client_in_name else _examples(files, in_names)
        shapes = _shapes(examples, client_in_name, in_names)
        for pattern in _candidates(shapes, labelled):
            if pattern not in offers and _fits(pattern, examples, labelled):
                offers.append(pattern)
    return offers[:_MAX_OFFERS]


def _examples(files: Sequence[File], in_names: bool) -> list[File]:
    """Return one file per folder, and per split if the files' names may state it."""
    examples: dict[object, File] = {}
    for file in files:
        folder, _, name = file.name.rpartition("/")
        # Numbered files, such as test_1.png and test_2.png, need only one example.
        key = (folder, re.sub(r"\d", "", name)) if in_names else folder
        examples.setdefault(key, file)
    return list(examples.values())


def _shapes(files: Sequence[File], client_in_name: bool, in_names: bool) -> list[_Shape]:
    """Group paths by their skeleton. Those with the most slots, then the most paths, come first.

    The flags decide what becomes of the file name. For the path north/a_test.csv:

    - With `client_in_name`, the name may identify a client, so it has slots: SLOT/SLOT_{split}.csv.
    - With only `in_names`, the name may state the split, but nothing else: SLOT/*_{split}.
    - With neither, the name is ignored: SLOT/*.
    """
    paths = []  # Each is a list of folder names and the file's stem, which is "" if it is ignored.
    endings = []  # The file extensions that the skeletons keep.
    for file in files:
        *folders, name = file.name.split("/")
        stem = name[: name.lower().rindex(delimited.file_extension(name))]
        paths.append([*folders, stem if client_in_name or in_names else ""])
        endings.append(name[len(stem) :] if client_in_name else "")

    shapes: dict[str, _Shape] = {}
    for path, split_depth, ending in zip(paths, _split_depths(paths), endings, strict=True):
        parts = []
        row = []
        for depth, name in enumerate(path):
            part, values = _slots(name, has_split=depth == split_depth)
            is_file_name = depth == len(path) - 1
            if is_file_name and not client_in_name:  # It can only state the split.
                part = part.replace(_SLOT, "*")
                values = []
            parts.append(part)
            row += values
        skeleton = "/".join(parts) + literal(ending)
        shapes.setdefault(skeleton, _Shape(skeleton)).rows.append(row)
    return sorted(shapes.values(), key=lambda shape: (-len(shape.rows[0]), -len(shape.rows)))


def _split_depths(paths: Sequence[Sequence[str]]) -> list[int]:
    """Return for each path the index of the name that states its split, or -1 if none does."""
    # Below the folders that all paths share, find the depths at which names look like splits.
    enclosing = len(_common_start([path[:-1] for path in paths]))
    splits_at = [
        [depth for depth in range(enclosing, len(path)) if split_words(path[depth])]
        for path in paths
    ]
    # Of several such names in a path, the split is at the depth that most paths have.
    paths_per_depth = Counter(itertools.chain.from_iterable(splits_at))
    return [max(depths, key=paths_per_depth.__getitem__, default=-1) for depths in splits_at]


def _slots(name: str, has_split: bool) -> tuple[str, list[str]]:
    """Return the skeleton of one folder or file name, and the texts of its slots.

    A name without a split is a single slot. Otherwise, the texts before and after the split's word
    are slots: north_testset_2 gives SLOT_{split}set_SLOT and ["north", "2"].
    """
    if not has_split:
        return _SLOT, [name]
    # In the example, `word.before` is "north_" and `word.after` is "set_2".
    word = split_words(name)[-1]
    before = word.before.rstrip(_SEPARATORS)
    # "set" and "data", as in trainset and test_data, are no part of a client's name.
    after = re.sub(r"(?i)^(set|data|[_. -](set|data)(?![a-z0-9]))", "", word.after)
    after = after.lstrip(_SEPARATORS)
    # What was stripped from the slots stays around the split as literal text: "_{split}set_".
    middle = word.before.removeprefix(before) + SPLIT + word.after.removesuffix(after)
    skeleton = (_SLOT if before else "") + middle + (_SLOT if after else "")
    return skeleton, [text for text in (before, after) if text]


def _candidates(shapes: Sequence[_Shape], labelled: bool) -> Iterator[str]:
    """Yield a pattern for each way to give roles to the varying slots of one `main` shape.

    The pattern also covers the other shapes, whose slots take the role of the main shape's slot
    with the same values.
    """
    for main in shapes[:_MAX_SHAPES]:
        slots = main.slots()
        varying = [index for index, (values, _) in enumerate(slots) if len(values) > 1]
        for choice in _role_choices(varying[:_MAX_SLOTS], labelled):
            main_roles = [choice.get(index, "") for index in range(len(slots))]
            patterns = [main.pattern(main_roles)]
            known = [(slots[index][0], role) for index, role in choice.items()]
            for shape in shapes:
                if shape is not main:
                    roles = [_role_of(values, known) for values, _ in shape.slots()]
                    patterns.append(shape.pattern(roles))
            yield join_patterns(patterns)


def _role_choices(varying: Sequence[int], labelled: bool) -> list[dict[int, str]]:
    """Return the ways to give roles to the `varying` slots, each as {slot index: role}."""
    choices: list[dict[int, str]]
    if labelled:
        pairs = itertools.permutations(varying, 2)
        choices = [{client: CLIENT, label: LABEL} for client, label in pairs]
        choices += [{label: LABEL} for label in varying]
    else:  # The client is named by one slot, by all of them together, or by none.
        choices = [{client: CLIENT} for client in varying]
        choices += [dict.fromkeys(varying, CLIENT), {}]
    return choices


def _role_of(values: set[str], known: Sequence[tuple[set[str], str]]) -> str:
    """Return the role of the first `known` slot that shares a value with `values`, or ""."""
    return next((role for others, role in known if values & others), "")


def _fits(pattern: str, files: Sequence[File], labelled: bool) -> bool:
    """Return whether a pattern matches all files, with consistent clients and labels."""
    # Each file that matches becomes an entry with its `split`, `client` and `label`, or "".
    entries = Layout(pattern).match(files)
    train, test = Assignment(entries).splits()
    if len(entries) < len(files) or not train:
        return False
    train_labels = {entry.label for entry in train}
    test_labels = {entry.label for entry in test}
    if not _are_consistent(train_labels, test_labels, is_in_use=labelled):
        return False
    train_clients = {entry.client for entry in train}
    test_clients = {entry.client for entry in test}
    if not _are_consistent(train_clients, test_clients, is_in_use=CLIENT in pattern):
        return False
    if labelled and not all(entry.label for entry in test):
        return False
    # An .npz file holds a whole split of a client, so no two may have the same split and client.
    archives = Counter(
        (entry.split, entry.client) for entry in entries if entry.file.name.lower().endswith(".npz")
    )
    return all(count == 1 for count in archives.values())


def _are_consistent(train_names: set[str], test_names: set[str], is_in_use: bool) -> bool:
    """Check the classes or the clients that a pattern finds; "" stands for a file without one."""
    if is_in_use:
        if len(train_names) < 2 or "" in train_names:
            return False
        # With names such as "train" and "test", the pattern has mistaken the splits for this role.
        if names_both_splits("\n".join(train_names)):
            return False
    # Every class or client of the test set must occur in training. The exception is a test set
    # without any, such as one that all clients share.
    return test_names <= train_names or test_names == {""}
