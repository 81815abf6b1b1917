"""Guess the split, client and class of each image or text in a folder that has no `data.layout`.

The guess is an `Assignment`, which has one `Entry` with these roles per file. Each entry also has
the `data.layout` pattern that describes its path, such as {client}/{label}/*, so that messages can
show how the path was read.

`guess_samples` first decides which folder level holds the clients: `OUTER` in north/cat/1.png,
`INNER` in cat/north/1.png, or `NO_LEVEL`. It then gives each file its roles. `_plain_entries`
does so for the plain layouts, CLASS/FILE and clients/CLIENT/CLASS/FILE, optionally under train/ and
test/. `_nested_entries` does so for all other layouts.

Do not add further guesses: for every other layout, `roles` suggests patterns to the user.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Sequence
from functools import lru_cache
from typing import NamedTuple

from fedscale.data.custom.folders.client_level import (
    INNER,
    LEVELS,
    NO_LEVEL,
    OUTER,
    Reading,
    choose_reading,
    with_doubts,
)
from fedscale.data.custom.folders.layout import CLIENT, LABEL, SPLIT, Assignment, Entry, LayoutError
from fedscale.data.custom.folders.listing import (
    CLIENTS_FOLDER,
    File,
    split_files,
    strip_enclosing_folders,
)
from fedscale.data.custom.folders.sample_paths import (
    CLIENTS_NAME,
    IMAGE_FOLDERS,
    ParsedFile,
    SamplePath,
    enclosing_pattern,
    listed_splits,
    parse_path,
)
from fedscale.data.custom.table import LAYOUT_REVISION, NO_CLIENTS, TESTS, TRAINS, join_first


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
    stripped_files = strip_enclosing_folders(samples)
    enclosing_prefix = enclosing_pattern(samples, stripped_files)
    # Some datasets list the samples of each split in text files. For any other dataset, both of
    # these results are empty.
    split_by_name, list_paths = listed_splits(stripped_files, files)
    parsed_files = _parse_samples(stripped_files, split_by_name)
    training_counts = Counter(path for _, path in parsed_files if path.split not in TESTS)
    is_valid_for_folders = client in ("", *LEVELS, NO_CLIENTS)
    if not training_counts or not is_valid_for_folders:  # There is nothing to guess from.
        return Assignment(_plain_entries(stripped_files, enclosing_prefix, texts)), True

    # First, decide which folders are the clients.
    if client in LEVELS:
        reading = Reading(client_level=int(client))
    elif client == NO_CLIENTS:
        reading = Reading(client_level=NO_LEVEL)
    elif list_paths:  # The lists name the outer folders as domains.
        reading = Reading(client_level=OUTER)
    else:
        reading = choose_reading(parsed_files, training_counts, natural)

    # Then give each file its roles under that reading.
    level = reading.client_level
    is_plain = level == NO_LEVEL and not _have_inner_splits({path for _, path in parsed_files})
    if is_plain:
        guess = Assignment(_plain_entries(stripped_files, enclosing_prefix, texts))
    else:
        guess = Assignment(
            _nested_entries(parsed_files, enclosing_prefix, level, texts),
            revision=_revision(reading),
            level="" if level == NO_LEVEL else str(level),  # the matching value of `data.client`
            numeric_clients=True,  # Clients that are named by numbers are sorted as numbers.
            lists=list_paths,
        )
    if client:  # The user has chosen the reading, so it is not in doubt.
        return guess, is_plain
    return with_doubts(guess, training_counts, reading), is_plain


def _parse_samples(samples: Sequence[File], split_by_name: dict[str, str]) -> list[ParsedFile]:
    """Parse the samples' paths, given the splits from the dataset's lists, if it has any.

    With lists, only the listed samples are used, and each gets the split of its list.
    """
    if not split_by_name:
        return [(file, parse_path(file)) for file in samples]
    return [
        (file, parse_path(file)._replace(split=split_by_name[file.name]))
        for file in samples
        if file.name in split_by_name
    ]


def _revision(reading: Reading) -> int:
    """Return the number that enters the dataset's hash if the layout is not plain."""
    # If the same files can be read in two ways, each reading needs a hash of its own. The reading
    # with clients has `LAYOUT_REVISION`, and the one without clients has the next number.
    is_ambiguous_without_clients = reading.two_readings and reading.client_level == NO_LEVEL
    return LAYOUT_REVISION + 1 if is_ambiguous_without_clients else LAYOUT_REVISION


def _have_inner_splits(paths: set[SamplePath]) -> bool:
    """Return whether the layout is CLASS/train/FILE and CLASS/test/FILE."""
    splits = {path.split for path in paths}
    are_splits_inside = all(path.split_depth > 0 and not path.in_clients for path in paths)
    return are_splits_inside and TRAINS[0] in splits and len(splits) > 1


def _plain_entries(files: Sequence[File], prefix: str, are_texts: bool) -> list[Entry]:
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
    may_have_clients = are_texts or all(file.name.startswith(CLIENTS_FOLDER) for file in train)

    @lru_cache(maxsize=256)
    def roles(folder: str) -> tuple[str, str, str]:
        """Return the client, the class and the pattern of the files in a folder."""
        first, *others = folder.split("/")
        is_in_clients = may_have_clients and first.lower() == CLIENTS_NAME
        if not is_in_clients:  # The layout is CLASS/FILE, or just FILE if `first` is "".
            return "", first, (f"{prefix}{LABEL}/*" if first else f"{prefix}*")
        client = others[0] if others else ""
        label = others[1] if len(others) > 1 else ""
        if not client or not (label or are_texts):
            form = "CLIENT/FILE.txt" if are_texts else "CLIENT/CLASS/FILE.png"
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
    parsed_files: Sequence[ParsedFile], prefix: str, level: int, are_texts: bool
) -> list[Entry]:
    """Assign the files of a layout that is not plain.

    Examples are north/cat/1.png at the `level` `OUTER`, cat/north/1.png at `INNER`, and
    cat/train/1.png at `NO_LEVEL`, which has no clients but has its splits inside the classes.
    """
    # If texts have no folders that could be clients, their names are the clients: CLIENT.txt.
    if are_texts and level == OUTER and not any(path.folders for _, path in parsed_files):
        parsed_files = [(file, _named_after(file, path)) for file, path in parsed_files]
    paths = {path for _, path in parsed_files}
    no_split = [file.name for file, path in parsed_files if not path.split]
    if no_split and any(path.split in TRAINS for path in paths):
        raise LayoutError(
            f"{join_first(no_split)} is in neither a train nor a test folder, although other files "
            "are; give every site the same layout"
        )
    roles_by_path = _assign_paths(paths, prefix, level, are_texts)

    # Only one evaluation split is read. If there are both test/ and val/, for example, test/ is
    # read because it comes first in `TESTS`, and val/ is unused.
    splits = {path.split for path in paths}
    evaluation_splits = [split for split in TESTS if split in splits]
    unused_splits = evaluation_splits[1:]
    # A file with too few folders is an error, unless it belongs to an unused split.
    strays = [
        file.name
        for file, path in parsed_files
        if roles_by_path[path] is None and path.split not in unused_splits
    ]
    if strays:
        raise LayoutError(
            f"{join_first(strays)} is not inside both a client folder and a class folder; arrange "
            "the files as CLIENT/CLASS/FILE or CLIENT/train/CLASS/FILE"
        )
    return [Entry(file, *roles) for file, path in parsed_files if (roles := roles_by_path[path])]


def _named_after(file: File, path: SamplePath) -> SamplePath:
    """Return the path of a text whose name, rather than a folder, is its client."""
    stem, extension = os.path.splitext(os.path.basename(file.name))
    return path._replace(folders=(stem,), parts=(*path.parts[:-1], CLIENT + extension))


class _Roles(NamedTuple):
    """The fields of an `Entry` that all files of one folder share."""

    split: str
    client: str
    label: str
    pattern: str


def _assign_paths(
    paths: set[SamplePath], prefix: str, client_level: int, are_texts: bool
) -> dict[SamplePath, _Roles | None]:
    """Return the roles of each path's files, or None if it has too few folders."""
    training = (path for path in paths if path.split not in TESTS)
    # Texts have no classes if no training path has a folder below its client.
    unlabelled = (
        are_texts and client_level == OUTER and all(len(path.folders) < 2 for path in training)
    )
    label_placeholders = () if unlabelled else (LABEL,)
    # These are the placeholders for a path's `folders`, from the outermost to the innermost.
    placeholders_by_level = {
        NO_LEVEL: label_placeholders,
        OUTER: (CLIENT, *label_placeholders),
        INNER: (*label_placeholders, CLIENT),
    }
    all_placeholders = placeholders_by_level[client_level]
    # A test set may lack the clients' folders, as test/cat/1.png does. Its paths have only a class.
    shared_splits = _shared_test_splits(paths, num_class_folders=len(label_placeholders))
    roles_by_path: dict[SamplePath, _Roles | None] = {}
    for path in paths:
        placeholders = label_placeholders if path.split in shared_splits else all_placeholders
        # An example is {CLIENT: "north", LABEL: "cat"}. Any deeper folders get no role.
        folder_by_placeholder = dict(zip(placeholders, path.folders, strict=False))
        if len(folder_by_placeholder) < len(placeholders):
            roles_by_path[path] = None
            continue
        split = path.split or TRAINS[0]
        pattern = _pattern(prefix, path.parts, placeholders)
        client = folder_by_placeholder.get(CLIENT, "")
        label = folder_by_placeholder.get(LABEL, "")
        roles_by_path[path] = _Roles(split, client, label, pattern)
    return roles_by_path


def _shared_test_splits(paths: set[SamplePath], num_class_folders: int) -> set[str]:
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
def _pattern(prefix: str, parts: tuple[str, ...], placeholders: tuple[str, ...]) -> str:
    """Return a path's pattern. The gaps in `parts` get the `placeholders` in order, and then *.

    For example, the parts ("", "{split}", "", "*") and the placeholders ("{client}", "{label}")
    give {client}/{split}/{label}/*.
    """
    remaining = iter(placeholders)
    names = [part or next(remaining, "*") for part in parts]
    # A final * also matches folders, so the endings */* and images/* are shortened to *.
    while len(names) > 1 and names[-1] == "*" and names[-2].lower() in ("*", *IMAGE_FOLDERS):
        del names[-2]
    return prefix + "/".join(names)
