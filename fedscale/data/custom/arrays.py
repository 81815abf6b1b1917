"""Read a dataset from arrays with names like x_train and y_test, in a .npz file or a dictionary.

An array's name consists of a word for its role and, optionally, its split. The role is "samples",
"labels" or "clients". For example, "x" is a word for samples, so x_test holds the test samples.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from fedscale.data.custom.folders.split_names import validation_name
from fedscale.data.custom.python.torch_loaders import MASKS
from fedscale.data.custom.table import (
    CLIENTS,
    LABELS,
    NO_CLIENTS,
    REVISION,
    SAMPLES,
    TESTS,
    TOKENS,
    BadDataError,
    RawSplit,
    ValidationSet,
    client_keys,
    ignored_note,
    join_first,
    name_key,
    names_by_key,
)

ARRAY_NAMES = {"samples": SAMPLES, "labels": (*LABELS, *MASKS), "clients": CLIENTS}
"""Recognized array names by role. A name may include its split: x_train, train_x, x_test."""
_DESCRIPTIONS = ("names", "classes", "columns", "filenames")
"""Endings of the names of arrays that only describe the data."""


def read_named_arrays(
    by_name: Mapping[str, Any],
    label: str = "",
    read: Callable[[Any], np.ndarray] = np.asarray,
    client: str = "",
) -> tuple[RawSplit, RawSplit | None]:
    """Build (training split, test split or None) from named arrays, as in a .npz file.

    Without test arrays, validation arrays such as x_val and y_val form the test split.

    Args:
        by_name: the arrays, keyed by name.
        label: name of the label array; empty to use the recognized names.
        read: converts each value to a NumPy array.
        client: name of the array of client IDs; empty to use the recognized names.
    """
    arrays = _NamedArrays(by_name, label, client)
    # `TESTS` lists "test", "validation", "val" and similar names in order of preference. If none of
    # these splits is complete, reading "test" returns None or reports the array that is missing.
    complete_splits = [split for split in TESTS if arrays.has_split(split)]
    test_name = complete_splits[0] if complete_splits else "test"
    train = arrays.read_split("train", read)
    test = arrays.read_split(test_name, read)
    assert train is not None

    if name := validation_name(complete_splits):
        keys = [arrays._use(role, name)[0] for role in ARRAY_NAMES]
        read_validation: Any = partial(arrays.read_split, name, read)
        note = ignored_note("arrays", filter(None, keys))
        train = replace(train, _validation=ValidationSet(read_validation, note))

    train = train.with_notes(ignored_note("arrays", _data_names(by_name), arrays.used_names))
    # The revision marks the dataset's hash if the test set has another name, such as x_val.
    revision = 0 if test_name == "test" else REVISION
    return replace(train, revision=revision), test


class _NamedArrays:
    """Finds arrays by their role and split.

    An array's key is its normalized name: `name_key` turns "X Train" into "x_train".
    """

    def __init__(self, by_name: Mapping[str, Any], label: str, client: str) -> None:
        self.by_name = by_name
        self.name_of_key = names_by_key(by_name)
        # A name that the user gave as `client` or `label` replaces the recognized words for that
        # role. `client_keys` returns no words for `NO_CLIENTS`, which turns client IDs off.
        self.words_by_role = ARRAY_NAMES | {"clients": client_keys(client)}
        if label:
            self.words_by_role["labels"] = (name_key(label),)
        self.requires_clients = client not in ("", NO_CLIENTS)
        self.used_names: set[str] = set()

    def has_split(self, split: str) -> bool:
        """Return whether a split, such as "val", has both samples and labels."""
        return bool(self._key("samples", split) and self._key("labels", split))

    def read_split(self, split: str, read: Callable[[Any], np.ndarray]) -> RawSplit | None:
        """Read the arrays of a split. Return None if the split is "test" and does not exist."""
        sample_key, samples = self._use("samples", split)
        label_key, labels = self._use("labels", split)
        if samples is None and labels is None and split == "test":
            return None
        client_key, clients = self._use("clients", split)

        required = {"samples": samples, "labels": labels}
        if self.requires_clients and split == "train":
            required["clients"] = clients
        for role, array in required.items():
            if array is None:
                found = list(self.name_of_key)
                raise _missing_array(f"{split} {role}", found, self.words_by_role[role])

        are_tokens = any(word in sample_key for word in TOKENS)  # as in input_ids_train
        raw_split = RawSplit(
            read(samples), read(labels), None if clients is None else read(clients)
        )
        others = self._other_columns(split, len(raw_split.labels))
        return replace(
            raw_split, label=label_key, tokens=are_tokens, client=client_key, _other_columns=others
        )

    def _other_columns(self, split: str, count: int) -> Any:
        """Return a table of the split's unused vectors, such as `groups` for groups_train."""
        import pyarrow as pa

        vectors = {}
        for key, name in self.name_of_key.items():
            column = key.removesuffix(f"_{split}").removeprefix(f"{split}_")
            is_in_split = column != key or split == "train"
            value = self.by_name[name]
            is_vector = isinstance(value, list) or getattr(value, "ndim", 0) == 1
            if is_in_split and is_vector and len(value) == count and name not in self.used_names:
                with suppress(pa.ArrowException, TypeError, ValueError, RuntimeError):
                    vectors[column] = pa.array(np.asarray(value), from_pandas=True)
        return pa.table(vectors) if vectors else None

    def _key(self, role: str, split: str) -> str:
        """Return the key of the array with a role in a split, or "" if there is none."""
        words = self.words_by_role[role]
        candidates = [f"{word}_{split}" for word in words]
        candidates += [f"{split}_{word}" for word in words]
        if split == "train":  # An array without a split in its name is training data.
            candidates += words
        return next((key for key in candidates if key in self.name_of_key), "")

    def _use(self, role: str, split: str) -> tuple[str, Any]:
        """Return the key and the array with a role in a split, or ("", None); mark it as used."""
        if not (key := self._key(role, split)):
            return "", None
        name = self.name_of_key[key]
        self.used_names.add(name)
        return key, self.by_name[name]


def _missing_array(content: str, found: list[str], known: tuple[str, ...]) -> BadDataError:
    """Return the error for a missing array, whose `content` is "test labels", for example."""
    return BadDataError(
        f"no array of {content} was found among the dataset's arrays "
        f"({join_first(found, 12) or 'none'}); name it one of {', '.join(known)}, and append "
        "_test to the names of the test arrays"
    )


def _data_names(by_name: Mapping[str, Any]) -> list[str]:
    """Return the names of the arrays that deserve a warning if they are not used."""
    is_from_scikit_learn = "DESCR" in by_name
    if is_from_scikit_learn:  # Its unused entries only describe or repeat its data.
        return []
    return [name for name, value in by_name.items() if _is_data(name, value)]


def _is_data(name: str, value: Any) -> bool:
    """Return whether an entry is a collection of values, and not a description of the data."""
    if isinstance(value, str | bytes) or name_key(name).endswith(_DESCRIPTIONS):
        return False
    return hasattr(value, "__len__") and getattr(value, "ndim", 1) > 0
