"""Find the values of `data.layout` that fit a folder's files, to offer them in messages.

A layout is a pattern that gives the parts of a path their roles: {client}, {label} or {split}. The
search has three steps, shown here for north/train/cat/1.png and south/test/dog/2.png:

1. `_group_paths` groups the paths by their skeleton. This is the path with a placeholder, called a
   slot, for each name whose role is unknown. Both paths have the skeleton SLOT/{split}/SLOT/*.
2. `_candidates` gives roles to the slots in every possible way, such as {client}/{split}/{label}/*
   and {label}/{split}/{client}/*.
3. `_fits` accepts the patterns that divide the files consistently.
"""

from __future__ import annotations

import itertools
import os
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Literal

from fedscale.data.custom.folders.layout import (
    CLIENT,
    LABEL,
    SPLIT,
    Assignment,
    Layout,
    join_patterns,
    literal,
)
from fedscale.data.custom.folders.listing import File
from fedscale.data.custom.folders.split_names import names_both_splits, split_words
from fedscale.data.custom.tables import delimited

Kind = Literal["images", "texts", "tables", "unlabelled"]
"""What the files are, which decides what their paths must state.

The path of an image must state its label, and that of a text may. Tables and unlabelled files take
no label from their paths.
"""

_MAX_PATTERNS = 4
"""The most patterns that `fitting_layouts` returns."""
_MAX_GROUPS = 4
"""The most groups of paths from which candidate patterns are derived."""
_MAX_SLOTS = 4
"""The most slots of a group on which roles are tried."""
_SLOT = "\0"
"""Marks a slot in a skeleton. No path can contain this character."""
_SEPARATORS = "_-. "


def fitting_layouts(files: Sequence[File], kind: Kind, in_names: bool = False) -> list[str]:
    """Return some patterns under which all files form a valid dataset, those with clients first.

    Args:
        files: the files of one format.
        kind: what the files are.
        in_names: whether the file names of images and labelled texts may state their split, as in
            cat/test_1.png.
    """
    patterns: list[str] = []
    for labelled in _label_options(kind):
        # Without labels, each table or text may be a client, which its file name identifies.
        client_in_name = kind in ("tables", "texts") and not labelled
        # If file names may identify clients, every file must be examined. Otherwise, a few files
        # represent all others in their folder.
        examples = files if client_in_name else _representative_files(files, split_in_name=in_names)
        groups = _group_paths(examples, client_in_name, split_in_name=in_names)
        for pattern in _candidates(groups, labelled):
            if pattern not in patterns and _fits(pattern, examples, labelled):
                patterns.append(pattern)
    return patterns[:_MAX_PATTERNS]


def _label_options(kind: Kind) -> list[bool]:
    """Return whether to try patterns with a {label} (True), without one (False), or both."""
    if kind == "images":
        return [True]
    if kind == "texts":
        return [True, False]
    return [False]


def _representative_files(files: Sequence[File], split_in_name: bool) -> list[File]:
    """Return one file per folder, and per split if the files' names may state it."""
    examples: dict[object, File] = {}
    for file in files:
        folder, _, name = file.name.rpartition("/")
        # Numbered files, such as test_1.png and test_2.png, need only one example.
        key = (folder, re.sub(r"\d", "", name)) if split_in_name else folder
        examples.setdefault(key, file)
    return list(examples.values())


@dataclass(frozen=True)
class _Slot:
    """What one slot holds in all paths of a group.

    For the names a_data and b_data, `values` is {"a", "b"} and their common `suffix` is "_data".
    """

    values: set[str]
    suffix: str

    def pattern(self, role: str) -> str:
        """Return this slot's part of a pattern. `role` is {client}, {label}, or "" for neither."""
        # `literal` turns a fixed text into a pattern: it replaces special characters by *.
        suffix = literal(self.suffix)
        if role:
            return role + suffix
        if len(self.values) > 1:
            return "*" + suffix
        (only_value,) = self.values
        return literal(only_value) + suffix


@dataclass
class _PathGroup:
    """The paths that have the same skeleton.

    Attributes:
        skeleton: their common form with `_SLOT` for each slot, such as SLOT/SLOT_{split}.csv.
        slot_texts: each path's texts in the slots, as in ["north", "a"] for north/a_test.csv.
    """

    skeleton: str
    slot_texts: list[list[str]] = field(default_factory=list)

    def slots(self) -> list[_Slot]:
        """Return the skeleton's slots from left to right."""
        slots = []
        for column in zip(*self.slot_texts, strict=True):
            texts = set(column)
            suffix = _common_suffix(texts)
            slots.append(_Slot({text.removesuffix(suffix) for text in texts}, suffix))
        return slots

    def pattern(self, roles: Sequence[str]) -> str:
        """Return the pattern in which each slot has its role in `roles`."""
        pattern = self.skeleton
        for slot, role in zip(self.slots(), roles, strict=True):
            pattern = pattern.replace(_SLOT, slot.pattern(role), 1)  # Fill the leftmost open slot.
        # A final * also matches folders, so an ending such as /*/* is shortened to /*.
        return re.sub(r"(/\*)+$", "/*", pattern)


def _common_suffix(texts: set[str]) -> str:
    """Return the longest ending that several texts share and that starts with a separator, or "".

    For example, north_data and south_data both end in "th_data", so the result is "_data".
    """
    if len(texts) < 2:
        return ""
    # The first character is left out, so that the suffix is never a whole text.
    tails = [text[1:] for text in texts]
    # The common start of the reversed texts, reversed again, is their common ending.
    reversed_ending = os.path.commonprefix([tail[::-1] for tail in tails])  # noqa: RUF071
    ending = reversed_ending[::-1]
    from_separator = re.search(rf"[{re.escape(_SEPARATORS)}].*", ending)
    return from_separator[0] if from_separator else ""


def _group_paths(
    files: Sequence[File], client_in_name: bool, split_in_name: bool
) -> list[_PathGroup]:
    """Group paths by their skeleton. Groups with the most slots, then the most paths, come first.

    The flags decide what becomes of the file name. For the path north/a_test.csv:

    - With `client_in_name`, the name may identify a client, so it has slots: SLOT/SLOT_{split}.csv.
    - With only `split_in_name`, the name may state the split, but nothing else: SLOT/*_{split}.
    - With neither, the name is ignored: SLOT/*.
    """
    uses_file_name = client_in_name or split_in_name
    paths = []  # The example becomes ["north", "a_test"], or ["north", ""] if its name is ignored.
    extensions = []
    for file in files:
        *folders, name = file.name.split("/")
        stem, extension = stem_and_extension(name)
        paths.append([*folders, stem if uses_file_name else ""])
        extensions.append(extension)

    groups: dict[str, _PathGroup] = {}
    for path, split_depth, extension in zip(paths, _split_depths(paths), extensions, strict=True):
        skeleton, slot_texts = _path_skeleton(path, split_depth, client_in_name)
        if client_in_name:
            skeleton += literal(extension)
        groups.setdefault(skeleton, _PathGroup(skeleton)).slot_texts.append(slot_texts)

    def slots_and_paths(group: _PathGroup) -> tuple[int, int]:
        return len(group.slot_texts[0]), len(group.slot_texts)

    return sorted(groups.values(), key=slots_and_paths, reverse=True)


def stem_and_extension(name: str) -> tuple[str, str]:
    """Divide a file name before the extension of its format: a.CSV.gz gives ("a", ".CSV.gz")."""
    # `file_extension` returns ".csv" here, because it lowers the case and ignores compression.
    start = name.lower().rindex(delimited.file_extension(name))
    return name[:start], name[start:]


def _split_depths(paths: Sequence[list[str]]) -> list[int]:
    """Return for each path the index of the name that states its split, or -1 if none does."""
    # The folders that all paths share cannot tell the splits apart, so they are skipped.
    num_shared_folders = len(os.path.commonprefix([path[:-1] for path in paths]))  # noqa: RUF071
    # `split_words` finds the words in a name that denote a split, such as "train" or "test".
    possible_depths = [
        [depth for depth in range(num_shared_folders, len(path)) if split_words(path[depth])]
        for path in paths
    ]
    # If a path has such words at several depths, the depth at which most paths have one is chosen.
    paths_per_depth = Counter(itertools.chain.from_iterable(possible_depths))
    return [
        max(depths, key=lambda depth: paths_per_depth[depth], default=-1)
        for depths in possible_depths
    ]


def _path_skeleton(
    path: Sequence[str], split_depth: int, client_in_name: bool
) -> tuple[str, list[str]]:
    """Return a path's skeleton and slot texts. Its name at `split_depth` states the split.

    For ["north", "a_test"] and the depth 1, the result is SLOT/SLOT_{split} and ["north", "a"] if
    the file name may identify a client. Otherwise, it is SLOT/*_{split} and ["north"].
    """
    name_skeletons = []
    slot_texts = []
    for depth, name in enumerate(path):
        skeleton, texts = _name_skeleton(name, has_split=depth == split_depth)
        is_folder = depth < len(path) - 1
        if is_folder or client_in_name:
            name_skeletons.append(skeleton)
            slot_texts += texts
        else:  # This file name can only state the split, so the rest of it may be anything.
            name_skeletons.append(skeleton.replace(_SLOT, "*"))
    return "/".join(name_skeletons), slot_texts


def _name_skeleton(name: str, has_split: bool) -> tuple[str, list[str]]:
    """Return the skeleton of one folder or file name, and the texts of its slots.

    A name without a split is a single slot. Otherwise, the texts before and after the split's word
    are slots: north_testset_2 gives SLOT_{split}set_SLOT and ["north", "2"].
    """
    if not has_split:
        return _SLOT, [name]
    # In the example, the word is "test", `word.before` is "north_" and `word.after` is "set_2".
    word = split_words(name)[-1]
    left_text = word.before.rstrip(_SEPARATORS)  # "north"
    right_text = _without_filler(word.after).lstrip(_SEPARATORS)  # "2"
    # The characters between the slots and the word stay in the skeleton.
    left_gap = word.before.removeprefix(left_text)  # "_"
    right_gap = word.after.removesuffix(right_text)  # "set_"
    # A side without any text, such as the right side of north_test, gets no slot.
    left_slot = _SLOT if left_text else ""
    right_slot = _SLOT if right_text else ""
    skeleton = left_slot + left_gap + SPLIT + right_gap + right_slot
    return skeleton, [text for text in (left_text, right_text) if text]


def _without_filler(after_split: str) -> str:
    """Remove a leading "set" or "data" from the text that follows a split's word.

    These words name neither a client nor a label. They are removed from trainset and test_data,
    but test_database keeps its whole ending.
    """
    attached = "set|data"
    after_separator = "[_. -](set|data)(?![a-z0-9])"  # No letter or digit may follow.
    return re.sub(f"(?i)^({attached}|{after_separator})", "", after_split)


def _candidates(groups: Sequence[_PathGroup], labelled: bool) -> Iterator[str]:
    """Yield a pattern for each way to give roles to the slots of one of the first groups.

    That group is called the lead, because the roles in all other groups follow from its own.
    """
    for lead in groups[:_MAX_GROUPS]:
        # A slot that has the same text in all paths can name neither the client nor the label.
        varying_slots = [index for index, slot in enumerate(lead.slots()) if len(slot.values) > 1]
        for roles in _role_choices(varying_slots[:_MAX_SLOTS], labelled):
            yield _pattern_for_all(groups, lead, roles)


def _pattern_for_all(groups: Sequence[_PathGroup], lead: _PathGroup, roles: dict[int, str]) -> str:
    """Return a pattern that covers all groups, given the `roles` of the slots of the group `lead`.

    A slot of another group takes the role of the lead's slot with which it shares a value. For
    example, if the lead is {split}/{client}/{label}/* with the labels cat and dog, then the group
    of test/cat/1.png gets {split}/{label}/*.
    """
    lead_slots = lead.slots()

    def matching_role(slot: _Slot) -> str:
        for index, role in roles.items():
            if slot.values & lead_slots[index].values:
                return role
        return ""

    patterns = [lead.pattern([roles.get(index, "") for index in range(len(lead_slots))])]
    for group in groups:
        if group is not lead:
            patterns.append(group.pattern([matching_role(slot) for slot in group.slots()]))
    return join_patterns(patterns)  # They become alternatives, which are separated by |.


def _role_choices(varying_slots: Sequence[int], labelled: bool) -> list[dict[int, str]]:
    """Return the ways to give roles to the slots at these indices, each as {slot index: role}."""
    choices: list[dict[int, str]]
    if labelled:  # One slot names the label, and another one may name the client.
        pairs = itertools.permutations(varying_slots, 2)
        choices = [{client: CLIENT, label: LABEL} for client, label in pairs]
        choices += [{label: LABEL} for label in varying_slots]
    else:  # The client is named by one slot, by all of them together, or by none.
        choices = [{client: CLIENT} for client in varying_slots]
        choices += [dict.fromkeys(varying_slots, CLIENT), {}]
    return choices


def _fits(pattern: str, files: Sequence[File], labelled: bool) -> bool:
    """Return whether a pattern matches all files, with consistent clients and labels."""
    # Each file that matches becomes an entry with its `split`, `client` and `label`. The client or
    # the label is "" if the pattern gives the file none.
    entries = Layout(pattern).match(files)
    # `splits` returns the entries of the training set and those of the test set. If there is no
    # test set, a validation set takes its place.
    train, test = Assignment(entries).splits()
    if len(entries) < len(files) or not train:
        return False
    train_labels = {entry.label for entry in train}
    test_labels = {entry.label for entry in test}
    if not _are_consistent(train_labels, test_labels, is_required=labelled):
        return False
    train_clients = {entry.client for entry in train}
    test_clients = {entry.client for entry in test}
    if not _are_consistent(train_clients, test_clients, is_required=CLIENT in pattern):
        return False
    if labelled and not all(entry.label for entry in test):
        return False
    # An .npz file holds a whole split of a client, so no two may have the same split and client.
    archives = Counter(
        (entry.split, entry.client) for entry in entries if entry.file.name.lower().endswith(".npz")
    )
    return all(count == 1 for count in archives.values())


def _are_consistent(train_names: set[str], test_names: set[str], is_required: bool) -> bool:
    """Return whether the labels, or the clients, that a pattern finds in the two splits are valid.

    The name "" stands for a file without one. With `is_required`, every training file needs a name,
    and at least two names must occur.
    """
    if is_required:
        if len(train_names) < 2 or "" in train_names:
            return False
        # With names such as "train" and "test", the pattern has mistaken the splits for this role.
        # `names_both_splits` searches a single text for a training word and a test word.
        if names_both_splits("\n".join(train_names)):
            return False
    # Every label or client of the test set must occur in training. The exception is a test set
    # without any, such as one that all clients share.
    return test_names <= train_names or test_names == {""}
