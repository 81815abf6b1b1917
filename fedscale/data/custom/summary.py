"""Check a converted dataset, and bundle its arrays with their metadata and notes.

This is the last step of `conversion.convert_splits`, and it changes no sample or label. All arrays
cover the training, test and validation splits in that order, and `testing` marks the samples that
do not train. A note is a message for the user; an empty one is ignored.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from fedscale.data.checks.overlap import split_warnings
from fedscale.data.custom import labels, offsets
from fedscale.data.custom.folders.layout import as_settings
from fedscale.data.custom.images.float_images import UNROUNDED
from fedscale.data.custom.lazy_samples import LazySamples
from fedscale.data.custom.metadata import DatasetMetadata, UserData
from fedscale.data.custom.site_checks import compare_sites, dropped_clients_note
from fedscale.data.custom.table import (
    Info,
    RawSplit,
    ignored_note,
)
from fedscale.data.custom.tables.frame import Frame
from fedscale.data.custom.text.texts import TEXT, Texts
from fedscale.data.custom.validation import find_problems, subsample
from fedscale.data.custom.values import Concatenation, Samples
from fedscale.data.sampling import Sampling
from fedscale.data.scaling import FeatureStatistics
from fedscale.data.size_limits import check_padding

_MAX_SCALE_ROWS = 2_000_000
"""Maximum number of training rows from which `data.scale=auto` is decided."""
_MAX_LAZY_SCALE_ROWS = 128
"""The same number for samples that have to be read from the user's dataset."""


def build_dataset(
    train: RawSplit,
    test: RawSplit | None,
    samples: Samples,
    encoded: labels.EncodedLabels,
    testing: np.ndarray,
    *,
    owners: np.ndarray | None,
    clients: np.ndarray | None,
    validation: RawSplit | None,
    identities: dict[str, np.ndarray],
) -> UserData:
    """Check the clients, and bundle the converted samples and labels with their metadata.

    `owners` and `clients` have each sample's client index before and after `training_clients` has
    dropped some clients. Both are None if the dataset has no client IDs.
    """
    notes = [_test_clients_note(train, test, clients), _test_columns_note(train, test)]
    if validation:
        notes.append(validation.note)
    client_names: Any = ()
    if clients is not None and owners is not None:
        client_names = _client_names(train, clients)
        if test is None:  # The held-out test set may have taken all samples of a client.
            notes.append(dropped_clients_note(owners, clients))
        # `compare_sites` warns if the clients seem to code their labels or columns differently.
        notes += compare_sites(train, samples, encoded, clients, client_names)

    # These notes are appended to the reader's note on the training split, which `_metadata` lists.
    train_with_notes = train.with_notes(*notes)
    splits = [train_with_notes] if test is None else [train_with_notes, test]
    metadata = _metadata(splits, samples, encoded, testing)
    if validation:
        count = len(validation.labels)
        metadata = replace(metadata, test=metadata.test - count, _validation=count)
    if clients is not None:
        metadata = replace(metadata, clients=int(clients.max()) + 1)
    # The largest revision of any step enters the dataset's hash.
    revision = max(samples.revision, encoded.revision, *(split.revision for split in splits))
    size = len(train.labels)
    data = UserData(
        metadata,
        items=samples.items,
        labels=encoded.numbers,
        clients=clients,
        testing=testing,
        targets=encoded.targets,
        revision=revision,
        client_names=client_names,
        _sampling=Sampling.join([train._sampling, None], [size, len(testing) - size]),
    )
    return _with_identities(data, identities) if identities else data


def _with_identities(data: UserData, identities: dict[str, np.ndarray]) -> UserData:
    """Add the samples' identities, and messages about the splits that share some.

    The messages are only printed, because each run stores those about the splits that it uses.
    """
    values = np.stack(list(identities.values()), axis=1)
    trains, validates, tests = data._uses()
    splits = {"training": values[trains], "validation": values[validates], "test": values[tests]}
    notes = (*data.metadata.notes, *split_warnings(splits, list(identities)))
    metadata = replace(data.metadata, notes=notes, _identity_names=tuple(identities))
    return replace(data, metadata=metadata, _identities=values)


def _test_clients_note(train: RawSplit, test: RawSplit | None, clients: np.ndarray | None) -> str:
    """Return a warning if a test set's client IDs cannot be used, or else ""."""
    if test is None or test.clients is None:
        return ""
    if clients is None:
        return "the test set's client IDs are ignored, because the training set has none"
    test_clients = clients[len(train.labels) :][: len(test.labels)]
    is_unknown = test_clients < 0
    if is_unknown.all() and len(is_unknown):
        cause = (
            "some test samples have no client ID"
            if labels.count_missing(np.asarray(test.clients))
            else f"no test client ID, such as {test.clients[0]}, occurs in the training set"
        )
        return (
            f"{cause}, so local scores do not use each client's own test samples, but the whole "
            "test set weighted by its labels; for own samples, set data.local_test=0.25"
        )
    if not is_unknown.any():
        return ""
    # Unknown IDs suggest a misspelling only if some clients have no test samples.
    untested_clients = np.setdiff1d(clients, test_clients)
    if len(untested_clients):
        return (
            f"{is_unknown.sum():,} test samples have client IDs that the training set lacks, such "
            f"as {test.clients[is_unknown.argmax()]}, and {len(untested_clients):,} clients have "
            "no test samples; check the spelling of the IDs"
        )
    return ""


def _test_columns_note(train: RawSplit, test: RawSplit | None) -> str:
    """Return a warning about the columns that only the test table has, or ""."""
    if not (test and isinstance(train.items, Frame) and isinstance(test.items, Frame)):
        return ""
    names = [name for name in test.items.columns.column_names if name]
    return ignored_note("columns of the test set", names, train.items.columns.column_names)


def _client_names(train: RawSplit, clients: np.ndarray) -> np.ndarray:
    """Return the ID in the user's data of each client index."""
    # A client's ID is read from its first sample in the training split.
    indices, first = np.unique(clients[: len(train.labels)], return_index=True)
    first_samples = first[indices >= 0]  # one per client; −1 marks dropped clients
    names = labels.decode_client_ids(np.asarray(train.clients)[first_samples])
    if names.dtype != object:
        return names
    texts = list(map(str, names))  # NumPy stores all of them at the width of the longest.
    longest = max(texts, key=len, default="")
    cause = f"the client ID {longest[:40]!r} has {len(longest):,} characters"
    check_padding(len(texts) * len(longest), sum(map(len, texts)), cause, "shorten that ID")
    return names.astype(str)


def _metadata(
    splits: Sequence[RawSplit],
    samples: Samples,
    encoded_labels: labels.EncodedLabels,
    testing: np.ndarray,
) -> DatasetMetadata:
    """Summarize a converted dataset: its classes, split sizes, sample shape and warnings.

    The caller fills in the content hash and the number of clients.
    """
    train = splits[0]
    items = samples.items
    notes = _all_notes(splits, samples, encoded_labels, testing)
    about = _describe_columns(train, samples)
    are_images = UNROUNDED in samples.preprocessing
    regresses_on_features = encoded_labels.labels_are == "numbers" and not are_images
    in_scale = _is_in_scale(items, testing, is_regression=regresses_on_features)
    in_scale = in_scale and not offsets.stored(samples.preprocessing).any()
    preprocessing = {"sample": train.sample, **train.preprocessing, **samples.preprocessing}
    if encoded_labels.labels_are == "numbers" and train.labels.ndim == 2 and train.classes:
        preprocessing["targets"] = train.classes
    return DatasetMetadata(
        sha256="",
        classes=encoded_labels.names,
        train=int((~testing).sum()),
        test=int(testing.sum()),
        clients=0,
        shape=items.shape[1:],
        dtype=TEXT if isinstance(items, Texts) else str(items.dtype),
        notes=tuple(map(str, notes)),
        about=about,
        black_white=samples.black_white,  # the original pixel range of images
        in_scale=in_scale,
        labels_are=encoded_labels.labels_are,
        # An `Info` is only printed, whereas other notes are also saved with a run's results.
        warnings=tuple(note for note in notes if not isinstance(note, Info)),
        preprocessing=json.dumps(preprocessing),
        # The remaining fields are passed on unchanged. They record how the reader has taken the
        # clients, classes and splits from a folder's paths, and any doubts about that.
        unclear=train.unclear,
        layout=train.layout,
        client_layouts=train.client_layouts,
        two_readings=train.two_readings,
        _has_drawn_test_set=len(splits) == 1,
        _has_validation_files=bool(train._validation),
    )


def _all_notes(
    splits: Sequence[RawSplit],
    samples: Samples,
    encoded_labels: labels.EncodedLabels,
    testing: np.ndarray,
) -> list[str]:
    """Check the converted data; return all notes about it, in order and without repeats."""
    train = splits[0]
    label_values = encoded_labels.numbers
    if encoded_labels.targets is not None and encoded_labels.labels_are == "numbers":  # regression
        label_values = encoded_labels.targets

    notes: list[str] = []
    if train.layout:
        notes.append(Info(f"the paths are read as {as_settings([train.layout])}"))
    notes += [split.note for split in splits]
    if train.built_in:
        # A built-in dataset is not checked for mistakes in its names and values. Such checks would
        # report FEMNIST's classes "A" and "a" as a typing error, for example.
        notes += map(Info, samples.notes)
    else:
        notes += [*samples.notes, *encoded_labels.notes, labels.similar_clients(train.clients)]
        notes += find_problems(samples.items, label_values, testing, samples.names)
    return list(dict.fromkeys(filter(None, notes)))


def _describe_columns(train: RawSplit, samples: Samples) -> str:
    """Return one line that names the input columns, then the label, then the ignored columns."""
    # `samples.about` may be empty. Otherwise, its first item describes the inputs, and the others
    # the ignored columns, as in ("2 columns are used: age, weight", "ignored: …").
    inputs = list(samples.about[:1])
    ignored = samples.about[1:]
    if not inputs and train.sample:  # A single column holds whole samples, such as images.
        inputs = [f"samples: {train.sample}"]
    label = f"label: {train.label}" if train.label else ""
    return "; ".join(filter(None, (*inputs, label, *ignored)))


def _is_in_scale(items: Any, testing: np.ndarray, is_regression: bool) -> bool:
    """Return whether the samples can be used without standardization.

    Only float features may need it, and for regression they always do.
    """
    if items.dtype != np.float32:
        return True
    if is_regression:
        return False
    if isinstance(items, LazySamples):
        examples = items[subsample(~testing, _MAX_LAZY_SCALE_ROWS)]
        return FeatureStatistics.of(examples, np.arange(len(examples))).in_scale
    rows = subsample(~testing, _MAX_SCALE_ROWS)  # These are indices of training samples.
    training = items.train if isinstance(items, Concatenation) else items
    return FeatureStatistics.of(training, rows).in_scale
