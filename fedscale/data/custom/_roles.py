"""Give the files of a folder their splits, clients and classes, for every format.

The roles come from `data.layout` or else from `_guessing`. A guess is reviewed here: if it may be
wrong, it gets a warning or is refused, with the patterns that would fit.

An `Entry` is one file with its split, client and class (`label`), and an `Assignment` holds the
entries of all files. A pattern, such as {client}/{split}/{label}/*, is a value of `data.layout`.
`CLIENT`, `SPLIT` and `LABEL` are its three placeholders, and `as_settings` formats patterns for a
message, as "data.layout=A or data.layout=B".
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from fedscale.data.custom._fitting_layouts import Kind, fitting_layouts
from fedscale.data.custom._joining import Tables, client_ids
from fedscale.data.custom._layout import (
    CLIENT,
    LABEL,
    SPLIT,
    Assignment,
    Entry,
    Layout,
    LayoutError,
    as_settings,
    check_complete,
)
from fedscale.data.custom._split_names import names_both_splits, split_words, twins_within_words
from fedscale.data.custom.listing import File
from fedscale.data.custom.table import TRAINS, BadDataError, RawSplit, join_first

Reader = Callable[[Sequence[Entry]], tuple[RawSplit, Sequence[int]]]
"""Reads the files of one split. Also returns the index of each sample's file."""


class _SplitLikeNames(NamedTuple):
    """Messages about training clients or classes whose names look like splits; "" if none do."""

    suspects: str
    """Lists names that contain a split's word, such as bullet_train."""
    twins: str
    """Lists two names that differ only in that word, such as a_train and a_test."""


def assign_roles(
    files: Sequence[File], kind: Kind, layout: Layout | None, guess: Callable[[], Assignment]
) -> Assignment:
    """Return the roles of a dataset's files of one format: those of `layout`, or else a `guess`.

    Raises:
        BadDataError: the roles are unclear, or do not form a dataset.
    """
    try:
        return _stated(files, kind, layout) if layout else _reviewed(guess(), files, kind)
    except LayoutError as error:
        raise BadDataError(f"{error}{offer(files, kind)}") from None


def offer(files: Sequence[File], kind: Kind) -> str:
    """Return the end of an error message that lists the patterns that fit the files, or ""."""
    patterns = fitting_layouts(files, kind) if files else []
    return f"; the files fit {as_settings(patterns)}" if patterns else ""


def read_samples(assignment: Assignment, reader: Reader) -> Tables:
    """Read the training and test sets of a dataset with one sample or text per file."""

    def read_split(entries: Sequence[Entry]) -> RawSplit:
        split, file_of_sample = reader(entries)
        names = [entry.client for entry in entries]
        if not any(names):
            return split
        clients = client_ids(names) if assignment.numeric_clients else np.array(names)
        return replace(split, clients=clients[file_of_sample])

    train, test = assignment.splits()
    # `describe` attaches the assignment's pattern and its note for the user to the training set.
    train_split = assignment.describe(read_split(train))
    test_split = read_split(test) if test else None
    return train_split, test_split


def _stated(files: Sequence[File], kind: Kind, layout: Layout) -> Assignment:
    """Return the roles that the user's `data.layout` gives the files, after checking them."""
    if layout.has(LABEL) and kind not in ("images", "texts"):
        raise LayoutError(
            f"only images and texts take their classes from file names; remove {LABEL} from "
            "data.layout"
        )
    assignment = Assignment(layout.match(files), stated=True, numeric_clients=True)
    train, test = assignment.splits()
    if not train:
        raise LayoutError(
            "data.layout matches no training file; say which names mean training, as in "
            "{split:train=NAME}"
        )
    # Either all files have a class or none does. The same holds for the clients of each split.
    check_complete([*train, *test], LABEL)
    check_complete(train, CLIENT)
    check_complete(test, CLIENT)
    # The user's pattern settles a single name such as bullet_train. A pair such as a_train and
    # a_test still gets a warning, because the pattern may have overlooked test files.
    twins = _names_like_splits(train).twins
    note = f"{twins}; add {SPLIT} to data.layout if they are splits" if twins else ""
    return replace(assignment, note=note)


def _reviewed(guess: Assignment, files: Sequence[File], kind: Kind) -> Assignment:
    """Add a warning and other patterns to a guess that may be wrong, or refuse it."""
    train, _ = guess.splits()
    suspects, twins = _names_like_splits(train)
    if twins:
        patterns = fitting_layouts(files, kind)
        remedy = f"set {as_settings(patterns)}" if patterns else f"use {SPLIT} in data.layout"
        raise BadDataError(
            f"{twins}; if they are splits, {remedy}; otherwise set {as_settings([guess.pattern])}"
        )
    overlooked = ""
    splits_in_file_names = False
    if not suspects and SPLIT not in guess.pattern and len(files) > 1:
        overlooked, splits_in_file_names = _overlooked_splits(train)
    # Each doubt is a message that says why the guess may be wrong.
    doubts = [doubt for doubt in (guess.doubt, suspects, overlooked) if doubt]
    if CLIENT in guess.pattern and not doubts:
        return guess

    patterns = fitting_layouts(files, kind, splits_in_file_names)
    others = [pattern for pattern in patterns if pattern != guess.pattern]
    # If the run later needs clients that the guess lacks, the error suggests `client_layouts`.
    guess = replace(guess, client_layouts=tuple(other for other in others if CLIENT in other))
    return _with_warning(guess, doubts, others) if doubts else guess


def _with_warning(guess: Assignment, doubts: Sequence[str], others: Sequence[str]) -> Assignment:
    """Add a note that states the `doubts` about a guess and offers the patterns `others`."""
    note = f"{', and '.join(doubts)}; {as_settings([guess.pattern])} confirms this"
    if others:
        note += f", and the files also fit {as_settings(others)}"
    # `guess.unclear` is set if the guessed clients might be classes instead. It is the text of an
    # error that is raised later, unless the run asks for the dataset's own (natural) clients.
    unclear = ""
    if guess.unclear:
        unclear = f"{guess.unclear}, or set {as_settings([guess.pattern, *others])}"
    return replace(guess, note=note, unclear=unclear)


def _names_like_splits(train: Sequence[Entry]) -> _SplitLikeNames:
    """Describe the training clients and classes whose names look like splits.

    If both have such names, the message is about the clients.
    """
    suspects = ""
    twins = ""
    for noun, names in (
        ("classes", {entry.label for entry in train}),
        ("clients", {entry.client for entry in train}),
    ):
        # `split_words` finds words such as "train", "test" and "val" in a name.
        split_like = sorted(name for name in names if split_words(name)) if len(names) > 1 else []
        text = f"these names look like splits, but are read as {noun} and trained on: "
        if split_like:
            suspects = text + join_first(split_like, 4)
        # The clients north and north_test are twins. Two classes must both have a split's word,
        # because tube and test_tube are plausible classes.
        candidates = names if noun == "clients" else split_like
        # `twins_within_words` also finds names without separators: northtrain and northtest.
        pair = _twins(candidates) or twins_within_words(names)
        if pair:
            twins = text + join_first(pair)
    return _SplitLikeNames(suspects, twins)


def _twins(names: Collection[str]) -> list[str]:
    """Return a training name and a test name that differ only in their split's word, or []."""
    # Each name's key is what remains without its last split word and without separators. For
    # example, north, north_train and North-test all have the key "north".
    training: dict[str, str] = {}
    testing: dict[str, str] = {}
    for name in sorted(names):
        words = split_words(name)
        remainder = words[-1].before + words[-1].after if words else name
        key = re.sub(r"[\W_]", "", remainder.lower())
        if words and words[-1].split not in TRAINS:
            testing[key] = name
        else:
            training[key] = name
    for key, test_name in testing.items():
        if key in training:
            return [training[key], test_name]
    return []


def _overlooked_splits(train: Sequence[Entry]) -> tuple[str, bool]:
    """Warn of folder or file names that look like splits, although the guess has only one split.

    Return the warning, or "", and whether it concerns the files' names instead of the folders'.
    """
    paths = [entry.file.name.rpartition("/") for entry in train]
    all_folders = {folder for folder, _, _ in paths}
    folders = sorted(folder for folder in all_folders if split_words(folder))
    if folders:
        return f"the folders {join_first(folders)} look like splits, but all are trained on", False
    if names_both_splits("\n".join(name for _, _, name in paths)):
        return "the files' names look like splits, but all files are trained on", True
    return "", False
