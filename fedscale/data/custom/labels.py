"""Encode labels and client IDs as indices, and choose a held-out test set.

Every sample gets a class index, because partitioning among clients needs one. Regression and
multi-label data get stand-in classes for this purpose, and keep their true labels as `targets`.
`encode_labels` decides which kind of labels a dataset has, and calls the encoder for that kind.

The later sections encode client IDs, hold out a test set, align the class indices of different
splits, and compare the spellings of names.

The code tests NumPy's `dtype.kind`: "b" is Boolean, "i" and "u" are signed and unsigned integers,
"f" is floating point, "U" is a string, "S" a byte string and "O" a Python object. String labels are
kept as objects, because a "U" array stores every element at the width of the longest.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Any
from unicodedata import normalize

import numpy as np

from fedscale.data.custom.label_hints import is_number, likely_error, other_task
from fedscale.data.custom.table import (
    SPLIT_NAMES,
    BadDataError,
    Info,
    join_first,
    name_key,
    normalize_name,
)
from fedscale.data.partition import partitioning

HELD_OUT = 5
"""Without a test set, one in this many samples of each class is held out."""
_MERGED_CASE_REVISION = 31
"""Marks data with labels that differ only in case or spacing. No other mark may be larger, because
only the hash tells this reading from that with `data.exact_labels`."""
_YES_AND_NO = ({"yes", "no"}, {"true", "false"}, {"y", "n"})
_SLIP_RATIO = 20
"""A spelling is a slip if the usual one is this many times as frequent, and no class is as rare."""
QUANTILE_BINS = 10
"""Number of quantile bins that stand in for classes when regression data is partitioned."""
_MAX_COMPARED = 10_000
"""Maximum number of client names that are checked for inconsistent spelling."""
_PUNCTUATION = re.compile(r"""[_.,;:!?'"`´‘’“”„«»()\[\]{}/\\…。–—\u200b\ufeff]+""")
"""Punctuation that rarely distinguishes names, unlike the signs in A+, C# or <=50K."""


@dataclass(frozen=True)
class EncodedLabels:
    """The encoded labels of all samples, training samples first.

    Attributes:
        names: the class names.
        numbers: (N,) the class index of each sample.
        notes: messages for the user.
        targets: float64 regression targets (N,) or (N, K), float32 multi-label indicators (N, K) or
            masks (N, H, W); None for classification.
        revision, corrected: marks that enter the dataset's hash, as in `RawSplit`.
        question: the error about classes that were merged although they may differ, or "".
    """

    names: tuple[str, ...]
    numbers: np.ndarray
    notes: tuple[str, ...] = ()
    corrected: bool = False
    targets: np.ndarray | None = None
    revision: int = 0
    question: str = ""

    @property
    def labels_are(self) -> str:
        """The label type: "classes", "numbers" (regression), "several" (multi-label) or "masks"."""
        if self.targets is None:
            return "classes"
        if self.targets.ndim == 3:
            return "masks"
        return "numbers" if self.targets.dtype == np.float64 else "several"


def encode_labels(
    train: np.ndarray,
    test: np.ndarray | None,
    known: Sequence[str] = (),
    amounts: bool = False,
    _validation: np.ndarray | None = None,
    *,
    exact: bool = False,
    column: str = "",
) -> EncodedLabels:
    """Convert a dataset's raw labels to class indices, regression targets or multi-label targets.

    Fractional labels imply regression, and a matrix of zeros and ones implies multi-label data.

    Args:
        train, test, _validation: the labels of each split.
        known: the class names of the integer labels 0, 1, …
        amounts: whether integer labels are regression targets too.
        exact: whether labels that differ only in case or spacing are different classes.
        column: the name of the label column, if any, for messages.

    Raises:
        BadDataError: labels are missing, negative or constant, a class occurs only in the test
            set, or a regression target is not a number.
    """
    splits = [split for split in (train, test, _validation) if split is not None]
    if amounts and is_matrix(train):
        return _encode_several_targets(splits, known)
    # A one-hot matrix is not multi-label data; `_to_label_vector` converts it to class indices.
    if all(map(is_binary_matrix, splits)) and not all(map(_is_one_hot, splits)):
        if _validation is not None:
            _check_same_width(splits)
            test = np.concatenate(splits[1:])
        return encode_multilabel(train, test, known)
    all_labels = np.concatenate([_to_label_vector(split) for split in splits])
    if amounts:
        return encode_regression(all_labels, len(train))
    if all_labels.dtype.kind == "f":
        is_whole = np.isfinite(all_labels) & (all_labels == np.rint(all_labels))
        if not is_whole.all():
            return encode_regression(all_labels, len(train), notes=(_regression_note(column),))
    return _encode_classes(all_labels, [len(split) for split in splits], known, exact)


def _regression_note(column: str) -> Info:
    subject = f"the labels in column {column}" if column else "the labels"
    return Info(f"{subject} are not integers, so the task is regression (task.name=regression)")


def as_label_array(labels: Any) -> np.ndarray:
    """Convert labels to an array, without padding a list's strings to the longest one."""
    is_filled_list = isinstance(labels, list | tuple) and len(labels) > 0
    are_strings = is_filled_list and all(isinstance(label, str) for label in labels)
    return np.asarray(labels, object if are_strings else None)


def is_matrix(labels: np.ndarray) -> bool:
    """Return whether each sample has several label values."""
    return labels.ndim == 2 and labels.shape[1] > 1


def _check_same_width(splits: Sequence[np.ndarray]) -> None:
    for name, split in zip(SPLIT_NAMES, splits, strict=False):
        if split.shape[1:] != splits[0].shape[1:]:
            raise BadDataError(
                f"the training labels have shape {splits[0].shape} but the {name} labels have "
                f"shape {split.shape}; give them the same number of columns"
            )


def _encode_several_targets(splits: Sequence[np.ndarray], names: Sequence[str]) -> EncodedLabels:
    """Encode regression targets (N, K). The first target gives the bins for partitioning."""
    _check_same_width(splits)
    values = np.concatenate(splits)
    targets = np.empty(values.shape, np.float64)
    for index in reversed(range(values.shape[1])):
        try:
            encoded = encode_regression(_to_label_vector(values[:, index]), len(splits[0]))
        except BadDataError as error:
            name = names[index] if len(names) == values.shape[1] else index + 1
            raise BadDataError(f"target {name}: {error}") from None
        targets[:, index] = encoded.targets
    return replace(encoded, targets=targets)


def _to_label_vector(column: Any) -> np.ndarray:
    """Return one split's labels as a vector, and check that none is missing."""
    labels = _decode_bytes(np.asarray(column))
    if labels.ndim == 2 and labels.shape[1] == 1:
        labels = labels[:, 0]
    if is_binary_matrix(labels) and _is_one_hot(labels):
        labels = labels.argmax(1)
    # A matrix is rejected below. If it holds floats, it is checked for missing values first,
    # because a NaN may be the only reason why it was not recognized as a matrix of zeros and ones.
    may_be_missing = labels.ndim == 1 or (labels.ndim > 1 and labels.dtype.kind == "f")
    if may_be_missing and (missing := count_missing(labels)):
        raise BadDataError(
            f"{missing:,} of {labels.size:,} labels are missing; fill them in or remove those "
            "samples"
        )
    if labels.ndim != 1:
        raise BadDataError(
            f"the labels have shape {labels.shape}; use one label per sample, or an (N, K) matrix "
            "of zeros and ones for multi-label data, or set task.name=regression for several "
            "numeric targets (pass several inputs as ((a, b), labels))"
        )
    return _with_supported_dtype(labels)


def _with_supported_dtype(labels: np.ndarray) -> np.ndarray:
    """Convert a vector of labels to signed integers, floats or Python strings."""
    if labels.dtype.kind == "U":
        return labels.astype(object)
    if labels.dtype.kind == "O":
        if all(isinstance(label, str) for label in labels):
            return labels
        if _is_numeric(labels):
            labels = labels.astype(np.float64)
    if labels.dtype.kind in "bu":
        labels = labels.astype(np.int64)
    if labels.dtype.kind not in "if":
        raise BadDataError(
            f"the labels have type {labels.dtype}, which is not supported; make the labels either "
            "all numbers or all strings"
        )
    return labels


def _decode_bytes(column: np.ndarray) -> np.ndarray:
    """Decode byte strings, which HDF5 and ARFF readers return, as UTF-8."""
    if column.dtype.kind == "O" and len(column) and all(isinstance(e, bytes) for e in column.flat):
        texts = [value.rstrip(b"\0").decode("utf-8", "replace") for value in column.flat]
        return np.array(texts, object).reshape(column.shape)
    return np.char.decode(column, "utf-8", "replace") if column.dtype.kind == "S" else column


def is_binary_matrix(column: np.ndarray) -> bool:
    """Return whether labels are a matrix of zeros and ones with several columns."""
    wide = is_matrix(column) and column.dtype.kind in "buif"
    return wide and bool(((column == 0) | (column == 1)).all())


def _is_one_hot(indicators: np.ndarray) -> bool:
    """Return whether every row of a binary matrix contains exactly one 1."""
    return bool((indicators.sum(1) == 1).all())


def _is_numeric(column: np.ndarray) -> bool:
    return all(isinstance(value, int | float | np.number) for value in column)


def count_missing(column: np.ndarray) -> int:
    """Count the values that are None, NaN or an empty string."""
    if column.dtype.kind == "f":
        return int(np.isnan(column).sum())
    if column.dtype.kind in "OU":
        import pandas as pd

        missing = pd.isna(column)
        return int(missing.sum()) + column[~missing].tolist().count("")
    return 0


# The encoders for each kind of labels


def _encode_classes(
    all_labels: np.ndarray, sizes: Sequence[int], known: Sequence[str], exact: bool
) -> EncodedLabels:
    """Map class labels to indices 0, 1, …, merging labels that are spellings of the same name.

    `sizes` has the number of labels in each split. `known` names the integer labels.
    """
    if all_labels.dtype.kind == "f":
        all_labels = _to_integers(all_labels)
    # `classes` has the sorted distinct labels, and `indices` has each sample's position among them.
    classes, indices = _factorize(all_labels)
    are_integers = all_labels.dtype.kind == "i"
    has_negatives = are_integers and len(all_labels) and all_labels.min() < 0
    if has_negatives and classes.tolist() != [-1, 1]:  # ±1 is a common coding of two classes.
        raise BadDataError(
            f"{int((all_labels < 0).sum()):,} labels are negative ({all_labels.min()}); set "
            "task.name=regression if they are quantities, or use non-negative integers or strings "
            "as class labels"
        )

    names = _class_names(classes, known, are_integers, is_plus_minus_one=bool(has_negatives))
    merged = _merge_duplicate_classes(names, indices, are_strings=not are_integers)
    if not (are_integers or exact):
        merged = _merge_case_variants(merged)
    _check_classes(merged.names, np.split(merged.numbers, np.cumsum(sizes)[:-1]))
    return replace(
        merged,
        names=tuple(normalize_name(name) for name in merged.names),
        notes=(*merged.notes, *_label_warnings(merged.names, merged.numbers)),
    )


def _class_names(
    classes: np.ndarray, known: Sequence[str], are_integers: bool, is_plus_minus_one: bool
) -> list[str]:
    """Name the sorted distinct labels by `known` if it covers them all, or else by value."""
    if is_plus_minus_one and len(known) == 2:
        return list(known)
    if known and are_integers and len(known) > classes[-1]:  # Even the largest label has a name.
        return [known[label] for label in classes]
    return [str(label) for label in classes]


def _merge_duplicate_classes(
    names: list[str], indices: np.ndarray, are_strings: bool
) -> EncodedLabels:
    """Merge classes whose names are equal in Unicode, and then those that differ by a final dot.

    `indices` has each sample's position in `names`.
    """
    has_unicode_duplicates = are_strings and _has_equal_spellings(names)
    if has_unicode_duplicates:
        names, merged_index = merge_spellings(names)
        indices = merged_index[indices]

    normalized = [normalize_name(name) for name in names]
    dotted = _dotted_duplicates(normalized)
    # Both merges mark the dataset's hash: the first with `corrected`, the second with `revision`.
    if not dotted:
        return EncodedLabels(tuple(names), indices, corrected=has_unicode_duplicates)
    undotted = [name.rstrip(".") if name in dotted else name for name in normalized]
    merged_names, merged_index = merge_spellings(undotted)
    listed = join_first([repr(name) for name in dotted])
    note = (
        f"the labels {listed} are merged with the same labels without the final dot; rename "
        "them if they are different classes"
    )
    return EncodedLabels(
        names=tuple(merged_names),
        numbers=merged_index[indices],
        notes=(note,),
        corrected=has_unicode_duplicates,
        revision=1,
    )


def _merge_case_variants(encoded: EncodedLabels) -> EncodedLabels:
    """Merge classes such as "yes" and "Yes", each under its most frequent spelling."""
    keys = [_case_key(name) for name in encoded.names]
    if {key.lower() for key in keys} in _YES_AND_NO:
        keys = [key.lower() for key in keys]
    if len(set(keys)) in (1, len(keys)):  # A single class cannot be what is meant.
        return encoded
    counts = np.bincount(encoded.numbers)
    name_by_key: dict[str, str] = {}
    for index in np.argsort(-counts, kind="stable"):
        name_by_key.setdefault(keys[index], encoded.names[index])
    new_names = [name_by_key[key] for key in keys]
    classes, new_indices = _factorize(np.array(new_names, object))
    changes = [
        f"{old[:40]!r} as {new[:40]!r}"
        for old, new in zip(encoded.names, new_names, strict=True)
        if old != new
    ]
    note = Info(
        f"labels that differ only in case or spacing are one class ({join_first(changes)}); set "
        "data.exact_labels=true to keep them apart"
    )
    return replace(
        encoded,
        names=tuple(classes),
        numbers=new_indices[encoded.numbers],
        notes=(*encoded.notes, note),
        revision=_MERGED_CASE_REVISION,
        question=_case_question(encoded.names, new_names, counts),
    )


def _case_question(names: Sequence[str], merged_names: Sequence[str], counts: np.ndarray) -> str:
    """Return the error about a merged spelling that may be a class of its own, or ""."""
    count_of = dict(zip(names, counts.tolist(), strict=True))
    smallest_class = min(count_of[name] for name in merged_names)
    words = {name.lower() for name in names}
    answers = {word for pair in _YES_AND_NO if pair <= words for word in pair}
    for name, usual in zip(names, merged_names, strict=True):
        count = count_of[name]
        is_slip = _SLIP_RATIO * count <= count_of[usual] and 4 * count <= smallest_class
        if not (is_slip or name.lower() in answers or _spaced(name) == _spaced(usual)):
            return (
                f"the labels {usual[:40]!r} and {name[:40]!r} differ only in case; set "
                "data.exact_labels=true if they are different classes, or data.merge_labels=true "
                "if they are one"
            )
    return ""


def _spaced(name: str) -> str:
    return re.sub(r"[\s_]+", " ", normalize_name(name))


def _case_key(name: str) -> str:
    """Return a name without the differences of case and spacing that have no meaning."""
    key = _spaced(name).lower()
    # Case tells apart single letters, as in handwriting, and the genotypes AA, Aa and aa.
    return name if len(set(key)) == 1 else key


def _to_integers(labels: np.ndarray) -> np.ndarray:
    """Convert whole floating-point labels to int64, unless some are too large for it."""
    if float(np.abs(labels).max(initial=0)) >= 2.0**63:
        raise BadDataError(
            "some labels are too large to be class indices (2^63 or more); set "
            "task.name=regression if they are quantities to predict"
        )
    return labels.astype(np.int64)


def _factorize(values: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the sorted unique values and the inverse indices, like `np.unique`.

    The elements of an object array are compared as strings.
    """
    if values.dtype.kind == "i" and len(values) and 0 <= values.min() <= values.max() < len(values):
        # Small integers are counted, which is faster than sorting them.
        present = np.bincount(values) > 0
        # A value's code is its rank among the values that are present. If these are 0, 2 and 3,
        # the table of ranks is [0, 0, 1, 2], which maps them to 0, 1 and 2.
        codes = values if present.all() else (np.cumsum(present) - 1)[values]
        return np.flatnonzero(present), codes.astype(np.int64)
    if values.dtype.kind in "OU":
        # Sorting only the distinct strings is much faster than sorting all. The strings are first
        # numbered in order of appearance, and `ranks` converts those codes to the sorted order.
        seen: dict[str, int] = {}
        first_seen_codes = [seen.setdefault(str(value), len(seen)) for value in values.tolist()]
        distinct, ranks = np.unique(np.array(list(seen), object), return_inverse=True)
        return distinct, ranks.astype(np.int64)[first_seen_codes]
    distinct, codes = np.unique(values, return_inverse=True)
    return distinct, codes.astype(np.int64).reshape(-1)


def _dotted_duplicates(names: list[str]) -> list[str]:
    """Return the names that are another of the `names` followed by one or more dots.

    For example, the test file of UCI Adult has ">50K." where the training file has ">50K".
    """
    present = set(names) - {""}
    return [name for name in names if name.endswith(".") and name.rstrip(".") in present]


def _check_classes(names: Sequence[str], splits: Sequence[np.ndarray]) -> None:
    """Raise `BadDataError` unless there are two or more classes, each with a training sample."""
    if len(names) < 2:
        raise BadDataError(
            f"the dataset has {len(names)} class ({join_first(names)}); at least 2 are needed for "
            "classification, so check that the right labels were selected"
        )
    unseen = np.flatnonzero(np.bincount(splits[0], minlength=len(names)) == 0)
    if len(unseen):
        split_name = "test" if unseen[0] in splits[1] else "validation"
        remedy = "check its spelling or remove its samples"
        if all(map(is_number, names)):
            remedy = "remove its samples, or set task.name=regression if the labels are quantities"
        name = names[int(unseen[0])][:80]
        cause = f"class {name} is in the {split_name} set but not in the training set"
        raise BadDataError(likely_error(cause, remedy, names, sum(map(len, splits))))


def _label_warnings(names: Sequence[str], indices: np.ndarray) -> Iterator[str]:
    """Warn about labels that look like typos. `indices` has each sample's class index."""
    rare = [repr(names[n][:40]) for n in np.flatnonzero(np.bincount(indices) == 1).tolist()]
    if rare:
        text = f"these classes have a single sample: {join_first(rare)}"
        hint = other_task(names, len(indices))
        yield f"{hint}; {text}" if hint else text
    # Names that still differ in case are meant to, so only their punctuation is compared.
    one_per_case = {name_key(name): name for name in names}
    if note := similar_names([*one_per_case.values()], "classes"):
        yield note


def encode_regression(
    values: np.ndarray, training: int, notes: tuple[str, ...] = ()
) -> EncodedLabels:
    """Encode regression targets, and bin them by quantile for label-skew partitioning.

    Args:
        values: the targets of all samples, training samples first.
        training: the number of training samples.
        notes: messages for the user.

    Raises:
        BadDataError: the targets are constant or are not finite numbers.
    """
    if values.dtype.kind == "O":
        if invalid := [word for word in values.tolist() if not is_number(word)]:
            raise BadDataError(
                f"label {invalid[0][:40]!r} is not a number, which regression requires; correct "
                "the label, or use task.name=classification"
            )
        values = values.astype(np.float64)
    if not np.isfinite(values).all():
        raise BadDataError(
            f"label {values[~np.isfinite(values)][0]:g} is not finite; correct this regression "
            "target or remove its sample"
        )
    if not training:
        raise BadDataError(
            "the dataset has no samples; provide at least one labelled training sample"
        )
    for split_name, split in (("training", values[:training]), ("test", values[training:])):
        if len(split) and split.min() == split.max():
            raise BadDataError(
                f"in the {split_name} set, all labels are {split[0]:g}: there is nothing to "
                "predict; regression needs targets that vary, so check the label column"
            )

    edges = _quantile_edges(values[:training])
    bin_indices = np.searchsorted(edges, values, side="left").astype(np.int64)
    edge_texts = [f"{end:.4g}" for end in edges]
    between = [f"{lower} to {upper}" for lower, upper in pairwise(edge_texts)]
    names = [f"up to {edge_texts[0]}", *between, f"above {edge_texts[-1]}"]
    return EncodedLabels(tuple(names), bin_indices, notes, targets=values.astype(np.float64))


def _quantile_edges(targets: np.ndarray) -> np.ndarray:
    """Return the edges that divide the targets into bins with equal numbers of samples.

    An edge is the largest target of the bin below it. For example, the targets 1, 2, …, 30 form
    three bins, with the edges 10 and 20.
    """
    ordered = np.sort(targets)
    # A small training set gets fewer bins, so that each has about `QUANTILE_BINS` samples or more.
    num_bins = max(2, min(QUANTILE_BINS, len(ordered) // QUANTILE_BINS))
    bin_ends = (np.arange(1, num_bins) * len(ordered)) // num_bins
    edges = ordered[bin_ends - 1]
    # With ties, edges may repeat or equal the maximum. Either would leave a bin empty.
    edges = np.unique(edges[edges < ordered[-1]])
    # If no edge remains, the smallest target forms one bin, and all larger ones form the other.
    return edges if len(edges) else ordered[:1]


def encode_multilabel(
    train: np.ndarray, test: np.ndarray | None, known: Sequence[str] = ()
) -> EncodedLabels:
    """Encode multi-label targets.

    For partitioning, a sample's class is its rarest label. A sample without any label is assigned
    to the most frequent one.

    Args:
        train, test: (N, K) binary indicator matrices.
        known: the names of the K labels.

    Raises:
        BadDataError: the splits differ in K, or all training samples have the same labels.
    """
    if test is not None and test.shape[1:] != train.shape[1:]:
        raise BadDataError(
            f"the multi-label training labels have shape {train.shape} but the test labels have "
            f"shape {test.shape}; give the two matrices the same number of columns"
        )
    indicators = (train if test is None else np.concatenate([train, test])).astype(np.float32)
    num_labels = train.shape[1]
    names = (
        tuple(known)
        if len(known) == num_labels
        else tuple(str(label) for label in range(num_labels))
    )
    training_counts = indicators[: len(train)].sum(0)
    is_on_none_or_all = np.isin(training_counts, (0, len(train)))  # one value per label
    if is_on_none_or_all.all():
        raise BadDataError(
            "all training samples have the same labels: there is nothing to predict; check that "
            "the right label columns were selected"
        )
    absent_names = [repr(names[label]) for label in np.flatnonzero(training_counts == 0)]
    notes = (
        (f"no training sample has the label {join_first(absent_names)}",) if absent_names else ()
    )
    # With the columns sorted from rare to frequent, a row's first 1 is its rarest label.
    rare_to_frequent = np.argsort(training_counts, kind="stable")
    first_present = indicators[:, rare_to_frequent].argmax(1)
    rarest = np.where(indicators.any(1), rare_to_frequent[first_present], rare_to_frequent[-1])
    return EncodedLabels(names, rarest.astype(np.int64), notes, targets=indicators)


def encode_unlabelled(train: np.ndarray, test: np.ndarray | None) -> EncodedLabels:
    """Assign all unlabelled texts to a single placeholder class."""
    count = len(train) if test is None else len(train) + len(test)
    return EncodedLabels(("text",), np.zeros(count, np.int64))


# Client IDs and the test set


def encode_clients(train: np.ndarray | None, test: np.ndarray | None) -> np.ndarray | None:
    """Return each sample's client index, numbering the clients in sorted order.

    Training samples come first. Test samples are included only if all of them have a client. The
    result is None if the dataset has no clients.

    Raises:
        BadDataError: a training sample has no client.
    """
    if train is None:
        return None
    ids_by_split = [decode_client_ids(train)]
    if test is not None and not count_missing(np.asarray(test)):
        ids_by_split.append(decode_client_ids(test))
    names, indices = _factorize(np.concatenate(ids_by_split))
    if names.dtype.kind == "O" and _has_equal_spellings(names):
        _, merged_index = merge_spellings(names.tolist())
        indices = merged_index[indices]
    return indices


def decode_client_ids(column: np.ndarray) -> np.ndarray:
    """Return a split's client IDs with byte strings decoded, and check that none is missing."""
    ids = _decode_bytes(np.asarray(column))
    if ids.ndim != 1:
        raise BadDataError(
            f"the client IDs have shape {ids.shape}; pass a one-dimensional array with one client "
            "ID per sample"
        )
    if missing := count_missing(ids):
        raise BadDataError(
            f"{missing:,} of {len(ids):,} samples have no client ID; fill in their IDs or remove "
            "those samples"
        )
    return ids


def hold_out(labels: np.ndarray, _names: Sequence[str] = ()) -> np.ndarray:
    """Select a fifth of each class as the test set, with a fixed seed; return a boolean mask.

    `_names` are the classes' names, for the error message.

    Raises:
        BadDataError: every class has fewer than five samples.
    """
    is_test = partitioning.stratified_holdout(labels, lambda count: count // HELD_OUT)
    if not is_test.any():
        cause = f"no class has {HELD_OUT} samples or more, so no test set can be held out"
        remedy = (
            "add more samples or provide a separate test set, or set task.name=regression if the "
            "labels are quantities"
        )
        raise BadDataError(likely_error(cause, remedy, _names, len(labels)))
    return is_test


# Splits, files or clients that number their classes differently


def match_classes(
    reference: Sequence[str], other: Sequence[str], disjoint: bool = False
) -> tuple[tuple[str, ...], np.ndarray | None, str]:
    """Align the class names of one dataset split, `other`, with those of a `reference` split.

    For example, the reference (cat, dog) and the other names (dog, fox) give the combined names
    (cat, dog, fox) and the new indices [1, 2].

    If the lists have no name in common, they are assumed to name the same classes in the same
    order. With `disjoint`, they are assumed to name different classes, as two clients' lists may.

    Returns:
        The reference names followed by any new ones; the index in that list of each name in
        `other`, or None if no index changes; and a note for the user.
    """
    # No index changes without a reference, or if the reference starts with the same names.
    if not reference or tuple(reference[: len(other)]) == tuple(other):
        return tuple(reference or other), None, ""
    names = list(reference)
    # Each name is looked up as it is, and then by its `name_key`, which ignores case and spacing.
    # A name that the reference lacks gets the index −1 for now.
    unmatched = set(names) - set(other)  # Beside its own spelling, another one is another class.
    index_by_name = {name_key(name): n for n, name in enumerate(names) if name in unmatched}
    index_by_name |= {name: number for number, name in enumerate(names)}
    new_indices = np.array(
        [index_by_name.get(name, index_by_name.get(name_key(name), -1)) for name in other], np.int64
    )
    shares_no_name = (new_indices < 0).all()
    may_all_be_new = disjoint and len(other) > 0
    if shares_no_name and not may_all_be_new:
        note = (
            f"the class names {join_first(other)} have nothing in common with "
            f"{join_first(names)}, so classes are matched by index; check that they correspond"
        )
        return tuple(names), None, note
    for position in np.flatnonzero(new_indices < 0).tolist():
        new_indices[position] = len(names)
        names.append(other[position])
    if (new_indices == np.arange(len(new_indices))).all():
        return tuple(names), None, ""
    note = "the splits or files number their classes differently; classes are matched by name"
    return tuple(names), new_indices, note


def renumber(labels: np.ndarray, codes: np.ndarray | None, count: int) -> np.ndarray:
    """Replace each class index i in `labels` by the new index `codes[i]`.

    For a multi-label matrix, column i moves to position `codes[i]` of `count` columns. If `codes`
    is None, the labels are unchanged.

    Raises:
        BadDataError: a label has no class name.
    """
    if codes is None or labels.dtype.kind in "OSU":  # Strings are names, not indices.
        return labels
    if is_binary_matrix(labels) and labels.shape[1] == len(codes):
        reordered = np.zeros((len(labels), count), labels.dtype)
        reordered[:, codes] = labels
        return reordered
    # Some labels have no name if a matrix has another number of columns than there are names, or if
    # a class index is out of range.
    if is_binary_matrix(labels) or not np.isin(labels, np.arange(len(codes))).all():
        raise BadDataError(
            "the dataset's splits or files have different class names, and cannot be matched by "
            "name because some labels have no name; use the same list of classes in every split "
            "and file"
        )
    return codes[labels.astype(np.int64)]


# Different spellings of one name, which are merged if they are equal in Unicode, or else reported


def merge_spellings(names: Sequence[str]) -> tuple[list[str], np.ndarray]:
    """Merge names that are equal after Unicode normalization.

    Return the unique names, and the index among them of each input name.
    """
    index: dict[str, int] = {}
    codes = [index.setdefault(normalize_name(name), len(index)) for name in names]
    return list(index), np.array(codes)


def _has_equal_spellings(names: Any) -> bool:
    """Return whether some of the distinct `names` are equal after Unicode normalization."""
    return len({normalize_name(name) for name in names}) < len(names)


def similar_names(names: Sequence[str], noun: str) -> str:
    """Return a warning if some names differ only in case, spacing or punctuation, or else "".

    `noun` says what the names are, such as "classes" or "clients".
    """
    groups: dict[str, list[str]] = {}
    for name in names:
        groups.setdefault(_spelling_key(name), []).append(name)
    similar = [repr(name[:40]) for group in groups.values() if len(group) > 1 for name in group]
    if not similar:
        return ""
    return (
        f"{join_first(similar, 6)} are different {noun} but differ only in case, spacing or "
        "punctuation; use one spelling if they mean the same"
    )


def similar_clients(clients: np.ndarray | None) -> str:
    """Return a warning if client IDs differ only in case, spacing or punctuation, else ""."""
    if clients is None or clients.dtype.kind not in "OU":
        return ""
    names = set(clients.tolist())
    if len(names) > _MAX_COMPARED:
        return ""
    return similar_names(sorted({normalize_name(str(name)) for name in names}), "clients")


def _spelling_key(name: str) -> str:
    """Return a name without differences of case, spacing and meaningless punctuation."""
    # Meaningful punctuation is first replaced by characters that the last step does not remove. A
    # leading or trailing hyphen becomes a minus sign, so that -1 differs from 1, and A- from A.
    signed = re.sub(r"^-|-+$", lambda signs: "−" * len(signs[0]), normalize("NFKC", name))
    # A separator between two digits becomes a middle dot, so that 1.2 differs from 12.
    separated = re.sub(r"(?<=\d)[\W_](?=\d)", "·", signed)
    # A name that consists only of punctuation is its own key.
    return _PUNCTUATION.sub("", name_key(separated)) or name
