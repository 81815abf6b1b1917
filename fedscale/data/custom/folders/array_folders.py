"""Read NumPy files: a .npz file, or a folder of .npz or .npy files by client or split.

`read_folder` works in three steps:

1. It collects the files into groups, each of which holds one set of named arrays. A group is one
   .npz file, such as north/train.npz, or several .npy files, such as north/train/{x,y}.npy.
2. It finds each group's roles, which are its split and its client: "train" and "north" in both
   examples. They come from the user's `data.layout`, a pattern such as {client}/{split}.npz, or
   else are guessed from the paths.
3. It loads each group, and joins the groups of all clients.
"""

from __future__ import annotations

import os
import zipfile
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Literal

import numpy as np

from fedscale.data.custom import arrays
from fedscale.data.custom.folders.layout import LABEL, Assignment, Entry, Layout
from fedscale.data.custom.folders.listing import File, paths_of, strip_enclosing_folders
from fedscale.data.custom.folders.roles import NO_PATH_LABELS, assign_roles, offer, stated_roles
from fedscale.data.custom.folders.sample_paths import enclosing_pattern
from fedscale.data.custom.joining import Tables, join_clients
from fedscale.data.custom.table import NO_CLIENTS, TRAINS, BadDataError, Info, RawSplit, join_first
from fedscale.data.custom.tables.guess_tables import guess_tables
from fedscale.data.custom.validation_set import SplitNames

_Groups = dict[str, dict[str, File]]
"""The files of each group, as {group name: {array name: file}}.

A .npy file holds one array, so a group of them is, for example, {"x": x_file, "y": y_file}. A .npz
file names its arrays itself. It is the only item of its group, and the key of that item is ignored.

A `File` has a `name`, which is its path within the dataset's folder, and a full `path`.
"""


_PICKLED = (
    "the .npz file holds one pickled dictionary, as PFLlib writes it, and is not loaded because "
    "unpickling can run code; if you trust the files, convert each with "
    'np.savez(new_path, **np.load(path, allow_pickle=True)["data"].item())'
)


def read_folder(
    files: Sequence[File], label: str, client: str, layout: Layout | None = None
) -> Tables:
    """Return the training set in a folder of NumPy files, and the test set or None.

    Args:
        files: either .npz files or .npy files, but not both.
        label: the value of `data.label`, which names the array with the labels.
        client: the value of `data.client`, which names the array with each sample's client.
        layout: the value of `data.layout`, or None to guess the roles of the files.
    """
    roles, files_by_group = _group_by_layout(files, layout) if layout else _group_by_folder(files)
    # Each entry stands for a group, and has the group's name as its file name.
    ordered_groups = sorted(roles.entries, key=lambda group: group.split not in TRAINS)
    names = SplitNames.of({group.split for group in ordered_groups})
    train_name, validation_name, test_name, unused_note = names
    used_groups = [group for group in ordered_groups if group.split in (train_name, test_name)]
    train_by_client, test_by_client = _read_by_client(
        used_groups, files_by_group, train_name, files, label_setting=label, client_setting=client
    )
    train, test = _join_groups(train_by_client, test_by_client, client_setting=client)

    def read_validation(groups: Sequence[Entry]) -> RawSplit:
        _, by_client = _read_by_client(groups, files_by_group, train_name, files, label, client)
        _, validation = _join_groups(train_by_client, by_client, client_setting=client)
        assert validation is not None
        return validation

    train = roles.with_validation(
        train, read_validation, f"the {validation_name} split is not used"
    )

    # The training set records which files were read, so that the user can be warned about others.
    paths = paths_of(file for group in files_by_group.values() for file in group.values())
    train = replace(train.with_notes(unused_note), files=paths)
    # `describe` returns a copy that also records the layout, and any warning about the guess.
    return roles.describe(train), test


def _group_by_layout(files: Sequence[File], layout: Layout) -> tuple[Assignment, _Groups]:
    """Group the .npy files to which `layout` gives the same split and client.

    Each .npz file is a group by itself. A group has the name of its first file.

    Returns:
        An `Assignment`, whose `entries` have the split and client of each group, and the groups.
    """
    if layout.has(LABEL):
        raise BadDataError(NO_PATH_LABELS)
    file_roles = stated_roles(files, "tables", layout)
    groups: _Groups = {}
    first_entries: dict[tuple[str, str, File | None], Entry] = {}
    for entry in file_roles.entries:
        # Files with the same key form a group. A .npz file is part of its own key, and stays alone.
        npz_file = None if _is_npy(entry.file) else entry.file
        group_key = (entry.split, entry.client, npz_file)
        first_entry = first_entries.setdefault(group_key, entry)
        _add_to_group(groups.setdefault(first_entry.file.name, {}), entry)
    # The entry of a group's first file stands for the whole group.
    group_roles = replace(file_roles, entries=list(first_entries.values()))
    return group_roles, groups


def _add_to_group(group: dict[str, File], entry: Entry) -> None:
    """Add an entry's file under the name of its array, unless another file already has the name."""
    # The array is named after the text that the layout's last * matches, which is `entry.rest`.
    # With the layout {client}_*.npy, for example, north_x.npy holds the array x. If the layout has
    # no *, the array is named after the file.
    array_name = os.path.basename(entry.rest or entry.file.name).removesuffix(".npy")
    if array_name in group:
        raise BadDataError(
            f"{entry.file.name} repeats the array, client and split of {group[array_name].name}; "
            "add {client} or {split} to data.layout"
        )
    group[array_name] = entry.file


def _group_by_folder(files: Sequence[File]) -> tuple[Assignment, _Groups]:
    """Group the .npy files of each folder, and guess the groups' splits and clients.

    Returns:
        An `Assignment`, whose `entries` have the split and client of each group, and the groups.
    """
    # Outer folders that enclose all files say nothing about their roles. If all files are in the
    # folder "archive", for example, the inner name of archive/north/train.npz is north/train.npz.
    inner_files = strip_enclosing_folders(files)
    groups: _Groups = {}
    for file in inner_files:
        array_name = os.path.basename(file.name)[:-4]  # This removes .npy or .npz.
        groups.setdefault(_name_as_npz(file), {})[array_name] = file

    def guess() -> Assignment:
        return _with_real_patterns(_guess_roles(groups), files, inner_files)

    # `assign_roles` calls `guess`, and warns or raises an error if the result is doubtful.
    roles = assign_roles(files, kind=_kind_for_suggestions(files), layout=None, guess=guess)
    return roles, groups


def _name_as_npz(file: File) -> str:
    """Return the name of a file's group, which is that of the .npz file that could replace it.

    For example, north/train/x.npy gives north/train.npz, and x.npy without a folder gives data.npz.
    With these names, the same rules can guess the roles for both formats.
    """
    if not _is_npy(file):
        return file.name
    folder = os.path.dirname(file.name) or "data"
    return f"{folder}.npz"


def _guess_roles(groups: _Groups) -> Assignment:
    """Guess each group's split and client from the group's name."""
    # `guess_tables` recognizes names such as CLIENT.npz, CLIENT/train.npz and CLIENT_train.npz. It
    # takes files but reads only their names, so each group is passed as an empty placeholder file.
    placeholders = [File(name=name, path=name, size=0, changed=0) for name in groups]
    return guess_tables(placeholders)


def _with_real_patterns(
    guessed: Assignment, files: Sequence[File], inner_files: Sequence[File]
) -> Assignment:
    """Rewrite the guessed patterns, which match the groups' names, to match the paths of `files`.

    Messages offer these patterns to the user as values of `data.layout`. For example, the file
    archive/north/train/x.npy is in the group north/train.npz. The pattern {client}/{split}.npz of
    that group becomes archive/{client}/{split}/*.npy.
    """
    outer_folders = enclosing_pattern(files, inner_files)  # This is "archive/" in the example.
    entries = []
    for entry in guessed.entries:
        if not _is_npy(files[0]):  # A .npz file has the same name as its group.
            inner_pattern = entry.pattern
        elif "/" in inner_files[0].name:  # The .npy files are in subfolders, as in the example.
            inner_pattern = f"{entry.pattern.removesuffix('.npz')}/*.npy"
        else:  # The .npy files are in no subfolder.
            inner_pattern = "*.npy"
        entries.append(entry._replace(pattern=outer_folders + inner_pattern))
    return replace(guessed, entries=entries)


def _kind_for_suggestions(files: Sequence[File]) -> Literal["unlabelled", "tables"]:
    """Return the kind of files for which `assign_roles` should suggest values of `data.layout`.

    The kind affects only these suggestions, and not how the arrays or their labels are read.
    """
    if _is_npy(files[0]):
        # For this kind, only a folder is suggested as a client. In north/x.npy, "x" is an array.
        return "unlabelled"
    return "tables"  # For this kind, a file's name may be a client too, as in north.npz.


def _read_by_client(
    groups: Sequence[Entry],
    files_by_group: _Groups,
    train_name: str,
    files: Sequence[File],
    label_setting: str,
    client_setting: str,
) -> tuple[dict[str, RawSplit], dict[str, RawSplit]]:
    """Load the groups, and return the training samples and the test samples by client name.

    The groups of the split `train_name` are training data, and all others are test data. `files`
    lists all files of the dataset, for an error message.
    """
    # A `RawSplit` holds the samples and labels of one split, and notes for the user.
    train_by_client = dict[str, RawSplit]()
    test_by_client = dict[str, RawSplit]()

    def add(by_client: dict[str, RawSplit], group: Entry, raw_split: RawSplit) -> None:
        """Store samples under the group's client, which must not have any in `by_client` yet."""
        if group.client in by_client:
            # `offer` returns a text such as "; the files fit data.layout={client}.npz", or "".
            raise BadDataError(
                f"{group.file.name} repeats the client and split of another file; keep one "
                f".npz file per client and split{offer(files, 'tables')}"
            )
        by_client[group.client] = raw_split

    for group in groups:
        file_by_array = files_by_group[group.file.name]
        if group.split == train_name:
            raw_split, raw_test_split = _read_group(file_by_array, label_setting, client_setting)
            add(train_by_client, group, raw_split)
        else:  # `data.client` applies only to training data.
            raw_split, raw_test_split = _read_group(file_by_array, label_setting, client_setting="")
            add(test_by_client, group, raw_split)
        if raw_test_split:  # The group also has arrays such as x_test.
            add(test_by_client, group, raw_test_split)
    return train_by_client, test_by_client


def _read_group(
    file_by_array: Mapping[str, File], label_setting: str, client_setting: str
) -> tuple[RawSplit, RawSplit | None]:
    """Return a group's samples, and those of its test arrays, such as x_test, if it has any."""
    try:
        return arrays.read_named_arrays(_load(file_by_array), label_setting, client=client_setting)
    except BadDataError as error:
        raise BadDataError(
            f"{join_first([file.name for file in file_by_array.values()])}: {error}"
        ) from None


def _load(file_by_array: Mapping[str, File]) -> dict[str, np.ndarray]:
    """Load one .npz file, or the .npy files with these array names."""
    files = list(file_by_array.values())
    if not _is_npy(files[0]):
        return load_npz(files[0].path)
    try:
        return {
            name: np.load(file.path, allow_pickle=False) for name, file in file_by_array.items()
        }
    except OSError, ValueError, EOFError:
        raise BadDataError(
            "a .npy file is damaged or holds pickled objects, which are not loaded; save plain "
            "numeric arrays with numpy.save"
        ) from None


def load_npz(path: str) -> dict[str, np.ndarray]:
    """Load the arrays of a .npz file without unpickling anything."""
    try:
        with np.load(path, allow_pickle=False) as file:
            return {name: file[name] for name in file.files}
    except MemoryError:
        raise
    except Exception as error:  # zipfile, zlib and NumPy raise many unrelated types
        if "Object arrays" not in str(error):
            raise BadDataError(
                "the file is not a valid .npz archive; save it with numpy.savez"
            ) from None

    # NumPy has refused to unpickle an object array.
    with zipfile.ZipFile(path) as archive:
        if archive.namelist() == ["data.npy"]:
            raise BadDataError(_PICKLED)
    raise BadDataError(
        "the .npz file contains object arrays, which are not loaded because they require pickle; "
        "save plain numeric arrays, or use a .parquet file for token lists of different lengths"
    )


def _join_groups(
    train_by_client: dict[str, RawSplit], test_by_client: dict[str, RawSplit], client_setting: str
) -> Tables:
    """Join the clients' data; return one training set, and one test set or None.

    In both dictionaries, the key "" holds the data whose path names no client.
    """
    # A file test.npz names no client. Beside north/train.npz and south/train.npz, it is a test set
    # that all clients share. Beside a train.npz, it is simply the test set of that file.
    training_paths_name_clients = "" not in train_by_client
    shared_test = None
    if training_paths_name_clients:
        shared_test = test_by_client.pop("", None)

    test_sets = list(test_by_client.values())
    if shared_test:
        test_sets.append(shared_test)
    if len(train_by_client) == 1 and len(test_sets) <= 1:  # There is nothing to join.
        (train,) = train_by_client.values()
        return train, test_sets[0] if test_sets else None

    # The paths define the clients, so the only value that `data.client` can have is `NO_CLIENTS`,
    # which asks to pool the samples and to forget their clients.
    if client_setting and client_setting != NO_CLIENTS:
        raise BadDataError(
            f"data.client={client_setting}: each .npz file is a client; remove the setting"
        )
    train, test = join_clients(train_by_client, test_by_client, shared_test)
    if client_setting == NO_CLIENTS:
        return replace(train, clients=None), test
    names = join_first([*train_by_client], 4)  # The note lists the first four names.
    note = Info(f"the file names define {len(train_by_client):,} clients: {names}")
    return train.with_notes(note), test


def _is_npy(file: File) -> bool:
    return file.name.lower().endswith(".npy")
