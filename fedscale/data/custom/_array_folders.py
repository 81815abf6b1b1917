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

from fedscale.data.custom import arrays, table_folders
from fedscale.data.custom._guessing import enclosing_pattern, guess_tables
from fedscale.data.custom._joining import Tables, join_clients
from fedscale.data.custom._layout import Assignment, Entry, Layout
from fedscale.data.custom._roles import assign_roles, offer
from fedscale.data.custom.listing import File, choose_splits, paths_of, strip_enclosing_folders
from fedscale.data.custom.table import NO_CLIENTS, BadDataError, Info, RawSplit, join_first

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


def _is_npy(file: File) -> bool:
    return file.name.lower().endswith(".npy")


def _load(members: Mapping[str, File]) -> dict[str, np.ndarray]:
    """Load one .npz file, or the .npy files with these array names."""
    files = list(members.values())
    if not _is_npy(files[0]):
        return load_npz(files[0].path)
    try:
        return {name: np.load(file.path, allow_pickle=False) for name, file in members.items()}
    except (OSError, ValueError, EOFError):
        raise BadDataError(
            "a .npy file is damaged or holds pickled objects, which are not loaded; save plain "
            "numeric arrays with numpy.save"
        ) from None


def _read_group(
    members: Mapping[str, File], label_setting: str, client_setting: str
) -> tuple[RawSplit, RawSplit | None]:
    """Return a group's samples, and those of its test arrays, such as x_test, if it has any."""
    try:
        return arrays.read_named_arrays(_load(members), label_setting, client=client_setting)
    except BadDataError as error:
        raise BadDataError(
            f"{join_first([file.name for file in members.values()])}: {error}"
        ) from None


def _group_by_layout(files: Sequence[File], layout: Layout) -> tuple[Assignment, _Groups]:
    """Group the .npy files to which `layout` gives the same split and client.

    Each .npz file is a group by itself. A group has the name of its first file.

    Returns:
        An `Assignment`, whose `entries` have the split and client of each group, and the groups.
    """
    # `assign_roles` matches the files against the layout, and raises an error if they do not form
    # a dataset. The kind "tables" means that the files contain their labels, so the paths must not
    # state any. The function `guess` is a required argument, but is not called with a layout.
    roles = assign_roles(files, kind="tables", layout=layout, guess=lambda: Assignment([]))
    groups: _Groups = {}
    first_entries: dict[object, Entry] = {}
    for entry in roles.entries:  # Each entry has one `file`, with its `split` and `client`.
        # Files with the same key belong to the same group.
        group_key = (entry.split, entry.client) if _is_npy(entry.file) else entry.file
        if group_key not in first_entries:
            first_entries[group_key] = entry
        group_name = first_entries[group_key].file.name
        _add_to_group(groups.setdefault(group_name, {}), entry)
    # The entry of a group's first file stands for the whole group.
    group_roles = replace(roles, entries=list(first_entries.values()))
    return group_roles, groups


def _add_to_group(group: dict[str, File], entry: Entry) -> None:
    """Add an entry's file under the name of its array, unless another file already has the name."""
    # The array is named after the text that the layout's last * matches, which is `entry.rest`.
    # With the layout {client}_*.npy, for example, north_x.npy holds the array x. If the layout has
    # no *, the array is named after the file.
    array_name = os.path.basename(entry.rest or entry.file.name).removesuffix(".npy")
    if array_name in group and group[array_name] is not entry.file:
        raise BadDataError(
            f"{entry.file.name} repeats the array, client and split of {group[array_name].name}; "
            "add {client} or {split} to data.layout"
        )
    group[array_name] = entry.file


def _group_by_folder(files: Sequence[File]) -> tuple[Assignment, _Groups]:
    """Group the .npy files of each folder, and guess the groups' splits and clients.

    A group of .npy files is named like the .npz file that could replace it, so that both formats
    can be guessed in the same way. For example, north/train/*.npy becomes north/train.npz. The .npy
    files that are in no subfolder become data.npz.

    Returns:
        An `Assignment`, whose `entries` have the split and client of each group, and the groups.
    """
    groups: _Groups = {}
    # These are the same files, named without the outer folders that enclose all of them.
    inner_files = strip_enclosing_folders(files)
    for file in inner_files:
        folder = os.path.dirname(file.name) or "data"
        group_name = f"{folder}.npz" if _is_npy(file) else file.name
        array_name = os.path.basename(file.name)[:-4]  # This removes .npy or .npz.
        groups.setdefault(group_name, {})[array_name] = file

    # `assign_roles` calls `guess` and checks the result. If the guess is doubtful, it suggests
    # values of `data.layout`, which depend on the kind of the files. With "tables", a file's name
    # may be a client, as in north.npz. A .npy file is named after its array instead, so it needs
    # the kind "unlabelled", with which only folders can be clients. With both kinds, the labels
    # come from the arrays and not from the paths.
    kind: Literal["unlabelled", "tables"] = "unlabelled" if _is_npy(files[0]) else "tables"
    roles = assign_roles(
        files, kind, layout=None, guess=lambda: _guess_roles(groups, files, inner_files)
    )
    return roles, groups


def _guess_roles(groups: _Groups, files: Sequence[File], inner_files: Sequence[File]) -> Assignment:
    """Guess each group's split and client from the group's name."""
    # `guess_tables` recognizes names such as CLIENT.npz, CLIENT/train.npz and CLIENT_train.npz. It
    # takes files but reads only their names, so each group is passed as an empty placeholder file.
    placeholders = [File(name=name, path=name, size=0, changed=0) for name in groups]
    guessed = guess_tables(placeholders)

    # Each guessed entry has a `pattern` that matches its group's name. Messages offer it to the
    # user as a value of `data.layout`, so it must be converted to match the real paths. If all
    # files are in the folder "archive", for example, it gets the prefix "archive/".
    outer_folders = enclosing_pattern(files, inner_files)
    entries = []
    for entry in guessed.entries:
        if not _is_npy(files[0]):  # A .npz file has the same name as its group.
            inner_pattern = entry.pattern
        elif "/" in inner_files[0].name:  # {client}/{split}.npz becomes {client}/{split}/*.npy.
            inner_pattern = f"{entry.pattern.removesuffix('.npz')}/*.npy"
        else:  # The .npy files are in no subfolder.
            inner_pattern = "*.npy"
        entries.append(entry._replace(pattern=outer_folders + inner_pattern))
    return replace(guessed, entries=entries)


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
    roles, groups = _group_by_layout(files, layout) if layout else _group_by_folder(files)
    # A shard describes one group. It has the group's `split`, its `client` ("" if the path names
    # none), and the group's name as `file.name`. `to_shards` puts the training groups first.
    shards = table_folders.to_shards(roles)
    # `choose_splits` returns the names of the two splits to use, such as "train" and "test", and a
    # note that tells the user about any others, such as "val".
    train_name, test_name, unused_note = choose_splits({shard.split for shard in shards})
    used_shards = [shard for shard in shards if shard.split in (train_name, test_name)]

    # A `RawSplit` holds the samples and labels of one split, and notes for the user.
    train_by_client = dict[str, RawSplit]()
    test_by_client = dict[str, RawSplit]()

    def add(by_client: dict[str, RawSplit], name: str, samples: RawSplit, group_name: str) -> None:
        """Store the samples of the client `name`, which must not have any in `by_client` yet."""
        if name in by_client:
            # `offer` returns a text such as "; the files fit data.layout={client}.npz", or "".
            raise BadDataError(
                f"{group_name} repeats the client and split of another file; keep one "
                f".npz file per client and split{offer(files, 'tables')}"
            )
        by_client[name] = samples

    for shard in used_shards:
        group_name = shard.file.name
        is_training = shard.split == train_name
        client_setting = client if is_training else ""  # `data.client` applies only to training.
        samples, test_samples = _read_group(groups[group_name], label, client_setting)
        add(train_by_client if is_training else test_by_client, shard.client, samples, group_name)
        if test_samples:
            add(test_by_client, shard.client, test_samples, group_name)

    train, test = _join_groups(train_by_client, test_by_client, client)
    # The training set records which files were read, so that the user can be warned about others.
    paths = paths_of(file for group in groups.values() for file in group.values())
    train = replace(train.with_notes(unused_note), files=paths)
    # `describe` returns a copy that also records the layout, and any warning about the guess.
    return roles.describe(train), test


def _join_groups(
    train_by_client: dict[str, RawSplit], test_by_client: dict[str, RawSplit], client_setting: str
) -> Tables:
    """Join the clients' data into one training set and one test set.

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
