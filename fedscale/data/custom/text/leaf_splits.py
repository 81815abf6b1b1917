"""Guess which JSON files of a LEAF dataset are for training and which are for testing.

LEAF's preprocessing scripts leave several copies of the samples in a dataset's folder, one per
stage, so only some files are read. The guess also gives each file the `data.layout` pattern that
describes its path.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import NamedTuple

from fedscale.data.custom.folders.layout import SPLIT, Assignment, Entry, literal
from fedscale.data.custom.folders.listing import File, choose_splits, split_files
from fedscale.data.custom.folders.split_names import split_words
from fedscale.data.custom.table import (
    LAYOUT_REVISION,
    REVISION,
    TESTS,
    TRAINS,
)

STAGES = ("rem_user_data", "sampled_data", "all_data")
"""The output folders of the stages of LEAF's preprocessing scripts, latest stage first.

Each holds a copy of the samples before they are split into training and test sets.
"""


def guess_splits(files: Sequence[File]) -> Assignment:
    """Assign the files to the training and test splits by their paths."""
    train, test, revision = _choose_files(files)
    # `_choose_files` may shorten the name train/a.json to a.json. The pattern needs the whole name,
    # so each chosen file is looked up again by its full path, which is unchanged.
    file_by_path = {file.path: file for file in files}
    entries = []
    # The first items of `TRAINS` and `TESTS` are the standard names "train" and "test".
    for split, chosen_files in ((TRAINS[0], train), (TESTS[0], test)):
        for chosen in chosen_files:
            file = file_by_path[chosen.path]
            pattern = _path_pattern(file.name, marks_split=bool(test))
            # The path names no client and no label, because these are inside the file.
            entries.append(Entry(file, split, client="", label="", pattern=pattern))
    return Assignment(entries, revision=revision)


class _ChosenFiles(NamedTuple):
    train: list[File]
    test: list[File]
    revision: int
    """The number with which this choice of files marks the dataset's hash, or 0."""


def _choose_files(files: Sequence[File]) -> _ChosenFiles:
    """Choose the training files and any test files by the first of three rules that applies."""
    # 1. Top-level names such as train/ and test.json give the splits. If there are no such names,
    # `split_files` returns all files as `train`.
    train, test = split_files(files)
    if test:
        return _ChosenFiles(train, test, revision=0)

    # 2. A word anywhere in the paths gives the splits, as in data/all_data_test_9.json.
    by_word: dict[str, list[File]] = {}
    for file in files:
        by_word.setdefault(split_of(file), []).append(file)
    # `choose_splits` picks the words for the two splits, and prefers "test" to "val", for example.
    # It returns "" for an absent split.
    train_word, test_word, _ = choose_splits(by_word)
    if train_word and test_word:
        return _ChosenFiles(by_word[train_word], by_word[test_word], REVISION)

    # 3. There is no test split. Several stages may hold the same samples, so only one is read.
    latest = _latest_stage(train)
    leaves_out_files = len(latest) < len(train)
    return _ChosenFiles(latest, [], LAYOUT_REVISION if leaves_out_files else 0)


def _latest_stage(files: list[File]) -> list[File]:
    """Return the files of the latest stage of LEAF's scripts, or all files if there is no stage."""
    for stage in (*TRAINS, *STAGES):  # A training folder comes from the very last stage.
        if in_stage := [file for file in files if stage in folders_of(file)]:
            return in_stage
    return files


def _path_pattern(name: str, marks_split: bool) -> str:
    """Return a value of `data.layout` that matches a file's relative path.

    Numbers become *. With `marks_split`, the last word that names a split becomes {split}. For
    example, all_data_0_train_9.json gives all_data_*_{split}_*.json.
    """

    def with_wildcards(text: str) -> str:
        # `literal` puts * in place of the characters that have a meaning in patterns.
        return re.sub(r"\d+", "*", literal(text))

    if marks_split and (words := split_words(name)):
        last_word = words[-1]
        return with_wildcards(last_word.before) + SPLIT + with_wildcards(last_word.after)
    return with_wildcards(name)


def folders_of(file: File) -> set[str]:
    """Return the folders in a file's relative path, such as {"data", "train"}."""
    return set(file.name.split("/")[:-1])


def split_of(file: File) -> str:
    """Return the split in a path such as data/train/a.json or all_data_train_9.json, or ""."""
    words = split_words(file.name)  # the words such as "train" and "test", from left to right
    return words[-1].split if words else ""
