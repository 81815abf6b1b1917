"""Read the JSON format of the LEAF benchmark, which groups samples by user.

    {"users": ["a", …], "user_data": {"a": {"x": [sample, …], "y": [label, …]}, …}}

Each LEAF user becomes a client. `read` first gives each file a split (an `Assignment`), either by
the path pattern in `data.layout` (a `Layout`) or by `_guess`. `_read_users` then turns each split's
files into a `RawSplit`, whose samples are numbers, next-character windows, texts or images.

A `revision` is the number of the latest fix to the readers that changes how these files are read,
or 0. It keeps the results of earlier releases from being reused.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from fedscale.data.custom import _next_character, delimited
from fedscale.data.custom._layout import CLIENT, SPLIT, Assignment, Entry, Layout, literal
from fedscale.data.custom._roles import assign_roles
from fedscale.data.custom._split_names import split_words
from fedscale.data.custom.listing import (
    IMAGE_EXTENSIONS,
    File,
    choose_splits,
    paths_of,
    split_files,
)
from fedscale.data.custom.table import (
    LAYOUT_REVISION,
    REVISION,
    TESTS,
    TRAINS,
    BadDataError,
    EncodedImages,
    Info,
    RawSplit,
    ignored_note,
    join_first,
)
from fedscale.data.custom.texts import Texts
from fedscale.data.custom.values import pad_tokens

FEMNIST_PIXELS = 28 * 28
"""Values per FEMNIST sample. LEAF stores each image as a flat list of floats in [0, 1]."""
_KEYS = ("users", "user_data", "num_samples", "hierarchies")
_STAGES = ("rem_user_data", "sampled_data", "all_data")
"""The folders in which LEAF's scripts leave copies of the unsplit samples, latest first."""
_SOURCES = ("raw_data", "raw", "intermediate", "meta", *_STAGES)
"""The folders of LEAF's scripts whose files need no warning if they are not read."""
_MARKS = {"<BOS>", "<EOS>", "<PAD>"}
"""The tokens of LEAF's Reddit data that are not words."""


def is_leaf(path: str) -> bool:
    """Return whether a JSON file appears to be in the format of the LEAF federated benchmark."""
    with open(path, "rb") as stream:
        # Without zero bytes, UTF-16 matches too.
        start = stream.read(delimited.SNIFF_LENGTH).replace(b"\0", b"")
    # A long list of users may push "user_data" beyond the start, so LEAF's first key counts too.
    keys = rb'"user_data"\s*:\s*\{|^[^[{]*\{[^[{]*"(users|num_samples|hierarchies)"\s*:\s*\['
    return bool(re.search(keys, start))


def is_dataset(files: Sequence[File], beside_images: bool) -> bool:
    """Return whether a folder's JSON files are a LEAF dataset.

    Beside images, such as LEAF's raw data, a list of users is not enough evidence.
    """
    if not beside_images:
        return any(is_leaf(file.path) for file in files)
    in_split_or_stage = (file for file in files if _split_of(file) or _folders(file) & set(_STAGES))
    return any(is_leaf(file.path) for file in in_split_or_stage)


def _folders(file: File) -> set[str]:
    return set(file.name.split("/")[:-1])


def _split_of(file: File) -> str:
    """Return the split in a path such as data/train/a.json or all_data_train_9.json, or ""."""
    words = split_words(file.name)
    return words[-1].split if words else ""


def read(
    files: Sequence[File], beside: Sequence[File] = (), layout: Layout | None = None
) -> tuple[RawSplit, RawSplit | None]:
    """Read the JSON files of a LEAF dataset as training and test splits.

    Unless the paths name both splits, the last stage of LEAF's scripts forms the training split.
    `beside` are all files of the dataset's folder, among them the images that samples may name.
    A `layout` states the files' splits.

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
    assignment = assign_roles(files, "tables", layout, lambda: _guess(files))
    train_entries, test_entries = assignment.splits()
    train_files = [entry.file for entry in train_entries]
    test_files = [entry.file for entry in test_entries]
    train, test = _read_users(train_files, images, hold_out=not test_files)
    if test_files:
        test, _ = _read_users(test_files, images, hold_out=False)

    # A split's `files` are those that need no warning about being unread.
    intermediate_files = paths_of(file for file in beside if _folders(file) & set(_SOURCES))
    revision = LAYOUT_REVISION if images else assignment.revision
    train = assignment.describe(train)  # The split now records how its files were assigned.
    return replace(train, revision=revision, files=train.files | intermediate_files), test


def _guess(files: Sequence[File]) -> Assignment:
    """Assign the files to splits, each with a pattern in which * replaces its numbers."""
    train, test, revision = _choose_files(files)
    by_path = {file.path: file for file in files}  # `split_files` shortens the names.
    entries = []
    for split, members in ((TRAINS[0], train), (TESTS[0], test or [])):
        for file in (by_path[member.path] for member in members):
            words = split_words(file.name) if test else []
            # The pattern is the path around its last split word. `literal` makes special
            # characters wildcards. For example, all_data_0_train_9.json gives the pattern
            # all_data_*_{split}_*.json.
            parts = [words[-1].before, words[-1].after] if words else [file.name]
            pattern = SPLIT.join(re.sub(r"\d+", "*", literal(part)) for part in parts)
            entries.append(Entry(file, split, client="", label="", pattern=pattern))
    return Assignment(entries, revision=revision)


def _choose_files(files: Sequence[File]) -> tuple[list[File], list[File] | None, int]:
    """Return the training files, the test files if there are any, and the choice's `revision`."""
    train, test = split_files(files)  # by top-level names such as train/ and test.json
    by_split: dict[str, list[File]] = {}
    for file in files:
        by_split.setdefault(_split_of(file), []).append(file)
    # Without train/ and test/ folders, a word anywhere in the paths may name the splits.
    train_name, test_name, _ = choose_splits(by_split)
    if test is None and train_name and test_name:
        return by_split[train_name], by_split[test_name], REVISION
    if test:
        return train, test, 0

    # LEAF's scripts leave the output of each stage behind, so only the latest one is read.
    latest = train
    for stage in (*TRAINS, *_STAGES):
        if in_stage := [file for file in train if stage in _folders(file)]:
            latest = in_stage
            break
    revision = LAYOUT_REVISION if len(latest) < len(train) else 0
    return latest, test, revision


def _read_users(
    files: Sequence[File], images: Mapping[str, File], hold_out: bool
) -> tuple[RawSplit, RawSplit | None]:
    """Read one split's files. With `hold_out`, next-character samples also yield a test split."""
    samples: list[Any] = []  # An element is one text sample, or an array of numeric samples.
    labels: list[Any] = []
    clients: list[Any] = []
    ignored: list[str] = []
    for file in files:
        name = os.path.basename(file.path)
        text = delimited.read_text(file.path)[0]
        content = _parse_file(text, name)
        ignored += _ignored_keys(content)
        for user in content["users"]:
            record = content["user_data"].get(str(user))
            _check_record(record, user, name)
            ignored += [f"{key} of the users" for key in record if key not in ("x", "y")]
            if record["x"]:
                numeric = not isinstance(_first_value(record["x"]), str)
                samples += _sequences(record["x"], user) if numeric else record["x"]
                labels += record["y"]
                clients += [user] * len(record["y"])

    test = None
    if all(isinstance(sample, np.ndarray) for sample in samples):
        split = _to_split(samples, labels, clients)
    elif _next_character.are_windows(samples, labels):  # as in LEAF's Shakespeare
        _check_strings([*samples, *labels])
        split, test = _next_character.read(zip(clients, samples, labels, strict=True), hold_out)
    else:
        split = _from_strings(samples, labels, np.array(clients), images)
    split = split.with_notes(ignored_note("keys", dict.fromkeys(ignored)))
    return replace(split, files=split.files | paths_of(files)), test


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


def _first_value(value: Any) -> Any:
    """Return the first innermost element of nested lists."""
    while isinstance(value, list) and value:
        value = value[0]
    return value


def _check_strings(values: Sequence[Any]) -> None:
    if not all(isinstance(value, str) for value in values):
        raise BadDataError(
            "only some samples of the LEAF files are texts; give all samples the same form"
        )


def _from_strings(
    samples: list[Any], labels: list[Any], clients: np.ndarray, images: Mapping[str, File]
) -> RawSplit:
    """Read texts, or the names of image files as in LEAF's CelebA."""
    if isinstance(labels[0], Mapping):  # Reddit: the targets are the next words.
        texts = [
            " ".join(word for word in _words(sample) if word not in _MARKS) for sample in samples
        ]
        # The labels are placeholders, and `lacks` is the error to raise if real ones are needed.
        missing_labels_error = "next-word samples have no classes"
        return RawSplit(
            Texts.of(texts), np.zeros(len(texts), np.int64), clients, lacks=missing_labels_error
        )
    note = ""
    if all(map(_is_tweet, samples)):
        samples = [sample[4] for sample in samples]
        note = Info("each sample's fifth field is its text")
    elif any(isinstance(sample, list) for sample in samples):
        raise BadDataError(
            f"the samples are lists of strings, such as {str(samples[0])[:60]}; make each sample "
            "one text or a list of numbers"
        )
    _check_strings(samples)
    are_image_names = all(sample.lower().endswith(IMAGE_EXTENSIONS) for sample in samples)
    if not are_image_names:
        return RawSplit(Texts.of(samples), _targets(labels), clients, note)
    if missing := [name for name in samples if os.path.basename(name) not in images]:
        raise BadDataError(
            f"the LEAF files name images that the folder lacks ({join_first(missing)}); set "
            "data.name to a folder that contains both"
        )
    files = [images[os.path.basename(name)] for name in samples]
    encoded = EncodedImages(len(files), lambda n: files[n].path, lambda n: files[n].name)
    return RawSplit(encoded, _targets(labels), clients, files=paths_of(files))


def _is_tweet(sample: Any) -> bool:
    """Return whether a sample has Sent140's fields: ID, date, query, user and tweet.

    LEAF's scripts append the original split as a sixth field. Without it, a sample is recognized by
    the query "NO_QUERY", which Sent140's original training set has throughout.
    """
    if not isinstance(sample, list) or len(sample) < 5:
        return False
    return sample[5:] in (["training"], ["test"]) or (len(sample) == 5 and sample[2] == "NO_QUERY")


def _words(sample: Any) -> list[str]:
    """Return the strings in a sample of one or several sequences of words."""
    parts = sample if isinstance(sample, list) else [sample]
    sequences = [part if isinstance(part, list) else [part] for part in parts]
    return [str(word) for sequence in sequences for word in sequence]


def _ignored_keys(content: Mapping[str, Any]) -> list[str]:
    """Return the unknown keys of a LEAF file that hold data, and its unlisted users."""
    listed = set(map(str, content["users"]))
    keys = [key for key, value in content.items() if isinstance(value, list | dict)]
    users = [f"{user} (not in users)" for user in content["user_data"] if user not in listed]
    return [key for key in keys if key not in _KEYS] + users


def _to_split(samples: list[np.ndarray], labels: list[Any], clients: list[Any]) -> RawSplit:
    """Join the users' numeric samples. Flattened FEMNIST images become 28 × 28 bytes again."""
    if not samples:
        raise BadDataError(
            "the dataset has no samples; check that user_data in the LEAF files has non-empty x "
            "and y lists"
        )
    shapes = {array.shape[1:] for array in samples}
    note = ""
    if len(shapes) == 1:
        items = np.concatenate(samples)
    elif all(array.dtype.kind in "iu" and array.ndim == 2 for array in samples):
        items, note = pad_tokens([row for array in samples for row in array])
    else:
        raise BadDataError(
            f"the samples differ in shape: {join_first([str(s) for s in sorted(shapes)])}; give "
            "the samples of all users the same shape"
        )
    if items.dtype.kind == "f":
        items = items.astype(np.float32, copy=False)
    if items.shape[1:] == (FEMNIST_PIXELS,) and items.min() >= 0:
        maximum = items.max()
        if maximum <= 1 or (items.dtype.kind in "iu" and maximum <= 255):
            items = np.rint(items * 255 if maximum <= 1 else items).astype(np.uint8)
            items = items.reshape(-1, 28, 28)
    # Only padded token sequences have a note.
    return RawSplit(items, _targets(labels), np.array(clients), note, tokens=bool(note))


def _targets(labels: list[Any]) -> np.ndarray:
    try:
        return np.array(labels)
    except ValueError:
        raise BadDataError(
            "the labels differ in shape; use one label per sample in the y lists of the LEAF files"
        ) from None


def _has_fields(value: Any, **types: type) -> bool:
    """Return whether `value` is a JSON object whose keys have the given types."""
    return isinstance(value, Mapping) and all(
        isinstance(value.get(key), kind) for key, kind in types.items()
    )


def _sequences(samples: Any, user: str) -> list[np.ndarray]:
    """Convert the samples of one LEAF user (client) to a list of numeric arrays.

    The list holds one stacked array, or one array per sample if the samples differ in length.
    """
    try:
        rows = [np.asarray(samples)]
    except ValueError:  # The samples differ in length.
        rows = [np.asarray([sample]) for sample in samples if isinstance(sample, list)]
    is_numeric = all(array.dtype.kind in "iuf" for array in rows)
    is_complete = len(rows) in (1, len(samples))
    if not rows or not is_numeric or rows[0].ndim < 2 or not is_complete:
        raise BadDataError(
            f"user {user}: the samples are neither lists of numbers nor texts; give all samples "
            "one of these forms"
        )
    with np.errstate(over="ignore"):  # infinite values are rejected later
        return [array.astype(np.float32) if array.dtype.kind == "f" else array for array in rows]
