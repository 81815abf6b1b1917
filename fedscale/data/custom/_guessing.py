"""Guess the roles of a folder's names when `data.layout` does not state them.

The roles of a file are its split, its client and its class. A guess is an `Assignment`, which has
one `Entry` with these roles per file. Each entry also has the `data.layout` pattern that describes
its path, such as {client}/{label}/*, so that messages can show how the path was read.

`guess_tables` handles tables, and `guess_samples` handles folders with one image or text per file.
The hard case of the latter is OUTER/INNER/FILE, which may mean SITE/CLASS/FILE or
CLASS/SUBFOLDER/FILE. A site is a client that the data itself defines, such as a hospital or an
image domain; such clients are also called natural.

These guesses exist so that folders are read as in earlier releases. Do not add further guesses:
for every other layout, `_roles` suggests patterns to the user.
"""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import lru_cache
from typing import NamedTuple

import numpy as np

from fedscale.data.custom import delimited
from fedscale.data.custom._joining import client_ids
from fedscale.data.custom._layout import (
    CLIENT,
    LABEL,
    SPLIT,
    Assignment,
    Entry,
    LayoutError,
    literal,
)
from fedscale.data.custom._split_names import split_words, whole_split
from fedscale.data.custom.listing import (
    CLIENTS_FOLDER,
    File,
    paths_of,
    split_files,
    strip_enclosing_folders,
)
from fedscale.data.custom.table import LAYOUT_REVISION, NO_CLIENTS, TESTS, TRAINS, join_first

LEVELS = ("1", "2")
"""The values of `data.client` that say which folder level holds the clients."""
IMAGE_FOLDERS = {"images", "image", "img", "imgs"}
"""The names of inner folders that say nothing about an image's class or client."""
_CLIENTS_NAME = CLIENTS_FOLDER.strip("/")
_SYNONYMS = {"training": "train", "testing": "test", "validation": "val", "valid": "val"}
_SITE = re.compile(
    r"(client|site|hospital|cent(er|re)|domain|silo|node|party|institution)(\d.*|[\W_].+)", re.I
)
"""Matches names that suggest a site, such as client3 or hospital_north."""
_RECORDING = re.compile(
    r"(clip|vid(eo)?|seq(uence)?|take|session|scan|slide|study|series|case|patient|subject|batch)"
    r"([\W_]*\d.*|[\W_][a-z]\d*)|clip[\W_].+",
    re.I,
)
"""Matches names that are unlikely to be classes, such as clip_3 or patient07."""
_LIST = re.compile(r"(.+)_(train|test)\.txt")
"""Matches files such as DomainNet's clipart_train.txt, which list a domain's images in a split."""
_STARTS_WITH_SPLIT = f"{SPLIT}*"
"""The pattern of a table whose file name starts with its split, as train.csv and test-0.csv do."""


def guess_tables(files: Sequence[File]) -> Assignment:
    """Guess the split and the client of each table or array file.

    The forms are CLIENT.csv, CLIENT/train.csv, train/CLIENT.csv, CLIENT_train.csv and train-0.csv.

    Raises:
        LayoutError: some files belong to no split although others do, or none is for training.
    """
    entries = [_locate_table(file) for file in files]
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
    guess = Assignment(entries, doubt=_doubtful_tables(entries, has_training_split))
    clients = {entry.client for entry in entries if entry.split in TRAINS}
    return guess if len(clients) > 1 else without_clients(guess)


def without_clients(guess: Assignment) -> Assignment:
    """Return a guess in whose patterns {client} is replaced by *, so {client}.csv becomes *.csv.

    The user is shown these patterns, which must not suggest clients if the paths define none. The
    entries' other fields stay as they are.
    """
    entries = [
        entry._replace(pattern=entry.pattern.replace(CLIENT, "*")) for entry in guess.entries
    ]
    return replace(guess, entries=entries)


def _locate_table(file: File) -> Entry:
    """Return the split and the client that a table's path names, and the path's pattern.

    For example, eu/north_train.csv has the split "train", the client "eu/north" and the pattern
    {client}/{client}_{split}.csv. The split is "" if the path names none.
    """
    *folders, name = file.name.split("/")
    stem = name[: name.lower().rindex(delimited.file_extension(name))]
    extension = literal(name[len(stem) :])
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
        pattern_parts.append(CLIENT + literal(separator) + SPLIT + extension)
    else:  # CLIENT.csv, train/CLIENT.csv
        client_parts.append(stem)
        pattern_parts.append(CLIENT + extension)
        split_depths = [depth for depth, folder in enumerate(folders) if whole_split(folder)]
        if split_depths:  # The innermost folder that names a split decides.
            split = whole_split(folders[split_depths[-1]])
            pattern_parts[split_depths[-1]] = SPLIT
    client = "/".join(client_parts)
    return Entry(file, split, client, label="", pattern="/".join(pattern_parts))


def _doubtful_tables(entries: Sequence[Entry], has_training_split: bool) -> str:
    """Return a warning about the files whose split may have been misread, or "" if there are none.

    For example, val_thorens.csv is read as validation data, but Val Thorens may be a client.
    `has_training_split` says whether the path of any file names the training split.
    """
    training_clients = {entry.client for entry in entries if entry.split in TRAINS}
    doubtful = [
        f"{entry.file.name} is read as a {entry.split} file"
        for entry in entries
        if not _is_split_credible(entry, has_training_split, training_clients)
    ]
    return join_first(doubtful)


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


class _Path(NamedTuple):
    """What the folders above a file say before its client and its class are known.

    The images of one folder have equal paths. The examples below are for north/train/cat/1.png.

    Attributes:
        split: the split that the path names, or "". In the example, it is "train".
        folders: the folders that may be clients or classes, which are ("north", "cat").
        split_depth: how many of those lie above the split's folder. Only north does, so it is 1.
        in_clients: whether the file lies below the folder clients/.
        parts: the pattern of each folder and of the file's name, ("", "{split}", "", "*"). The
            roles of north and cat are still unknown, so each leaves a gap that `_pattern` fills.
    """

    split: str
    folders: tuple[str, ...]
    split_depth: int
    in_clients: bool
    parts: tuple[str, ...]


_Located = tuple[File, _Path]
"""A file with its parsed path."""


@lru_cache(maxsize=256)  # The files are sorted, so those of one folder follow each other.
def _parse_folder(name: str) -> _Path:
    """Parse the folder part of a file's name, such as "north/train/cat"."""
    split = ""
    split_depth = 0
    in_clients = False
    folders: list[str] = []
    parts = []
    for folder in name.split("/") if name else ():
        if not split and (word := whole_split(folder)):
            # Only the outermost folder that is named like a split counts as one.
            split = _SYNONYMS.get(word, word)
            split_depth = len(folders)
            parts.append(SPLIT)
        elif folder == _CLIENTS_NAME and not in_clients and not folders:
            # The folder clients/ counts only once, and only above all clients and classes.
            in_clients = True
            parts.append(folder)
        elif folder.lower() in IMAGE_FOLDERS and (split or folders):
            # A folder such as images/ has no role if it lies below a split, a client or a class.
            parts.append(folder)
        else:
            folders.append(folder)
            parts.append("")
    return _Path(split, tuple(folders), split_depth, in_clients, (*parts, "*"))


def _parse(file: File) -> _Path:
    """Parse a file's folders. A text may also have its split as its name, as test.txt has."""
    folder, _, name = file.name.rpartition("/")
    path = _parse_folder(folder)
    # The last four characters are split off to see whether they are ".txt".
    stem = name[:-4]
    extension = name[-4:]
    if path.split or extension.lower() != ".txt":
        return path
    word = whole_split(stem)
    if not word:
        return path
    parts = (*path.parts[:-1], SPLIT + extension)
    return path._replace(
        split=_SYNONYMS.get(word, word), split_depth=len(path.folders), parts=parts
    )


def enclosing_pattern(files: Sequence[File], inside: Sequence[File]) -> str:
    """Return the pattern of the outer folders that enclose all `files`, such as "pets/".

    `inside` holds the same files after `strip_enclosing_folders` has removed those folders from
    their names, so that pets/cat/1.png has become cat/1.png.
    """
    return literal(files[0].name.removesuffix(inside[0].name)) if files else ""


# These are the values of `_Reading.client_level`.
_NO_LEVEL = 0
"""Neither the outer nor the inner folders are chosen as the clients.

The outer folders are then the classes, as in cat/1.png. A path such as clients/north/cat/1.png
still has a client, because the folder clients/ marks it without any choice of a level.
"""
_OUTER = 1
"""The outer folders are the clients, as in north/cat/1.png. This is `data.client=1`."""
_INNER = 2
"""The inner folders are the clients, as in cat/north/1.png. This is `data.client=2`."""


class _Reading(NamedTuple):
    """An interpretation of OUTER/INNER/FILE, which says which folders are clients.

    Attributes:
        client_level: `_NO_LEVEL`, `_OUTER` or `_INNER`.
        two_readings: whether the folders are ambiguous, so that the level depends on the run. It is
            `_OUTER` if the run asks for natural clients, and `_NO_LEVEL` otherwise.
        disputed: whether the level is `_OUTER` in every run, although the outer folders are not
            named like sites. Some releases took them for classes, so the user is warned.
    """

    client_level: int
    two_readings: bool = False
    disputed: bool = False


def guess_samples(
    samples: Sequence[File], files: Sequence[File], client: str, natural: bool, texts: bool = False
) -> tuple[Assignment, bool]:
    """Guess the split, client and class of each image or text.

    Return the guess, and whether the layout is plain. The plain layouts are CLASS/FILE and
    clients/CLIENT/CLASS/FILE, optionally under train/ and test/. They are validated further by the
    code that reads the files.

    Args:
        samples: the image or text files.
        files: all files of the dataset.
        client: the value of `data.client`: a folder level, "none", or "" to detect the clients.
        natural: whether the run asks for natural clients, which decides how A/B/FILE is read.
        texts: whether samples may lack a class.

    Raises:
        LayoutError: some files do not fit the layout of the others.
    """
    inside = strip_enclosing_folders(samples)
    prefix = enclosing_pattern(samples, inside)
    # Some datasets list the samples of each split in text files. For any other dataset, both of
    # these results are empty.
    split_by_name, list_paths = listed_splits(inside, files)
    located = _locate_samples(inside, split_by_name)
    # This counts the training files of each path. `TESTS` names the test and validation splits.
    training = Counter(path for _, path in located if path.split not in TESTS)
    is_valid_for_folders = client in ("", *LEVELS, NO_CLIENTS)
    if not training or not is_valid_for_folders:  # There is nothing to guess from.
        return Assignment(_plain_entries(inside, prefix, texts)), True

    # First, decide which folders are the clients.
    if client in LEVELS:
        reading = _Reading(client_level=int(client))
    elif client == NO_CLIENTS:
        reading = _Reading(client_level=_NO_LEVEL)
    elif list_paths:  # The lists name the outer folders as domains.
        reading = _Reading(client_level=_OUTER)
    else:
        reading = _choose_reading(located, training, natural)

    # Then give each file its roles under that reading.
    level = reading.client_level
    is_plain = level == _NO_LEVEL and not _have_inner_splits({path for _, path in located})
    if is_plain:
        guess = Assignment(_plain_entries(inside, prefix, texts))
    else:
        guess = Assignment(
            _nested_entries(located, prefix, level, texts),
            revision=_revision(reading),
            level="" if level == _NO_LEVEL else str(level),  # the matching value of `data.client`
            numeric_clients=True,  # Clients that are named by numbers are sorted as numbers.
            lists=list_paths,
        )
    if client:  # The user has chosen the reading, so it is not in doubt.
        return guess, is_plain
    return _with_doubts(guess, training, reading), is_plain


def _locate_samples(samples: Sequence[File], split_by_name: dict[str, str]) -> list[_Located]:
    """Parse the samples' paths, given the splits from the dataset's lists, if it has any.

    With lists, only the listed samples are used, and each gets the split of its list.
    """
    if not split_by_name:
        return [(file, _parse(file)) for file in samples]
    return [
        (file, _parse(file)._replace(split=split_by_name[file.name]))
        for file in samples
        if file.name in split_by_name
    ]


def _with_doubts(guess: Assignment, training: Counter[_Path], reading: _Reading) -> Assignment:
    """Return `guess` with the reasons why its reading, which the user did not choose, may be wrong.

    `training` counts the training files of each path.
    """
    warning, error = _doubts(training, reading)
    return replace(
        guess,
        doubt=warning,  # It becomes a part of the note on how the files were read.
        unclear=error,  # It is raised later, unless the run asks for natural clients.
        two_readings=reading.two_readings,  # The dataset cache then keeps both readings apart.
    )


def _revision(reading: _Reading) -> int:
    """Return the number that enters the dataset's hash if the layout is not plain.

    A stored run is reused only if its dataset has the same hash. Earlier releases misread these
    layouts, so the number changes the hash and keeps their runs from being reused.
    """
    # If the same files can be read in two ways, each reading needs a hash of its own. The reading
    # with clients has `LAYOUT_REVISION`, and the one without clients has the next number.
    is_ambiguous_without_clients = reading.two_readings and reading.client_level == _NO_LEVEL
    return LAYOUT_REVISION + 1 if is_ambiguous_without_clients else LAYOUT_REVISION


def folder_clients(files: Sequence[File], level: int) -> np.ndarray:
    """Return the folder at `level` of each file, not counting splits and folders such as images."""
    names = []
    for file in files:
        folders = _parse(file).folders
        names.append(folders[level - 1] if 0 < level <= len(folders) else "")
    return client_ids(names)


def listed_splits(
    samples: Sequence[File], files: Sequence[File]
) -> tuple[dict[str, str], frozenset[str]]:
    """Take the splits from files such as clipart_train.txt, if they list every domain's images.

    A sample's domain is its top folder. Return the split of each listed sample by name, and the
    paths of the lists. Both are empty unless there are several domains, each with a training list.
    """
    lists = []  # (file, domain, split)
    for file in files:
        if file.name.endswith(".txt") and (match := _LIST.fullmatch(os.path.basename(file.name))):
            lists.append((file, match[1], match[2]))
    if not lists:
        return {}, frozenset()
    domains = {file.name.partition("/")[0] for file in samples}
    listed_domains = {domain for _, domain, split in lists if split == "train"}
    if len(domains) < 2 or not domains <= listed_domains:
        return {}, frozenset()

    splits = {}
    for file, _, split in lists:
        text, _ = delimited.read_text(file.path)
        for line in text.splitlines():
            name = re.sub(r"\s+\d+$", "", line.strip())  # A class number may follow the path.
            splits[name] = split
    listed = {file.name: splits[file.name] for file in samples if file.name in splits}
    if not listed:
        return {}, frozenset()
    return listed, paths_of(file for file, _, _ in lists)


def _choose_reading(
    located: Sequence[_Located], training: Counter[_Path], natural: bool
) -> _Reading:
    """Decide whether the outer folders are sites. `training` counts the files of each path."""
    if all(path.in_clients for path in training):
        if _are_plain_clients(located):  # The folder clients/ suffices, so no level is needed.
            return _Reading(client_level=_NO_LEVEL)
        return _Reading(client_level=_OUTER)  # The outer folders below clients/ are the clients.

    # `nested` counts only the training files that lie at least two folders deep, in OUTER/INNER/.
    nested = Counter({path: count for path, count in training.items() if len(path.folders) > 1})
    are_most_nested = 2 * nested.total() > training.total()
    if not (are_most_nested and _may_be_sites_with_classes(nested)):
        return _Reading(client_level=_NO_LEVEL)

    # Three signs suggest that the outer folders are sites.
    inner_names_recur = _do_inner_names_recur(nested)  # as in north/cat/ and south/cat/
    named_like_sites = all(map(_SITE.fullmatch, _folder_names(nested, 0)))  # as in site1/cat/
    above_splits = all(path.split_depth == 1 for path in nested)  # as in north/train/cat/

    # The first sign together with another one settles the question.
    if inner_names_recur and named_like_sites:
        return _Reading(client_level=_OUTER)
    if inner_names_recur and above_splits:
        return _Reading(client_level=_OUTER, disputed=True)
    # With weaker evidence, the outer folders are sites only if the run asks for natural clients.
    if inner_names_recur or named_like_sites or above_splits:
        return _Reading(client_level=_OUTER if natural else _NO_LEVEL, two_readings=True)
    return _Reading(client_level=_NO_LEVEL)


def _folder_names(paths: Iterable[_Path], index: int) -> list[str]:
    """Return the sorted, distinct names of the outer (index 0), inner (1) or deeper folders."""
    return sorted({path.folders[index] for path in paths if len(path.folders) > index})


def _may_be_sites_with_classes(nested: Counter[_Path]) -> bool:
    """Return whether paths of the form OUTER/INNER/ can mean SITE/CLASS/ at all."""
    outer_names = _folder_names(nested, 0)
    inner_names = _folder_names(nested, 1)
    if len(outer_names) < 2 or len(inner_names) < 2:  # There must be several sites and classes.
        return False
    # If the inner folders are named like sites, as in cat/site1/, the outer ones are the classes.
    return not all(map(_SITE.fullmatch, inner_names))


def _do_inner_names_recur(nested: Counter[_Path]) -> bool:
    """Return whether at least half of the files have an inner name that several outer folders use.

    The name of a class recurs in this way, because several sites have samples of that class.
    """
    pairs = {path.folders[:2] for path in nested}
    # For each inner name, this is the number of outer folders that contain it.
    occurrences = Counter(inner_name for _, inner_name in pairs)
    num_recurring = sum(count for path, count in nested.items() if occurrences[path.folders[1]] > 1)
    return 2 * num_recurring >= nested.total()


def _doubts(training: Counter[_Path], reading: _Reading) -> tuple[str, str]:
    """Return the texts of a warning and of an error that say why a guessed reading may be wrong.

    Either may be "". A guess never has the level `_INNER`, which only the user can choose.
    """
    has_outer_clients = reading.client_level == _OUTER
    has_uncertain_clients = has_outer_clients and (reading.two_readings or reading.disputed)
    if not has_uncertain_clients:
        return _doubtful_classes(training, has_outer_clients), ""

    inner_names = _folder_names(training, 1)
    # `join_first` lists the first four names, as in "a, b, c, d and 2 more".
    outer = join_first(_folder_names(training, 0), 4)
    inner = join_first(inner_names, 4)
    warning = f"the folders {outer} are read as clients, and {inner} as classes"
    error = ""
    # In cat/train/clip_1/, for example, the supposed classes look like recordings of a class.
    if reading.disputed and all(map(_RECORDING.fullmatch, inner_names)):
        error = (
            f"the folders {outer} contain the folders {inner}, so either could be the classes; set "
            "data.client=1 if the outer folders are clients or domains, data.client=2 if the inner "
            "ones are, or data.client=none if the outer ones are classes and there are no clients"
        )
    return warning, error


def _doubtful_classes(training: Counter[_Path], has_outer_clients: bool) -> str:
    """Return a warning if most files lie in several folders below their classes, or else ""."""
    # `_Path.folders` starts with the client in CLIENT/CLASS/ and in clients/CLIENT/CLASS/, so the
    # class comes second. In any other layout, it comes first.
    starts_with_client = has_outer_clients or all(path.in_clients for path in training)
    class_index = 1 if starts_with_client else 0
    deeper = sum(count for path, count in training.items() if len(path.folders) > class_index + 1)
    subfolder_names = _folder_names(training, class_index + 1)
    if 2 * deeper <= training.total() or len(subfolder_names) < 2:
        return ""
    classes = join_first(_folder_names(training, class_index), 4)
    subfolders = join_first(subfolder_names, 4)
    return f"the folders {classes} are read as classes, although they contain {subfolders}"


def _are_plain_clients(located: Sequence[_Located]) -> bool:
    """Return whether the layout is clients/CLIENT/CLASS/FILE, optionally inside split folders."""
    paths = {path for _, path in located}
    # These are the texts that precede "clients/" in the files' names, such as "" or "train/".
    prefixes = {file.name.partition(CLIENTS_FOLDER)[0] for file, _ in located}
    is_clients_at_top = prefixes == {""}
    if is_clients_at_top:
        return not _have_splits_below_clients(paths)
    # Only a split's folder may lie above clients/, as in train/clients/a/cat/1.png.
    in_splits = all(prefix.endswith("/") and whole_split(prefix[:-1]) for prefix in prefixes)
    return in_splits and all(path.in_clients for path in paths)


def _have_splits_below_clients(paths: set[_Path]) -> bool:
    """Return whether folders such as test/ below a top-level clients/ are really splits.

    They may be classes instead, as in clients/a/test/1.png beside clients/a/cat/2.png.
    """
    with_split = [path for path in paths if path.split]
    if len(with_split) == len(paths):  # Every file lies in such a folder.
        return True
    # In clients/a/test/cat/1.png, `folders` has a client and a class, so test/ must be a split.
    return any(len(path.folders) >= 2 for path in with_split)


def _have_inner_splits(paths: set[_Path]) -> bool:
    """Return whether the layout is CLASS/train/FILE and CLASS/test/FILE."""
    splits = {path.split for path in paths}
    are_splits_inside = all(path.split_depth > 0 and not path.in_clients for path in paths)
    return are_splits_inside and TRAINS[0] in splits and len(splits) > 1


def _plain_entries(files: Sequence[File], prefix: str, texts: bool) -> list[Entry]:
    """Assign the files of a plain layout. Texts may lack the class folder.

    `prefix` is the pattern of the enclosing folders, with which each entry's pattern starts.
    """
    # `split_files` returns the training files, and the test files or None. If there are split
    # folders, it removes them from the names, so that train/cat/1.png becomes cat/1.png. The
    # patterns must still include those folders.
    train, test = split_files(files)
    were_names_shortened = train and train[0] not in files
    if were_names_shortened:
        prefix += f"{SPLIT}/"
    # Among images, clients/ is an ordinary class folder unless it holds all training files.
    may_have_clients = texts or all(file.name.startswith(CLIENTS_FOLDER) for file in train)

    @lru_cache(maxsize=256)
    def roles(folder: str) -> tuple[str, str, str]:
        """Return the client, the class and the pattern of the files in a folder."""
        first, *others = folder.split("/")
        is_in_clients = may_have_clients and first.lower() == _CLIENTS_NAME
        if not is_in_clients:  # The layout is CLASS/FILE, or just FILE if `first` is "".
            return "", first, (f"{prefix}{LABEL}/*" if first else f"{prefix}*")
        client = others[0] if others else ""
        label = others[1] if len(others) > 1 else ""
        if not client or not (label or texts):
            form = "CLIENT/FILE.txt" if texts else "CLIENT/CLASS/FILE.png"
            raise LayoutError(
                f"some files in {folder}/ are misplaced; store every file as clients/{form}"
            )
        ending = f"{LABEL}/*" if label else "*"
        return client, label, f"{prefix}{first}/{CLIENT}/{ending}"

    entries = []
    for split, members in ((TRAINS[0], train), (TESTS[0], test or ())):
        for file in members:
            folder = file.name.rpartition("/")[0]
            entries.append(Entry(file, split, *roles(folder)))
    return entries


def _nested_entries(
    located: Sequence[_Located], prefix: str, level: int, texts: bool
) -> list[Entry]:
    """Assign the files of a layout that is not plain.

    Examples are north/cat/1.png at the `level` `_OUTER`, cat/north/1.png at `_INNER`, and
    cat/train/1.png at `_NO_LEVEL`, which has no clients but has its splits inside the classes.
    """
    # If texts have no folders that could be clients, their names are the clients: CLIENT.txt.
    if texts and level == _OUTER and not any(path.folders for _, path in located):
        located = [(file, _named_after(file, path)) for file, path in located]
    paths = {path for _, path in located}
    no_split = [file.name for file, path in located if not path.split]
    if no_split and any(path.split in TRAINS for path in paths):
        raise LayoutError(
            f"{join_first(no_split)} is in neither a train nor a test folder, although other files "
            "are; give every site the same layout"
        )
    assigned = _assign_paths(paths, prefix, level, texts)

    # Only one evaluation split is read. If there are both test/ and val/, for example, test/ is
    # read because it comes first in `TESTS`, and val/ is unused.
    splits = {path.split for path in paths}
    evaluation_splits = [split for split in TESTS if split in splits]
    unused = evaluation_splits[1:]
    # A file with too few folders is an error, unless it belongs to an unused split.
    strays = [
        file.name for file, path in located if assigned[path] is None and path.split not in unused
    ]
    if strays:
        raise LayoutError(
            f"{join_first(strays)} is not inside both a client folder and a class folder; arrange "
            "the files as CLIENT/CLASS/FILE or CLIENT/train/CLASS/FILE"
        )
    return [Entry(file, *fields) for file, path in located if (fields := assigned[path])]


def _assign_paths(
    paths: set[_Path], prefix: str, client_level: int, texts: bool
) -> dict[_Path, tuple[str, str, str, str] | None]:
    """Return each path's (split, client, class, pattern), or None if it has too few folders."""
    training = (path for path in paths if path.split not in TESTS)
    # Texts have no classes if no training path has a folder below its client.
    unlabelled = (
        texts and client_level == _OUTER and all(len(path.folders) < 2 for path in training)
    )
    label_roles = () if unlabelled else (LABEL,)
    # The roles are the placeholders of a path's `folders`, from the outermost to the innermost.
    roles_by_level = {
        _NO_LEVEL: label_roles,
        _OUTER: (CLIENT, *label_roles),
        _INNER: (*label_roles, CLIENT),
    }
    all_roles = roles_by_level[client_level]
    # A test set may lack the clients' folders, as test/cat/1.png does. Its paths have only a class.
    shared_splits = _shared_test_splits(paths, num_class_folders=len(label_roles))
    assigned: dict[_Path, tuple[str, str, str, str] | None] = {}
    for path in paths:
        roles = label_roles if path.split in shared_splits else all_roles
        # An example is {CLIENT: "north", LABEL: "cat"}. Any deeper folders get no role.
        names = dict(zip(roles, path.folders, strict=False))
        if len(names) < len(roles):
            assigned[path] = None
            continue
        split = path.split or TRAINS[0]
        pattern = _pattern(prefix, path.parts, roles)
        assigned[path] = (split, names.get(CLIENT, ""), names.get(LABEL, ""), pattern)
    return assigned


def _shared_test_splits(paths: set[_Path], num_class_folders: int) -> set[str]:
    """Return the test and validation splits whose paths have no folder for a client.

    For example, all clients share test/cat/1.png, although they train on north/train/cat/2.png.
    `num_class_folders` is 1, or 0 for texts without classes.
    """
    divided = set[str]()  # the splits that are divided among the clients
    for path in paths:
        has_only_class = len(path.folders) == num_class_folders  # test/north/cat/ has more.
        has_folder_above_split = path.split_depth > 0  # as in north/test/
        if not has_only_class or has_folder_above_split or path.in_clients:
            divided.add(path.split)
    return set(TESTS) - divided


@lru_cache(maxsize=256)
def _pattern(prefix: str, parts: tuple[str, ...], roles: tuple[str, ...]) -> str:
    """Return a path's pattern. The gaps in `parts` get the `roles` in order, and then *.

    For example, the parts ("", "{split}", "", "*") and the roles ("{client}", "{label}") give
    {client}/{split}/{label}/*.
    """
    remaining = iter(roles)
    names = [part or next(remaining, "*") for part in parts]
    # A final * also matches folders, so the endings */* and images/* are shortened to *.
    while len(names) > 1 and names[-1] == "*" and names[-2].lower() in ("*", *IMAGE_FOLDERS):
        del names[-2]
    return prefix + "/".join(names)


def _named_after(file: File, path: _Path) -> _Path:
    """Return the path of a text whose name, rather than a folder, is its client."""
    stem, extension = os.path.splitext(os.path.basename(file.name))
    return path._replace(folders=(stem,), parts=(*path.parts[:-1], CLIENT + extension))
