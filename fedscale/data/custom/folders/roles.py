"""Give the files of a folder their splits, clients and classes, for every format.

A file's split, client and class are its roles. `assign_roles` returns an `Assignment`, which has an
`Entry` with the roles of each file, and `read_samples` then reads the files.

The user can state the roles in `data.layout`, with a pattern such as {client}/{split}/{label}/*
(`stated_roles`). Otherwise the caller guesses them, and `review_guess` checks the result. The main
risk is that test files are read as a client or a class, and trained on. Two signs reveal it:

- Two names are twins, which means that they differ only in their split, as a_train and a_test do.
  A guess that trains on twins is refused.
- Only some clients or folders have a word for held-out data, as server_val does. Such a guess is
  refused too. Classes such as test_tube are common, so a class must be called little else.

Errors and warnings offer the user other patterns that fit the files (`offer`, `offering_layouts`).
Which patterns fit depends on the files' `kind`: "images", "texts", "tables" or "unlabelled".
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace

import numpy as np

from fedscale.data.custom.folders.fitting_layouts import Kind, fitting_layouts
from fedscale.data.custom.folders.layout import (
    CLIENT,
    GROUP,
    LABEL,
    SPLIT,
    Assignment,
    Doubt,
    Entry,
    Layout,
    LayoutError,
    as_settings,
    check_complete,
    has_field,
)
from fedscale.data.custom.folders.listing import File
from fedscale.data.custom.folders.split_names import (
    is_only_a_split,
    names_both_splits,
    split_words,
    twins_within_words,
)
from fedscale.data.custom.joining import Tables, client_ids
from fedscale.data.custom.table import TRAINS, BadDataError, RawSplit, join_first, path_columns

Reader = Callable[[Sequence[Entry]], tuple[RawSplit, Sequence[int]]]
"""Reads the files of one split. Also returns the index of each sample's file."""
NO_PATH_LABELS = (
    f"only images, texts and tables take their classes from file names; remove {LABEL} from "
    "data.layout"
)
_EVERYDAY_NAME = re.compile(r"(val|eval|valid)\d*|dev([\W\d_].*)?", re.IGNORECASE)
"""Matches names such as the amino acid Val and the device dev1."""
_INVALID = re.compile(r"(in|not?)[\W_]?valid", re.IGNORECASE)
"""Matches a class whose opposite, "valid", is no split."""


def assign_roles(
    files: Sequence[File], kind: Kind, layout: Layout | None, guess: Callable[[], Assignment]
) -> Assignment:
    """Return the roles of a dataset's files of one format: those of `layout`, or else a `guess`.

    `kind` says what the files are: "images", "texts", "tables" or "unlabelled".

    Raises:
        BadDataError: the roles are unclear, or do not form a dataset.
    """
    if layout:
        return stated_roles(files, kind, layout)
    with offering_layouts(files, kind):
        return review_guess(guess(), files, kind)


def stated_roles(files: Sequence[File], kind: Kind, layout: Layout) -> Assignment:
    """Return the roles that the user's `data.layout` gives the files, after checking them."""
    with offering_layouts(files, kind):
        if layout.has(LABEL) and kind == "unlabelled":
            raise LayoutError(NO_PATH_LABELS)
        assignment = Assignment(layout.match(files), stated=True, numeric_clients=True)
        train, test = assignment.splits()
        if not train:
            raise LayoutError(
                "data.layout matches no training file; say which names mean training, as in "
                "{split:train=NAME}"
            )
        # Either all files have a class or none does. The same holds for the clients of each split.
        check_complete([*train, *test], LABEL)
        check_complete(train, GROUP)
        check_complete(train, CLIENT)
        check_complete(test, CLIENT)
    # The user's pattern is never refused for its names, but it may have overlooked test files.
    notes = [layout.ambiguity_warning(assignment.entries)]
    if overlooked := _twins_warning(train) or _overlooked_splits_warning(train):
        notes.append(f"{overlooked}; add {SPLIT} to data.layout if they are splits")
    return replace(assignment, note="; ".join(filter(None, notes)))


def _overlooked_splits_warning(train: Sequence[Entry]) -> str:
    """Return a warning if wildcards take names such as test.csv into the training set, or ""."""
    paths = [entry.file.name for entry in train if _wildcard_matches_test_word(entry)]
    if not 0 < len(paths) < len(train):  # A word that all files share cannot separate splits.
        return ""
    return f"these files look like test or validation data, but are trained on: {join_first(paths)}"


def _wildcard_matches_test_word(entry: Entry) -> bool:
    if has_field(entry.pattern, SPLIT):
        return False
    words = {word.split for word in split_words(entry.file.name)}.difference(TRAINS)
    if not words:
        return False
    explained = split_words(f"{entry.pattern}/{entry.client}/{entry.label}")
    return bool(words - {word.split for word in explained})


def review_guess(guess: Assignment, files: Sequence[File], kind: Kind) -> Assignment:
    """Refuse a guess that may train on test files, and add a warning to one that is doubtful."""
    train, _ = guess.splits()
    _refuse_held_out_names(guess, train, files, kind)

    doubts = [doubt for doubt in (guess.doubt, _doubt_about_splits(guess, train, files)) if doubt]
    if not doubts and CLIENT in guess.pattern:
        return guess

    names_may_state_splits = any(doubt.is_about_file_names for doubt in doubts)
    patterns = fitting_layouts(files, kind, in_names=names_may_state_splits)
    other_patterns = [pattern for pattern in patterns if pattern != guess.pattern]
    # If a run later needs clients that the guess has not found, its error suggests these patterns.
    with_clients = tuple(pattern for pattern in other_patterns if CLIENT in pattern)
    guess = replace(guess, client_layouts=with_clients)
    if not doubts:
        return guess
    warned = _with_warning(guess, doubts, other_patterns)
    return _with_patterns_in_error(warned, other_patterns)


def _refuse_held_out_names(
    guess: Assignment, train: Sequence[Entry], files: Sequence[File], kind: Kind
) -> None:
    """Raise `BadDataError` if a guess trains on clients, classes or folders named like splits."""
    warning = _twins_warning(train) or _held_out_warning(guess, train)
    if not warning:
        return
    patterns = [pattern for pattern in fitting_layouts(files, kind) if SPLIT in pattern]
    remedy = f"set {as_settings(patterns)}" if patterns else f"use {SPLIT} in data.layout"
    raise BadDataError(
        f"{warning}; if they are splits, {remedy}; otherwise set {as_settings([guess.pattern])}"
    )


def _doubt_about_splits(
    guess: Assignment, train: Sequence[Entry], files: Sequence[File]
) -> Doubt | None:
    """Return a doubt if the names of the training files `train` seem to state splits."""
    if SPLIT in guess.pattern or len(files) <= 1:
        return None
    if _file_names_show_splits(train):
        reason = "the files' names look like splits, but all files are trained on"
        return Doubt(reason, is_about_file_names=True)
    return None


def _with_warning(
    guess: Assignment, doubts: Sequence[Doubt], other_patterns: Sequence[str]
) -> Assignment:
    """Add a warning (`note`) that states the doubts about a guess and offers other patterns."""
    reasons = ", and ".join(doubt.reason for doubt in doubts)
    note = f"{reasons}; {as_settings([guess.pattern])} confirms this"
    if other_patterns:
        note += f", and the files also fit {as_settings(other_patterns)}"
    return replace(guess, note=note)


def _with_patterns_in_error(guess: Assignment, other_patterns: Sequence[str]) -> Assignment:
    """Offer the guessed and the other patterns in the error about the outer folders, if any."""
    error = guess.outer_folders.error_without_natural_clients
    if not error:
        return guess
    error += f", or set {as_settings([guess.pattern, *other_patterns])}"
    outer_folders = replace(guess.outer_folders, error_without_natural_clients=error)
    return replace(guess, outer_folders=outer_folders)


def _held_out_warning(guess: Assignment, train: Sequence[Entry]) -> str:
    """Name the clients, classes or other folders that look like held-out data, or return ""."""
    clients = {entry.client for entry in train}
    if names := _without_everyday_names(_held_out_names(clients), train):
        return _trained_on_warning("clients", join_first(names, most=4))
    classes = {entry.label for entry in train}
    if names := _without_everyday_names(_held_out_classes(classes), train):
        return _trained_on_warning("classes", join_first(names, most=4))
    if SPLIT in guess.pattern:
        return ""
    folders = {entry.file.name.rpartition("/")[0] for entry in train}
    roles = clients | classes
    unexplained = {
        "/".join(name for name in folder.split("/") if name not in roles) for folder in folders
    }
    if names := _held_out_names(unexplained):
        return f"the folders {join_first(names)} look like splits, but would be trained on"
    return ""


def _held_out_names(names: Collection[str]) -> list[str]:
    """Return the sorted names with a word such as "test" or "val" that other names lack."""
    words = {name: {word.split for word in split_words(name)} for name in names}
    shared = set.intersection(*words.values()) if words else set()
    return sorted(name for name in names if words[name].difference(shared, TRAINS))


def _held_out_classes(classes: Collection[str]) -> list[str]:
    """Return the classes that are named like test_images or test2, but not like test_tube."""
    names = _held_out_names(classes)
    if all(map(split_words, classes)):  # as in cat_train and dog_test
        return names
    has_opposite = any(_INVALID.fullmatch(name) for name in classes)
    return [name for name in names if is_only_a_split(name) and not has_opposite]


def _without_everyday_names(held_out: Sequence[str], train: Sequence[Entry]) -> list[str]:
    """Return the names, except ambiguous ones whose folders are like those of the others."""
    if not held_out:
        return []
    names = {name for entry in train for name in (entry.client, entry.label)}
    has_training_name = any(word.split in TRAINS for name in names for word in split_words(name))
    depths = {entry.file.name.count("/") for entry in train}
    if has_training_name or len(depths) > 1:
        return list(held_out)
    return [name for name in held_out if not _EVERYDAY_NAME.fullmatch(name)]


def _twins_warning(train: Sequence[Entry]) -> str:
    """Return a warning about two clients, or else two classes, that are twins, or ""."""
    if pair := _twin_clients({entry.client for entry in train}):
        return _trained_on_warning("clients", join_first(pair))
    if pair := _twin_classes({entry.label for entry in train}):
        return _trained_on_warning("classes", join_first(pair))
    return ""


def _twin_clients(names: Collection[str]) -> list[str]:
    """Return two clients that are twins, such as north and north_test, or []."""
    # `_twins` needs the split to be a word of its own. `twins_within_words` finds the twins in
    # which it is not, such as northtrain and northtest.
    return _twins(names) or twins_within_words(names)


def _twin_classes(names: Collection[str]) -> list[str]:
    """Return two classes that are twins, such as cat_train and cat_test, or [].

    Unlike for clients, both names must state a split, because tube and test_tube are plausible
    classes.
    """
    return _twins(_with_split_word(names)) or twins_within_words(names)


def _trained_on_warning(noun: str, names: str) -> str:
    return f"these names look like splits, but are read as {noun} and trained on: {names}"


def _with_split_word(names: Collection[str]) -> list[str]:
    """Return the sorted names that contain a split word, such as "train", "test" or "val".

    A name that all files share cannot separate splits, so a single name gives [].
    """
    if len(names) <= 1:
        return []
    return sorted(name for name in names if split_words(name))


def _twins(names: Collection[str]) -> list[str]:
    """Return a training name and a test name that differ only in their split word, or []."""
    # Each name's stem is what remains without its last split word and without separators. For
    # example, north, north_train and North-test all have the stem "north". A name without a split
    # word counts as a training name.
    train_name_by_stem: dict[str, str] = {}
    test_name_by_stem: dict[str, str] = {}
    for name in sorted(names):
        remainder = name
        is_test_name = False
        if words := split_words(name):
            # A match has the word itself in `split`, and the rest in `before` and `after`.
            last = words[-1]
            remainder = last.before + last.after
            is_test_name = last.split not in TRAINS  # `TRAINS` has "train" and "training".
        stem = re.sub(r"[\W_]", "", remainder.lower())
        if is_test_name:
            test_name_by_stem[stem] = name
        else:
            train_name_by_stem[stem] = name
    for stem, test_name in test_name_by_stem.items():
        if stem in train_name_by_stem:
            return [train_name_by_stem[stem], test_name]
    return []


def _file_names_show_splits(entries: Sequence[Entry]) -> bool:
    """Return whether both a training word and a test word occur in the names of the files."""
    file_names = (entry.file.name.rpartition("/")[2] for entry in entries)
    return names_both_splits("\n".join(file_names))


@contextmanager
def offering_layouts(files: Sequence[File], kind: Kind) -> Iterator[None]:
    """Turn a `LayoutError` into a `BadDataError` that lists the patterns that fit the files."""
    try:
        yield
    except LayoutError as error:
        raise BadDataError(f"{error}{offer(files, kind)}") from None


def offer(files: Sequence[File], kind: Kind) -> str:
    """Return the end of an error message that lists the patterns that fit the files, or ""."""
    # `fitting_layouts` returns some patterns under which the files would form a valid dataset.
    patterns = fitting_layouts(files, kind) if files else []
    # `as_settings` formats patterns as "data.layout=A or data.layout=B".
    return f"; the files fit {as_settings(patterns)}" if patterns else ""


def read_samples(assignment: Assignment, reader: Reader) -> Tables:
    """Read the training and test sets of a dataset with one sample or text per file."""

    def read_split(entries: Sequence[Entry]) -> RawSplit:
        split, file_of_sample = reader(entries)
        split = _with_path_columns(split, [entries[index] for index in file_of_sample])
        names = [entry.client for entry in entries]
        if not any(names):
            return split
        # `client_ids` converts names that are all numbers to integers, so that 2 sorts before 10.
        clients = client_ids(names) if assignment.numeric_clients else np.array(names)
        return replace(split, clients=clients[file_of_sample])

    def read_validation(entries: Sequence[Entry]) -> RawSplit:
        check_complete(entries, CLIENT)
        return read_split(entries)

    train, test = assignment.splits()
    # `describe` attaches the assignment's pattern and its note for the user to the training set.
    train_split = assignment.describe(read_split(train))
    test_split = read_split(test) if test else None
    return assignment.with_validation(train_split, read_validation), test_split


def _with_path_columns(split: RawSplit, entries: Sequence[Entry]) -> RawSplit:
    """Add the parts of each sample's path as columns, which `data.group_by` can combine."""
    import pyarrow as pa

    others = split._other_columns
    columns = {} if others is None else {name: others[name] for name in others.column_names}
    columns = path_columns(entry.file.name for entry in entries) | columns
    has_groups = any(entry.group for entry in entries)
    for role in ("group", "client", "label") if has_groups else ():
        values = [getattr(entry, role) for entry in entries]
        if any(values):
            columns[role] = values
    return replace(split, _other_columns=pa.table(columns), _has_path_columns=has_groups)
