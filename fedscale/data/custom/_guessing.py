"""Guess the roles of a folder's names when `data.layout` does not state them.

These guesses keep the readings of earlier releases. Add none: `_roles` offers patterns for every
other layout. A site is any natural client, such as a hospital or an image domain.

The roles of a file are its split, client and class. An `Entry` holds them with the `data.layout`
pattern that describes the path, such as {client}/{label}/*, and an `Assignment` holds all entries.
`TRAINS` and `TESTS` list the names of the splits, starting with "train" and "test".

`guess_tables` handles tables, and `guess_samples` folders with one image or text per file. The hard
case of the latter is OUTER/INNER/FILE, which may mean SITE/CLASS/FILE or CLASS/SUBFOLDER/FILE. A
"reading" is one such interpretation. `_parse` divides each path, `_choose_reading` finds the
clients' folder level, `_plain_entries` or `_site_entries` assigns the roles, and `_doubts` explains
why they may be wrong.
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
_RECORDING = re.compile(
    r"(clip|vid(eo)?|seq(uence)?|take|session|scan|slide|study|series|case|patient|subject|batch)"
    r"([\W_]*\d.*|[\W_][a-z]\d*)|clip[\W_].+",
    re.I,
)
"""Matches names such as clip_3 or patient07, which are hardly classes; see `_doubts`."""
_LIST = re.compile(r"(.+)_(train|test)\.txt")
"""Matches the name of a list of a domain's images, as in DomainNet."""


def guess_tables(files: Sequence[File]) -> Assignment:
    """Guess the split and the client of each table or array file.

    The forms are CLIENT.csv, CLIENT/train.csv, train/CLIENT.csv, CLIENT_train.csv and train-0.csv.

    Raises:
        LayoutError: some files belong to no split although others do, or none is for training.
    """
    entries = [_locate_table(file) for file in files]
    # A single file is the training set, unless its name starts with a split.
    if len(entries) == 1 and not entries[0].pattern.endswith(f"{SPLIT}*"):
        return Assignment([Entry(files[0], TRAINS[0], "", "", literal(files[0].name))])
    no_split = [entry.file.name for entry in entries if not entry.split]
    has_training_split = any(entry.split in TRAINS for entry in entries)
    if has_training_split and no_split:
        raise LayoutError(
            f"the file {join_first(no_split)} belongs to neither the training nor the test set; "
            "start its name with 'train' or 'test', or remove it from the folder"
        )
    if not has_training_split and not no_split:  # Every file names a test or validation split.
        raise LayoutError(
            f"the folder has no training table, only {join_first([file.name for file in files])}; "
            "add a file whose name starts with 'train', such as train.csv"
        )
    entries = [entry._replace(split=entry.split or TRAINS[0]) for entry in entries]
    guess = Assignment(entries, doubt=_doubtful_tables(entries, has_training_split))
    clients = {entry.client for entry in entries if entry.split in TRAINS}
    return guess if len(clients) > 1 else without_clients(guess)


def without_clients(guess: Assignment) -> Assignment:
    """Return a guess whose pattern says that the file names do not define the clients."""
    entries = [
        entry._replace(pattern=entry.pattern.replace(CLIENT, "*")) for entry in guess.entries
    ]
    return replace(guess, entries=entries)


def _locate_table(file: File) -> Entry:
    """Return the split and the client that a table's path names, and the path's pattern."""
    *folders, name = file.name.split("/")
    stem = name[: name.lower().rindex(delimited.file_extension(name))]
    extension = literal(name[len(stem) :])
    # `whole_split` gives the split that a name denotes, or "". `literal` gives a name's pattern.
    parts = [literal(folder) if whole_split(folder) else CLIENT for folder in folders]
    client = [folder for folder in folders if not whole_split(folder)]
    words = split_words(stem)
    split = ""
    if words and words[0].is_prefix:  # train.csv, train-0.csv
        split = words[0].split
        parts.append(f"{SPLIT}*")
    elif words and words[-1].is_suffix:  # CLIENT_train.csv
        split = words[-1].split
        separator = words[-1].before[-1]
        client.append(words[-1].before[:-1])
        parts.append(CLIENT + literal(separator) + SPLIT + extension)
    else:  # CLIENT.csv, train/CLIENT.csv
        client.append(stem)
        parts.append(CLIENT + extension)
        if depths := [depth for depth, folder in enumerate(folders) if whole_split(folder)]:
            split = whole_split(folders[depths[-1]])
            parts[depths[-1]] = SPLIT
    return Entry(file, split, "/".join(client), "", "/".join(parts))


def _doubtful_tables(entries: Sequence[Entry], has_training_split: bool) -> str:
    """Describe the files, such as val_thorens.csv, whose split may be a part of a client's name.

    `has_training_split` says whether the training files are named as such.
    """
    clients = {entry.client for entry in entries if entry.split in TRAINS}
    doubtful = []
    for entry in entries:
        *folders, name = entry.file.name.split("/")
        is_training = entry.split in TRAINS
        folder_splits = [whole_split(folder) for folder in folders if whole_split(folder)]
        contradicted = any((split in TRAINS) != is_training for split in folder_splits)
        confirmed = has_training_split or folder_splits or whole_split(name.partition(".")[0])
        if contradicted or not (confirmed or entry.client in clients):
            doubtful.append(f"{entry.file.name} is read as a {entry.split} file")
    return join_first(doubtful)


class _Path(NamedTuple):
    """The folders above a file, divided into its split and those that may be clients or classes.

    For north/train/cat/1.png, the split is "train", `folders` is ("north", "cat"), `split_depth` is
    1, and `parts` is ("", "{split}", "", "*").

    Attributes:
        folders: the folders that may be clients or classes. Their levels count from 1.
        split_depth: how many of those lie above the split's folder.
        in_clients: whether the path has the folder clients/.
        parts: the pattern of each folder and of the file's name; "" for those in `folders`.
    """

    split: str
    folders: tuple[str, ...]
    split_depth: int
    in_clients: bool
    parts: tuple[str, ...]


_Located = tuple[File, _Path]


@lru_cache(maxsize=256)  # The files are sorted, so those of one folder follow each other.
def _parse_folder(name: str) -> _Path:
    split = ""
    split_depth = 0
    in_clients = False
    folders: list[str] = []
    parts = []
    for folder in name.split("/") if name else ():
        if not split and (word := whole_split(folder)):
            split = _SYNONYMS.get(word, word)
            split_depth = len(folders)
            parts.append(SPLIT)
        elif not (in_clients or folders) and folder == _CLIENTS_NAME:
            in_clients = True
            parts.append(folder)
        elif folder.lower() in IMAGE_FOLDERS and (split or folders):
            parts.append(folder)
        else:
            folders.append(folder)
            parts.append("")
    return _Path(split, tuple(folders), split_depth, in_clients, (*parts, "*"))


def _parse(file: File) -> _Path:
    """Parse a file's folders. A text may also have its split as its name, as test.txt has."""
    folder, _, name = file.name.rpartition("/")
    path = _parse_folder(folder)
    stem = name[:-4]  # Only the four characters of ".txt" matter as an extension.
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


@lru_cache(maxsize=256)
def _pattern(prefix: str, parts: tuple[str, ...], roles: tuple[str, ...]) -> str:
    """Return a path's pattern. The gaps in `parts` get the `roles` in order, and then *."""
    remaining = iter(roles)
    names = [part or next(remaining, "*") for part in parts]
    while len(names) > 1 and names[-1] == "*" and names[-2].lower() in ("*", *IMAGE_FOLDERS):
        del names[-2]  # A final * also matches folders.
    return prefix + "/".join(names)


def enclosing_pattern(files: Sequence[File], inside: Sequence[File]) -> str:
    """Return the pattern of the folders that `strip_enclosing_folders` removed from `files`."""
    return literal(files[0].name.removesuffix(inside[0].name)) if files else ""


def guess_samples(
    samples: Sequence[File], files: Sequence[File], client: str, natural: bool, texts: bool = False
) -> tuple[Assignment, bool]:
    """Guess the split, client and class of each image or text. Also return if the layout is plain.

    The plain layouts are CLASS/FILE and clients/CLIENT/CLASS/FILE, optionally under train/ and
    test/. Their readers check them.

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
    listed, lists = listed_splits(inside, files)
    located = [(file, _parse(file)) for file in inside if not listed or file.name in listed]
    if listed:
        located = [(file, path._replace(split=listed[file.name])) for file, path in located]
    # The number of training files in each folder.
    training = Counter(path for _, path in located if path.split not in TESTS)
    if not training or client not in ("", *LEVELS, NO_CLIENTS):
        return Assignment(_plain_entries(inside, prefix, texts)), True

    if client in LEVELS:
        reading = _Reading(client_level=int(client))
    elif client == NO_CLIENTS:
        reading = _Reading(client_level=0)
    elif lists:  # The lists name the outer folders as domains.
        reading = _Reading(client_level=1)
    else:
        reading = _choose_reading(located, training, natural)
    level = reading.client_level
    is_plain = not level and not _have_inner_splits({path for _, path in located})
    if is_plain:
        guess = Assignment(_plain_entries(inside, prefix, texts))
    else:
        # The revision enters the dataset's hash, so runs on an earlier misreading are not reused.
        revision = LAYOUT_REVISION
        if reading.two_readings and not level:
            revision += 1  # Releases that refused this folder gave its other reading the same hash.
        guess = Assignment(
            _site_entries(located, prefix, level, texts),
            revision=revision,
            level=str(level) if level else "",
            numeric_clients=True,
            lists=lists,
        )
    if not client:
        doubt, unclear = _doubts(training, reading)
        guess = replace(guess, doubt=doubt, unclear=unclear, two_readings=reading.two_readings)
    return guess, is_plain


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

    Return the split of each listed sample by name, and the paths of the lists.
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


class _Reading(NamedTuple):
    """Which folders are read as clients.

    Attributes:
        client_level: 1 for the outer folders, or 2 for the inner ones. 0 leaves the outer folders
            to be classes, or to the plain layout clients/CLIENT/CLASS/FILE.
        two_readings: whether the level depends on the run's request for natural clients.
        disputed: whether some releases took the outer folders for classes, and others for sites.
    """

    client_level: int
    two_readings: bool = False
    disputed: bool = False


def _choose_reading(
    located: Sequence[_Located], training: Counter[_Path], natural: bool
) -> _Reading:
    """Decide whether the outer folders are sites. `training` counts the files of each path."""
    if all(path.in_clients for path in training):
        return _Reading(client_level=0 if _are_plain_clients(located) else 1)

    # Sites need most files to lie in OUTER/INNER/, with several names at both levels.
    nested = Counter({path: count for path, count in training.items() if len(path.folders) > 1})
    pairs = {path.folders[:2] for path in nested}
    outer = {outer_name for outer_name, _ in pairs}
    inner = Counter(inner_name for _, inner_name in pairs)
    if 2 * nested.total() <= training.total() or len(outer) < 2 or len(inner) < 2:
        return _Reading(client_level=0)
    if all(_SITE.fullmatch(name) for name in inner):
        return _Reading(client_level=0)

    # Three signs point to sites: the inner names recur, as classes do; the outer folders are named
    # like sites; and they lie above the splits' folders.
    shared = sum(count for path, count in nested.items() if inner[path.folders[1]] > 1)
    recurring = 2 * shared >= nested.total()
    named_sites = all(_SITE.fullmatch(name) for name in outer)
    above_splits = all(path.split_depth == 1 for path in nested)
    if recurring and (named_sites or above_splits):
        return _Reading(client_level=1, disputed=not named_sites)
    if recurring or named_sites or above_splits:
        return _Reading(client_level=1 if natural else 0, two_readings=True)
    return _Reading(client_level=0)


def _doubts(training: Counter[_Path], reading: _Reading) -> tuple[str, str]:
    """Return a warning that the reading may be wrong, and an error; either may be "".

    The error is raised later, and only for a run that does not ask for natural clients.
    """
    has_uncertain_clients = reading.client_level and (reading.two_readings or reading.disputed)
    if not has_uncertain_clients:
        return _doubtful_classes(training, reading.client_level), ""

    inner_names = _folder_names(training, 1)
    outer = join_first(_folder_names(training, 0), 4)
    inner = join_first(inner_names, 4)
    warning = f"the folders {outer} are read as clients, and {inner} as classes"
    error = ""
    if reading.disputed and all(map(_RECORDING.fullmatch, inner_names)):
        error = (
            f"the folders {outer} contain the folders {inner}, so either could be the classes; set "
            "data.client=1 if the outer folders are clients or domains, data.client=2 if the inner "
            "ones are, or data.client=none if the outer ones are classes and there are no clients"
        )
    return warning, error


def _doubtful_classes(training: Counter[_Path], client_level: int) -> str:
    """Return a warning if most files lie in several folders below their classes, or else ""."""
    class_index = client_level  # in `_Path.folders`; the classes follow the clients
    if not client_level and all(path.in_clients for path in training):
        class_index = 1
    deeper = sum(count for path, count in training.items() if len(path.folders) > class_index + 1)
    subfolder_names = _folder_names(training, class_index + 1)
    if 2 * deeper <= training.total() or len(subfolder_names) < 2:
        return ""
    classes = join_first(_folder_names(training, class_index), 4)
    subfolders = join_first(subfolder_names, 4)
    return f"the folders {classes} are read as classes, although they contain {subfolders}"


def _folder_names(paths: Iterable[_Path], index: int) -> list[str]:
    """Return the distinct names at one index of the paths' `folders`, in sorted order."""
    return sorted({path.folders[index] for path in paths if len(path.folders) > index})


def _are_plain_clients(located: Sequence[_Located]) -> bool:
    """Return whether clients/ is at the top, or always directly inside a split's folder."""
    paths = {path for _, path in located}
    above_clients = {file.name.partition(CLIENTS_FOLDER)[0] for file, _ in located}
    if above_clients != {""}:  # as in train/clients/…
        in_splits = all(top.endswith("/") and whole_split(top[:-1]) for top in above_clients)
        return in_splits and all(path.in_clients for path in paths)
    # A split below clients/ is allowed only as a class that is named like one. It then takes the
    # class folder's place, and other paths have no split.
    with_split = [path for path in paths if path.split]
    return len(with_split) < len(paths) and all(len(path.folders) < 2 for path in with_split)


def _have_inner_splits(paths: set[_Path]) -> bool:
    """Return whether the layout is CLASS/train/FILE and CLASS/test/FILE."""
    splits = {path.split for path in paths}
    inner = all(path.split_depth and not path.in_clients for path in paths)
    return inner and TRAINS[0] in splits and len(splits) > 1


def _plain_entries(files: Sequence[File], prefix: str, texts: bool) -> list[Entry]:
    """Assign the files of a plain layout. Texts may lack the class folder."""
    train, test = split_files(files)
    if train and train[0] not in files:  # `split_files` has removed train/ from the names.
        prefix += f"{SPLIT}/"
    may_have_clients = texts or all(file.name.startswith(CLIENTS_FOLDER) for file in train)

    @lru_cache(maxsize=256)
    def roles(folder: str) -> tuple[str, str, str]:
        """Return the client, the class and the pattern of the files in a folder."""
        first, *others = folder.split("/")
        if not (may_have_clients and first.lower() == _CLIENTS_NAME):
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


def _site_entries(located: Sequence[_Located], prefix: str, level: int, texts: bool) -> list[Entry]:
    """Assign the files of a layout with clients at `level`, or with splits inside its classes."""
    if texts and level == 1 and not any(path.folders for _, path in located):  # CLIENT.txt
        located = [(file, _named_after(file, path)) for file, path in located]
    paths = {path for _, path in located}
    no_split = [file.name for file, path in located if not path.split]
    if no_split and any(path.split in TRAINS for path in paths):
        raise LayoutError(
            f"{join_first(no_split)} is in neither a train nor a test folder, although other files "
            "are; give every site the same layout"
        )
    assigned = _assign_paths(paths, prefix, level, texts)

    # Of several test-like splits only the first is read, so the others may have misplaced files.
    splits = {path.split for path in paths}
    unused = [split for split in TESTS if split in splits][1:]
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
    unlabelled = texts and client_level == 1 and all(len(path.folders) < 2 for path in training)
    label_roles = () if unlabelled else (LABEL,)
    # The roles of a path's `folders`, from the outermost.
    roles_by_level = {0: label_roles, 1: (CLIENT, *label_roles), 2: (*label_roles, CLIENT)}
    all_roles = roles_by_level[client_level]
    # A test folder that holds only class folders belongs to no client.
    splits_with_clients = {
        path.split
        for path in paths
        if len(path.folders) != len(label_roles) or path.split_depth or path.in_clients
    }
    assigned: dict[_Path, tuple[str, str, str, str] | None] = {}
    for path in paths:
        is_shared_test = path.split in TESTS and path.split not in splits_with_clients
        roles = label_roles if is_shared_test else all_roles
        names = dict(zip(roles, path.folders, strict=False))
        if len(names) < len(roles):
            assigned[path] = None
            continue
        split = path.split or TRAINS[0]
        pattern = _pattern(prefix, path.parts, roles)
        assigned[path] = (split, names.get(CLIENT, ""), names.get(LABEL, ""), pattern)
    return assigned


def _named_after(file: File, path: _Path) -> _Path:
    """Return the path of a text whose name, rather than a folder, is its client."""
    stem, extension = os.path.splitext(os.path.basename(file.name))
    return path._replace(folders=(stem,), parts=(*path.parts[:-1], CLIENT + extension))
