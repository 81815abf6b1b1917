"""Guess the split and the client of each table in a folder that has no `data.layout`.

The guess is an `Assignment`, which has one `Entry` per file. Each entry also has the `data.layout`
pattern that describes its path, such as {client}/{split}.csv, so that messages can show how the
path was read.

Do not add further guesses: for every other layout, `roles` suggests patterns to the user.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from fedscale.data.custom.folders.fitting_layouts import stem_and_extension
from fedscale.data.custom.folders.layout import (
    CLIENT,
    SPLIT,
    Assignment,
    Doubt,
    Entry,
    LayoutError,
    literal,
)
from fedscale.data.custom.folders.listing import File
from fedscale.data.custom.folders.split_names import split_words, whole_split
from fedscale.data.custom.table import TRAINS, join_first

_STARTS_WITH_SPLIT = f"{SPLIT}*"
"""The pattern of a table whose file name starts with its split, as train.csv and test-0.csv do."""


def guess_tables(files: Sequence[File]) -> Assignment:
    """Guess the split and the client of each table or array file.

    The forms are CLIENT.csv, CLIENT/train.csv, train/CLIENT.csv, CLIENT_train.csv and train-0.csv.

    Raises:
        LayoutError: some files belong to no split although others do, or none is for training.
    """
    entries = [_table_entry(file) for file in files]
    # A single file is the training set, unless its name starts with a split, as test-0.csv does.
    if len(entries) == 1 and not entries[0].pattern.endswith(_STARTS_WITH_SPLIT):
        pattern = literal(files[0].name)  # This pattern matches the file's own name.
        # `TRAINS` lists the names of the training split, and `TRAINS[0]` is "train".
        return Assignment([Entry(files[0], TRAINS[0], client="", label="", pattern=pattern)])
    no_split = [entry.file.name for entry in entries if not entry.split]
    has_training_split = any(entry.split in TRAINS for entry in entries)
    if has_training_split and no_split:
        raise LayoutError(
            f"the file {join_first(no_split)} belongs to neither the training nor the test set; "
            "start its name with 'train' or 'test', or remove it from the folder"
        )
    all_have_a_split = not no_split
    if all_have_a_split and not has_training_split:  # All files are test or validation files.
        raise LayoutError(
            f"the folder has no training table, only {join_first([file.name for file in files])}; "
            "add a file whose name starts with 'train', such as train.csv"
        )
    # The files that name no split are the training set.
    entries = [entry._replace(split=entry.split or TRAINS[0]) for entry in entries]
    guess = Assignment(entries, doubt=_doubt_about_tables(entries, has_training_split))
    clients = {entry.client for entry in entries if entry.split in TRAINS}
    return guess if len(clients) > 1 else without_clients(guess)


def _table_entry(file: File) -> Entry:
    """Return the split and the client that a table's path names, and the path's pattern.

    For example, eu/north_train.csv has the split "train", the client "eu/north" and the pattern
    {client}/{client}_{split}.csv. The split is "" if the path names none.
    """
    *folders, name = file.name.split("/")
    stem, extension = stem_and_extension(name)
    # `whole_split` gives the split that a whole name denotes, or "". Every other folder is a part
    # of the client's name. `literal` gives the pattern that matches a fixed name.
    pattern_parts = [literal(folder) if whole_split(folder) else CLIENT for folder in folders]
    client_parts = [folder for folder in folders if not whole_split(folder)]
    # These are the words in the stem that denote a split, each with the text `before` it.
    words = split_words(stem)
    split = ""
    if words and words[0].is_prefix:  # train.csv, train-0.csv
        split = words[0].split
        pattern_parts.append(_STARTS_WITH_SPLIT)
    elif words and words[-1].is_suffix:  # CLIENT_train.csv, where `before` is "CLIENT_"
        split = words[-1].split
        separator = words[-1].before[-1]
        client_parts.append(words[-1].before[:-1])
        pattern_parts.append(CLIENT + literal(separator) + SPLIT + literal(extension))
    else:  # CLIENT.csv, train/CLIENT.csv
        client_parts.append(stem)
        pattern_parts.append(CLIENT + literal(extension))
        split_depths = [depth for depth, folder in enumerate(folders) if whole_split(folder)]
        if split_depths:  # The innermost folder that names a split decides.
            split = whole_split(folders[split_depths[-1]])
            pattern_parts[split_depths[-1]] = SPLIT
    client = "/".join(client_parts)
    return Entry(file, split, client, label="", pattern="/".join(pattern_parts))


def _doubt_about_tables(entries: Sequence[Entry], has_training_split: bool) -> Doubt | None:
    """Return a doubt that names the files whose split may have been misread, if there are any.

    For example, val_thorens.csv is read as validation data, but Val Thorens may be a client.
    `has_training_split` says whether the path of any file names the training split.
    """
    training_clients = {entry.client for entry in entries if entry.split in TRAINS}
    doubtful = [
        f"{entry.file.name} is read as a {entry.split} file"
        for entry in entries
        if not _is_split_credible(entry, has_training_split, training_clients)
    ]
    return Doubt(join_first(doubtful)) if doubtful else None


def _is_split_credible(entry: Entry, has_training_split: bool, training_clients: set[str]) -> bool:
    """Return whether something confirms the split of a table, and no folder contradicts it."""
    *folders, name = entry.file.name.split("/")
    folder_splits = [whole_split(folder) for folder in folders if whole_split(folder)]
    if folder_splits:
        # The folders must agree on whether the file is for training. In train/val_thorens.csv, for
        # example, the folder contradicts the file's name.
        is_training = entry.split in TRAINS
        return all((split in TRAINS) == is_training for split in folder_splits)
    if has_training_split:  # The dataset names its training files, and so uses splits in its names.
        return True
    if whole_split(name.partition(".")[0]):  # The whole stem is a split, as in val.csv.
        return True
    return entry.client in training_clients  # For example, north.csv confirms north_test.csv.


def without_clients(guess: Assignment) -> Assignment:
    """Return a guess in whose patterns {client} is replaced by *, so {client}.csv becomes *.csv.

    The user is shown these patterns, which must not suggest clients if the paths define none. The
    entries' other fields stay as they are.
    """
    entries = [
        entry._replace(pattern=entry.pattern.replace(CLIENT, "*")) for entry in guess.entries
    ]
    return replace(guess, entries=entries)
