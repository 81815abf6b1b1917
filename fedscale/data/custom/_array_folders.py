"""Read NumPy files: a .npz file, or a folder of .npz or .npy files by client or split.

The "roles" of a file are the split and the client that its path names. An `Assignment` lists them,
with one `Entry` per file. They come from the user's `data.layout`, or else are guessed as for
tables. For example, north/train.npz and north/train/{x,y}.npy both hold the training set of the
client north.

The reader first collects the files into groups, each of which holds one set of named arrays: a .npz
file, or several .npy files. It then loads each group, and joins the groups of all clients.
"""

from __future__ import annotations

import os
import zipfile
from collections.abc import Mapping, Sequence
from dataclasses import replace

import numpy as np

from fedscale.data.custom import arrays, table_folders
from fedscale.data.custom._guessing import enclosing_pattern, guess_tables
from fedscale.data.custom._joining import Tables, join_clients
from fedscale.data.custom._layout import Assignment, Entry, Layout
from fedscale.data.custom._roles import assign_roles, offer
from fedscale.data.custom.listing import File, choose_splits, paths_of, strip_enclosing_folders
from fedscale.data.custom.table import NO_CLIENTS, BadDataError, Info, RawSplit, join_first

_Groups = dict[str, dict[str, File]]
"""Group name → array name → file. The group of a .npz file has that file as its only item."""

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
    members: Mapping[str, File], label: str, client: str
) -> tuple[RawSplit, RawSplit | None]:
    """Return a group's samples, and those of its test arrays, such as x_test, if it has any."""
    try:
        return arrays.read_named_arrays(_load(members), label, client=client)
    except BadDataError as error:
        raise BadDataError(
            f"{join_first([file.name for file in members.values()])}: {error}"
        ) from None


def _group_by_layout(files: Sequence[File], layout: Layout) -> tuple[Assignment, _Groups]:
    """Group the .npy files to which `layout` gives the same split and client.

    Return one entry per group, and the groups. Each group is named after its first file.
    """
    # Given a layout, `assign_roles` never calls the function that guesses.
    roles = assign_roles(files, "tables", layout, lambda: Assignment([]))
    groups: _Groups = {}
    first_entries: dict[object, Entry] = {}
    for entry in roles.entries:
        group_key = (entry.split, entry.client) if _is_npy(entry.file) else entry.file
        first_entry = first_entries.setdefault(group_key, entry)
        group = groups.setdefault(first_entry.file.name, {})
        # `rest` is the text that the pattern's last * matches.
        array_name = os.path.basename(entry.rest or entry.file.name).removesuffix(".npy")
        first_file = group.setdefault(array_name, entry.file)
        if first_file is not entry.file:
            raise BadDataError(
                f"{entry.file.name} repeats the array, client and split of {first_file.name}; "
                "add {client} or {split} to data.layout"
            )
    return replace(roles, entries=list(first_entries.values())), groups


def _group_by_folder(files: Sequence[File]) -> tuple[Assignment, _Groups]:
    """Group the .npy files of each folder, and guess the roles of the groups from their names.

    Return one entry per group, and the groups. The group of north/train/*.npy is named
    north/train.npz.
    """
    groups: _Groups = {}
    inside = strip_enclosing_folders(files)  # the files, named without their common outer folders
    for file in inside:
        folder_as_npz = f"{os.path.dirname(file.name) or 'data'}.npz"
        group = groups.setdefault(folder_as_npz if _is_npy(file) else file.name, {})
        group[os.path.basename(file.name)[:-4]] = file  # without .npy or .npz

    def guess() -> Assignment:
        # Each group is presented as one file, whose size and change time do not matter.
        guessed = guess_tables([File(name, name, 0, 0) for name in groups])
        # The guessed patterns match group names. Convert them to match the real paths.
        outer_folders = enclosing_pattern(files, inside)
        entries = []
        for entry in guessed.entries:
            pattern = entry.pattern
            if _is_npy(files[0]):
                in_folder = "/" in inside[0].name
                pattern = f"{pattern.removesuffix('.npz')}/*.npy" if in_folder else "*.npy"
            entries.append(entry._replace(pattern=outer_folders + pattern))
        return replace(guessed, entries=entries)

    # `assign_roles` reviews the guess, and suggests other patterns for the given kind of file. The
    # name of a "tables" file may be a client, but that of a .npy file names an array.
    return assign_roles(files, "unlabelled" if _is_npy(files[0]) else "tables", None, guess), groups


def read_folder(
    files: Sequence[File], label: str, client: str, layout: Layout | None = None
) -> Tables:
    """Read .npz files whose paths name their clients and splits, like those of tables.

    The .npy files of one folder count as a .npz file with that folder's name. `label` and `client`
    are the values of `data.label` and `data.client`, which name arrays. Return the training set and
    the test set, which may be None.
    """
    roles, groups = _group_by_layout(files, layout) if layout else _group_by_folder(files)
    # Each shard has the `file`, `split` and `client` of one group. Training shards come first.
    shards = table_folders.to_shards(roles)
    train_name, test_name, unused_note = choose_splits({shard.split for shard in shards})
    shards = [shard for shard in shards if shard.split in (train_name, test_name)]

    train_by_client = dict[str, RawSplit]()
    test_by_client = dict[str, RawSplit]()
    for shard in shards:
        is_training = shard.split == train_name
        client_array = client if is_training else ""  # `data.client` applies only to training.
        samples, test_samples = _read_group(groups[shard.file.name], label, client_array)
        destination = train_by_client if is_training else test_by_client
        for by_client, split in ((destination, samples), (test_by_client, test_samples)):
            # `setdefault` returns another split if the client already has one.
            if split and by_client.setdefault(shard.client, split) is not split:
                raise BadDataError(
                    f"{shard.file.name} repeats the client and split of another file; keep one "
                    f".npz file per client and split{offer(files, 'tables')}"
                )

    train, test = _join_groups(train_by_client, test_by_client, client)
    paths = paths_of(file for group in groups.values() for file in group.values())
    return roles.describe(replace(train.with_notes(unused_note), files=paths)), test


def _join_groups(
    train_by_client: dict[str, RawSplit], test_by_client: dict[str, RawSplit], client: str
) -> Tables:
    """Join the clients' data into one training and one test set. `client` is `data.client`."""
    # The key "" holds a file without a client. Such a test set is shared if all training files have
    # a client.
    shared_test = None if "" in train_by_client else test_by_client.pop("", None)
    test_count = len(test_by_client) + bool(shared_test)
    if len(train_by_client) == 1 and test_count < 2:  # There is nothing to join.
        train = next(iter(train_by_client.values()))
        return train, next(iter(test_by_client.values()), shared_test)
    if client and client != NO_CLIENTS:
        raise BadDataError(f"data.client={client}: each .npz file is a client; remove the setting")

    train, test = join_clients(train_by_client, test_by_client, shared_test)
    if client == NO_CLIENTS:
        return replace(train, clients=None), test
    names = join_first([*train_by_client], 4)
    note = Info(f"the file names define {len(train_by_client):,} clients: {names}")
    return train.with_notes(note), test
