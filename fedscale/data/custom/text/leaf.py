"""Read the JSON format of the LEAF benchmark, which groups samples by user.

    {"users": ["a", …], "user_data": {"a": {"x": [sample, …], "y": [label, …]}, …}}

Each LEAF user becomes a client. The samples are numbers, windows for next-character prediction,
texts or images. `read` first assigns each file to the training or the test split, and `_read_split`
then joins the users in each split's files.

LEAF's preprocessing scripts leave a copy of the samples after each of their stages (`STAGES`): in
the folders all_data, sampled_data and rem_user_data, and finally in train and test.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np

from fedscale.data import utf8
from fedscale.data.custom.folders.layout import CLIENT, LABEL, Entry, Layout
from fedscale.data.custom.folders.listing import IMAGE_EXTENSIONS, File, paths_of, undecoded
from fedscale.data.custom.folders.roles import NO_PATH_LABELS, assign_roles
from fedscale.data.custom.labels import as_label_array
from fedscale.data.custom.table import (
    LAYOUT_REVISION,
    BadDataError,
    Info,
    RawSplit,
    ignored_note,
    join_first,
)
from fedscale.data.custom.tables import delimited
from fedscale.data.custom.text import next_character
from fedscale.data.custom.text.leaf_splits import STAGES, folders_of, guess_splits, split_of
from fedscale.data.custom.text.texts import Texts
from fedscale.data.custom.values import pad_tokens

FEMNIST_PIXELS = 28 * 28
"""Values per FEMNIST sample. LEAF stores each image as a flat list of floats in [0, 1]."""
_KEYS = ("users", "user_data", "num_samples", "hierarchies")
"""The top-level keys that LEAF's format defines."""
_INTERMEDIATE_FOLDERS = ("raw_data", "raw", "intermediate", "meta", *STAGES)
"""The folders of LEAF's scripts whose files need no warning if they are not read."""
_SPECIAL_TOKENS = {"<BOS>", "<EOS>", "<PAD>"}
"""The tokens of LEAF's Reddit data that are not words."""


class _User(NamedTuple):
    """One user's entry in a LEAF file."""

    client_id: Any
    labels: list[Any]
    samples: list[Any]
    """Strings or lists of strings. Numeric samples are batches, which are arrays (size, …)."""


def read(
    files: Sequence[File], beside: Sequence[File] = (), layout: Layout | None = None
) -> tuple[RawSplit, RawSplit | None]:
    """Read the JSON files of a LEAF dataset as training and test splits.

    Unless the paths name both splits, the last stage of LEAF's scripts forms the training split.

    Args:
        files: the JSON files.
        beside: all files of the dataset's folder, among them the images that samples may name.
        layout: the user's path pattern from `data.layout`, which states the files' splits.

    Raises:
        BadDataError: a file is not valid JSON in LEAF's format.
    """
    images = {
        os.path.basename(file.name): file
        for file in beside
        if file.name.lower().endswith(IMAGE_EXTENSIONS)
    }
    if layout and layout.has(CLIENT):
        raise BadDataError(f"LEAF files name their own clients; remove {CLIENT} from data.layout")
    if layout and layout.has(LABEL):
        raise BadDataError(NO_PATH_LABELS)
    assignment = assign_roles(
        files,
        kind="tables",  # Like a table, a LEAF file holds many samples with their labels.
        layout=layout,
        guess=lambda: guess_splits(files),
    )
    train_entries, test_entries = assignment.splits()
    train_files = [entry.file for entry in train_entries]
    test_files = [entry.file for entry in test_entries]
    train, test = _read_split(train_files, images, hold_out=not test_files)
    if test_files:
        test, _ = _read_split(test_files, images, hold_out=False)

    def read_validation(entries: Sequence[Entry]) -> RawSplit:
        validation, _ = _read_split([entry.file for entry in entries], images, hold_out=False)
        return validation

    train_with_layout = assignment.describe(assignment.with_validation(train, read_validation))
    # The revision enters the dataset's hash. Every LEAF folder with images has one.
    revision = LAYOUT_REVISION if images else assignment.revision
    paths_without_warning = train_with_layout.files | _intermediate_paths(beside)
    return replace(train_with_layout, revision=revision, files=paths_without_warning), test


def _intermediate_paths(files: Sequence[File]) -> frozenset[str]:
    """Return the paths of the intermediate files of LEAF's scripts, which need not be read."""
    return paths_of(file for file in files if folders_of(file) & set(_INTERMEDIATE_FOLDERS))


def _read_split(
    files: Sequence[File], images: Mapping[str, File], hold_out: bool
) -> tuple[RawSplit, RawSplit | None]:
    """Read one split's files, and return that split and a held-out test split or None.

    Only next-character samples yield a test split, and only with `hold_out`. `images` has the
    folder's image files by their base names.
    """
    users, ignored_keys = _read_users(files)
    split, test = _join_users(users, images, hold_out)
    warning = ignored_note("keys", dict.fromkeys(ignored_keys))  # It lists each ignored key once.
    return replace(split.with_notes(warning), files=split.files | paths_of(files)), test


def _read_users(files: Sequence[File]) -> tuple[list[_User], list[str]]:
    """Return the users that have samples, and the JSON keys that were ignored."""
    users = []
    ignored_keys: list[str] = []
    for file in files:
        file_name = os.path.basename(file.path)
        content = _parse_file(utf8.read_text(file.path), file_name)
        ignored_keys += _ignored_keys(content)
        for user_id in content["users"]:
            record = content["user_data"].get(str(user_id))
            _check_record(record, user_id, file_name)
            ignored_keys += [f"{key} of the users" for key in record if key not in ("x", "y")]
            if record["x"]:
                users.append(_to_user(user_id, samples=record["x"], labels=record["y"]))
    return users, ignored_keys


def _parse_file(text: str, file_name: str) -> Any:
    """Return the JSON object of a LEAF file, which has the keys "users" and "user_data"."""
    try:
        content = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise BadDataError(
            f"{file_name} is not valid JSON ({error}); correct the file or export it again"
        ) from None
    if not _has_fields(content, users=list, user_data=dict):
        raise BadDataError(
            f"{file_name} is not in LEAF format; give the JSON file a list 'users' and an object "
            "'user_data' with each user's samples"
        )
    return content


def _has_fields(value: Any, **types: type) -> bool:
    """Return whether `value` is a JSON object whose keys have the given types."""
    return isinstance(value, Mapping) and all(
        isinstance(value.get(key), kind) for key, kind in types.items()
    )


def _ignored_keys(content: Mapping[str, Any]) -> list[str]:
    """Return the unknown keys of a LEAF file that hold data, and its unlisted users."""
    listed = set(map(str, content["users"]))
    data_keys = [key for key, value in content.items() if isinstance(value, list | dict)]
    unknown_keys = [key for key in data_keys if key not in _KEYS]
    unlisted = [f"{user} (not in users)" for user in content["user_data"] if user not in listed]
    return unknown_keys + unlisted


def _check_record(record: Any, user: object, file_name: str) -> None:
    """Check that a user's entry in "user_data" has the equally long lists "x" and "y"."""
    if not _has_fields(record, x=list, y=list):
        raise BadDataError(
            f"{file_name}: user {user} has no x and y lists in user_data; LEAF format needs "
            "each user's samples in x and labels in y"
        )
    if len(record["x"]) != len(record["y"]):
        raise BadDataError(
            f"user {user} has {len(record['x'])} samples but {len(record['y'])} labels; "
            "the lists x and y in the LEAF file must have the same length"
        )


def _to_user(user_id: Any, samples: list[Any], labels: list[Any]) -> _User:
    if not isinstance(_first_value(samples), str):
        samples = _numeric_batches(samples, user_id)
    return _User(user_id, labels, samples)


def _first_value(value: Any) -> Any:
    """Return the first innermost element of nested lists."""
    while isinstance(value, list) and value:
        value = value[0]
    return value


def _numeric_batches(samples: Any, user: str) -> list[np.ndarray]:
    """Return a user's samples as one batch or, if they differ in length, as one batch each."""
    try:
        arrays = [np.asarray(samples)]
    except ValueError:  # The samples differ in length.
        arrays = [np.asarray([sample]) for sample in samples if isinstance(sample, list)]
    is_numeric = all(array.dtype.kind in "iuf" for array in arrays)
    # There should be one array for all samples or one for each. Otherwise, the comprehension above
    # has skipped samples that are not lists, as with [[1, 2], [3], 4].
    has_expected_count = len(arrays) in (1, len(samples))
    # An array with a single axis means that the samples are bare numbers.
    are_lists = len(arrays) > 0 and arrays[0].ndim >= 2
    if not (are_lists and is_numeric and has_expected_count):
        raise BadDataError(
            f"user {user}: the samples are neither lists of numbers nor texts; give all samples "
            "one of these forms"
        )
    with np.errstate(over="ignore"):  # infinite values are rejected later
        return [array.astype(np.float32) if array.dtype.kind == "f" else array for array in arrays]


def _join_users(
    users: Sequence[_User], images: Mapping[str, File], hold_out: bool
) -> tuple[RawSplit, RawSplit | None]:
    """Join the users' samples according to their form; return a split and any held-out split."""
    labels = [label for user in users for label in user.labels]
    clients = [user.client_id for user in users for _ in user.labels]
    samples = [sample for user in users for sample in user.samples]
    if all(isinstance(sample, np.ndarray) for sample in samples):
        return _from_numbers(samples, labels, clients), None

    # If only some users have numbers, the checks below report them.
    if next_character.are_windows(samples, labels):
        # As in LEAF's Shakespeare, each sample is a window of a text, and its label is the next
        # character. The windows are joined into texts again. With `hold_out`, the end of each
        # client's text becomes the test split.
        _check_strings([*samples, *labels])
        return next_character.read(zip(clients, samples, labels, strict=True), hold_out)
    return _from_strings(samples, labels, np.array(clients), images), None


def _from_numbers(batches: list[np.ndarray], labels: list[Any], clients: list[Any]) -> RawSplit:
    """Join the users' numeric samples."""
    if not batches:
        raise BadDataError(
            "the dataset has no samples; check that user_data in the LEAF files has non-empty x "
            "and y lists"
        )
    shapes = {batch.shape[1:] for batch in batches}
    note = ""
    are_tokens = False
    if len(shapes) == 1:
        items = np.concatenate(batches)
    elif all(batch.dtype.kind in "iu" and batch.ndim == 2 for batch in batches):
        # Integer sequences of different lengths are token IDs. The note reports their padding.
        items, note = pad_tokens([row for batch in batches for row in batch])
        are_tokens = True
    else:
        raise BadDataError(
            f"the samples differ in shape: {join_first([str(s) for s in sorted(shapes)])}; give "
            "the samples of all users the same shape"
        )
    if items.dtype.kind == "f":
        items = items.astype(np.float32, copy=False)
    samples = _restore_femnist_images(items)
    return RawSplit(samples, _label_array(labels), np.array(clients), note=note, tokens=are_tokens)


def _restore_femnist_images(samples: np.ndarray) -> np.ndarray:
    """Return flattened FEMNIST images as uint8 (N, 28, 28), and other samples unchanged."""
    may_be_pixels = samples.shape[1:] == (FEMNIST_PIXELS,) and samples.min() >= 0
    if not may_be_pixels:
        return samples
    maximum = samples.max()
    are_fractions = maximum <= 1
    are_bytes = samples.dtype.kind in "iu" and maximum <= 255
    if not (are_fractions or are_bytes):
        return samples
    pixels: np.ndarray = np.rint(samples * 255 if are_fractions else samples).astype(np.uint8)
    return pixels.reshape(-1, 28, 28)


def _from_strings(
    samples: list[Any], labels: list[Any], clients: np.ndarray, images: Mapping[str, File]
) -> RawSplit:
    """Read texts, or the names of image files as in LEAF's CelebA."""
    if isinstance(labels[0], Mapping):  # In LEAF's Reddit data, a label holds the next words.
        return _from_word_sequences(samples, clients)
    if all(map(_is_tweet, samples)):
        texts = [sample[4] for sample in samples]
        # `Info` is a message that is only printed, whereas a plain string would become a warning.
        note: str = Info("each sample's fifth field is its text")
    elif any(isinstance(sample, list) for sample in samples):
        raise BadDataError(
            f"the samples are lists of strings, such as {str(samples[0])[:60]}; make each sample "
            "one text or a list of numbers"
        )
    else:
        texts = samples
        note = ""
    _check_strings(texts)
    are_image_names = all(text.lower().endswith(IMAGE_EXTENSIONS) for text in texts)
    if are_image_names:
        return _from_image_names(texts, labels, clients, images)
    return RawSplit(Texts.of(texts), _label_array(labels), clients, note=note)


def _from_image_names(
    names: list[str], labels: list[Any], clients: np.ndarray, images: Mapping[str, File]
) -> RawSplit:
    """Return the split of the named image files, which are decoded later."""
    if missing := [name for name in names if os.path.basename(name) not in images]:
        raise BadDataError(
            f"the LEAF files name images that the folder lacks ({join_first(missing)}); set "
            "data.name to a folder that contains both"
        )
    files = [images[os.path.basename(name)] for name in names]
    return RawSplit(undecoded(files), _label_array(labels), clients, files=paths_of(files))


def _from_word_sequences(samples: list[Any], clients: np.ndarray) -> RawSplit:
    """Join each sample's words into an unlabelled text."""
    texts = [
        " ".join(word for word in _words(sample) if word not in _SPECIAL_TOKENS)
        for sample in samples
    ]
    placeholder_labels = np.zeros(len(texts), np.int64)
    error_if_labels_needed = "next-word samples have no classes"
    return RawSplit(Texts.of(texts), placeholder_labels, clients, lacks=error_if_labels_needed)


def _words(sample: Any) -> list[str]:
    """Return the strings in a sample of one or several sequences of words."""
    parts = sample if isinstance(sample, list) else [sample]
    sequences = [part if isinstance(part, list) else [part] for part in parts]
    return [str(word) for sequence in sequences for word in sequence]


def _is_tweet(sample: Any) -> bool:
    """Return whether a sample has Sent140's fields: ID, date, query, user and tweet.

    LEAF's scripts append the original split as a sixth field. Without it, a sample is recognized by
    the query "NO_QUERY", which Sent140's original training set has throughout.
    """
    if not isinstance(sample, list) or len(sample) < 5:
        return False
    if len(sample) == 5:
        query = sample[2]
        return bool(query == "NO_QUERY")
    return len(sample) == 6 and sample[5] in ("training", "test")


def _check_strings(values: Sequence[Any]) -> None:
    if not all(isinstance(value, str) for value in values):
        raise BadDataError(
            "only some samples of the LEAF files are texts; give all samples the same form"
        )


def _label_array(labels: list[Any]) -> np.ndarray:
    try:
        return as_label_array(labels)
    except ValueError:
        raise BadDataError(
            "the labels differ in shape; use one label per sample in the y lists of the LEAF files"
        ) from None


def is_dataset(files: Sequence[File], beside_images: bool) -> bool:
    """Return whether a folder's JSON files are a LEAF dataset.

    If the folder also has images, a JSON file in LEAF's format is not enough evidence. Its path
    must then also name a split or one of the `STAGES`.
    """
    if not beside_images:
        return any(is_leaf(file.path) for file in files)
    in_split_or_stage = (file for file in files if split_of(file) or folders_of(file) & set(STAGES))
    return any(is_leaf(file.path) for file in in_split_or_stage)


def is_leaf(path: str) -> bool:
    """Return whether a JSON file appears to be in the format of the LEAF federated benchmark."""
    with open(path, "rb") as stream:
        # Without its zero bytes, a UTF-16 file matches too, so it is refused and not overlooked.
        start = stream.read(delimited.SNIFF_LENGTH).replace(b"\0", b"")
    user_data = rb'"user_data"\s*:\s*\{'
    # A long list of users may push "user_data" beyond the bytes that were read. The file therefore
    # also counts if it is an object whose first nested value is one of LEAF's lists.
    leading_list = rb'^[^[{]*\{[^[{]*"(users|num_samples|hierarchies)"\s*:\s*\['
    return bool(re.search(user_data + b"|" + leading_list, start))
