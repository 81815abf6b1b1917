"""Read Hugging Face datasets through the `datasets` library.

`load` fetches a dataset, and `read_splits` converts its training and test splits. Each split
becomes an Arrow table and then a `RawSplit`, which holds its samples, labels and client IDs, and
notes for the user.

The arguments `label` and `client` name the label column and the client column. If one is "", the
column is found by its usual names. A `ClassLabel` column holds integers, for which the library also
stores class names. It may hold the labels or a categorical feature.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from fedscale.core.install import install_command
from fedscale.data.custom.folders.split_names import ROLES, validation_name
from fedscale.data.custom.table import (
    LABELS,
    TESTS,
    BadDataError,
    EncodedImages,
    Info,
    RawSplit,
    client_keys,
    ignored_note,
    name_key,
)
from fedscale.data.custom.tables import columns
from fedscale.data.custom.tables.chosen_columns import NO_EXCLUSION, Exclusion
from fedscale.data.custom.validation_set import with_validation

if TYPE_CHECKING:
    import pyarrow as pa


def load(name: str) -> Any:
    """Load a Hugging Face dataset from a local folder, the library's cache or the Hub.

    Args:
        name: a dataset ID with an optional configuration (`cifar10`, `org/name:config`), or a
            local folder.

    Raises:
        BadDataError: the library is not installed, or the dataset cannot be found or downloaded.
    """
    try:
        import datasets

        # Without the library, Python imports any local folder named "datasets" as a namespace
        # package, whose `__file__` is None.
        if getattr(datasets, "__file__", "") is None:
            raise ImportError
    except ImportError:
        raise BadDataError(
            "the datasets library is missing, and Hugging Face datasets need it; install it with: "
            f"{install_command('huggingface')}"
        ) from None
    datasets.disable_progress_bars()
    datasets.logging.set_verbosity_error()
    repository, _, config = name.partition(":")
    folder = os.path.expanduser(repository)
    try:
        if _is_saved_dataset(folder):
            return datasets.load_from_disk(folder)
        if os.path.isdir(folder):
            return datasets.load_dataset(folder, config or None)
        with _from_cache_if_offline():
            return datasets.load_dataset(repository, config or None)
    except Exception as error:  # the library raises many unrelated types
        reason = _short_reason(error)
        raise BadDataError(
            f"the dataset cannot be loaded ({type(error).__name__}: {reason}); check its name and "
            "the network connection, or use a local copy"
        ) from None


def _short_reason(error: Exception) -> str:
    """Return the start of an error's first line, without any details in parentheses."""
    lines = str(error).splitlines()
    if not lines:
        return ""
    summary, _, _ = lines[0].partition(" (")
    return summary[:160]


def _is_saved_dataset(folder: str) -> bool:
    """Return whether `save_to_disk` of a `DatasetDict` or a `Dataset` has written the folder."""
    markers = ("dataset_dict.json", "state.json")
    return any(os.path.isfile(os.path.join(folder, marker)) for marker in markers)


@contextmanager
def _from_cache_if_offline() -> Iterator[None]:
    """Switch to offline mode if the Hub is unreachable, avoiding half a minute of retries."""
    import datasets
    from huggingface_hub import constants
    from huggingface_hub.utils import get_session

    # The two libraries each have their own offline flag.
    previous_flags = datasets.config.HF_HUB_OFFLINE, constants.HF_HUB_OFFLINE
    if not any(previous_flags):
        try:
            get_session().head(constants.ENDPOINT, timeout=5)
        except Exception:  # the HTTP clients raise many unrelated types
            datasets.config.HF_HUB_OFFLINE = constants.HF_HUB_OFFLINE = True
    try:
        yield
    finally:
        datasets.config.HF_HUB_OFFLINE, constants.HF_HUB_OFFLINE = previous_flags


def read_splits(
    dataset: Any, label: str = "", client: str = "", _exclusion: Exclusion = NO_EXCLUSION
) -> tuple[RawSplit, RawSplit | None]:
    """Return the training and test splits of a Hugging Face `Dataset` or `DatasetDict`.

    The validation split is used if there is no test split, or if all test labels are hidden (−1).

    Raises:
        BadDataError: there is no training split, or the dataset is streamed.
    """
    splits = _splits_by_name(dataset)
    train_table = _exclusion.apply(to_arrow(splits["train"], client))
    columns.check_client(train_table.column_names, client)

    def read_aligned(name: str) -> tuple[RawSplit, dict[str, tuple[str, ...]], list[str]]:
        """Read a split with its classes numbered like those of the training split."""
        (_, table), classes_by_column, notes = columns.align_class_columns(
            tables=[train_table, _exclusion.apply(to_arrow(splits[name], client))],
            names=[class_names(splits["train"]), class_names(splits[name])],
        )
        return _to_raw_split(table, classes_by_column, label, client), classes_by_column, notes

    def read_validation() -> RawSplit:
        split, _, notes = read_aligned(validation_name(splits))
        return split.with_notes(*notes)

    # Try the evaluation splits in order of preference, until one has public labels.
    examined_names = ["train"]  # A note lists all other splits as ignored.
    hidden_note = ""  # This note names the last split that was rejected for its hidden labels.
    for name in TESTS:  # "test", "validation", "dev" and similar names
        if name not in splits:
            continue
        examined_names.append(name)
        test, classes_by_column, class_notes = read_aligned(name)
        if _has_public_labels(test):
            validation = validation_name(splits) if name in ROLES["test"] else ""
            unused_note = ignored_note("splits", splits, [*examined_names, validation])
            train = _to_raw_split(train_table, classes_by_column, label, client)
            train = with_validation(train, read_validation, validation)
            return train.with_notes(hidden_note, *class_notes, unused_note), test
        hidden_note = f"the {name} split is ignored because its labels are not public"

    # No split can serve for testing.
    unused_note = ignored_note("splits", splits, examined_names)
    train = _to_raw_split(train_table, class_names(splits["train"]), label, client)
    return train.with_notes(hidden_note, unused_note), None


def _has_public_labels(split: RawSplit) -> bool:
    """Return whether a split has real labels. Benchmarks hide them by setting all to −1."""
    if isinstance(split.labels, EncodedImages):  # The labels are segmentation masks.
        return True
    return bool((split.labels != -1).any())


def _splits_by_name(dataset: Any) -> dict[str, Any]:
    """Return a dataset's splits, among them "train". A single split always gets that name."""
    splits = dict(dataset) if isinstance(dataset, Mapping) else {"train": dataset}
    if "train" in splits:
        return splits
    if len(splits) > 1:
        raise BadDataError(
            f"no split is named train (the dataset has {', '.join(splits)}); rename the split "
            "that you want to train on to 'train'"
        )
    return {"train": next(iter(splits.values()))}


def is_dataset(value: Any) -> bool:
    """Return whether a value is one split of a Hugging Face dataset."""
    modules = (kind.__module__ for kind in type(value).__mro__)
    return (
        hasattr(value, "column_names")
        and not isinstance(value, Mapping)
        and any(module.startswith("datasets.") for module in modules)
    )


def is_transformed(split: Any) -> bool:
    """Return whether a Hugging Face dataset returns rows that differ from the stored ones.

    This happens with `set_transform`, or when images are converted to a mode other than RGB.
    """
    if not hasattr(split, "__len__"):  # a streaming dataset
        return False
    modes = (getattr(feature, "mode", None) for feature in split.features.values())
    has_transform = split.format["type"] == "custom"
    return has_transform or any(mode not in (None, "RGB") for mode in modes)


def class_names(split: Any) -> dict[str, tuple[str, ...]]:
    """Return the class names of each `ClassLabel` column of a Hugging Face dataset."""
    features = split.features.items()
    return {name: tuple(kind.names) for name, kind in features if getattr(kind, "names", None)}


def check_not_streamed(split: Any) -> None:
    """Reject a streaming dataset, which could download an unbounded amount of data."""
    if not hasattr(split, "with_format") or not hasattr(split, "__len__"):
        raise BadDataError(
            "streaming datasets are not supported; load the Hugging Face dataset without "
            "streaming=True, or take a finite sample with "
            "Dataset.from_list(list(stream.take(10_000)))"
        )


def to_arrow(split: Any, client: str = "") -> Any:
    """Convert a Hugging Face dataset to an Arrow table, omitting inputs hidden by `set_format`."""
    check_not_streamed(split)
    table = split.with_format("arrow")[:]
    if split.format["output_all_columns"]:
        return table
    # Label and client columns are kept even if they are hidden. `LABELS` and `client_keys` give
    # their possible names, and `name_key` makes the comparison ignore case and spacing.
    visible_keys = {*map(name_key, split.format["columns"]), *LABELS, *client_keys(client)}
    return table.select([name for name in table.column_names if name_key(name) in visible_keys])


def _to_raw_split(
    table: pa.Table, classes_by_column: Mapping[str, tuple[str, ...]], label: str, client: str
) -> RawSplit:
    """Extract samples and labels from an Arrow table, and attach the names of the classes.

    `classes_by_column` holds the class names of each Hugging Face `ClassLabel` column.
    """
    split = _find_samples_and_labels(table, classes_by_column, label, client)
    if isinstance(split.labels, EncodedImages):  # The labels are segmentation masks.
        return split
    are_class_indices = split.labels.dtype.kind in "iu" and split.labels.min(initial=0) >= 0
    if (
        are_class_indices and split.labels.ndim == 1
    ):  # `split.label` is the name of the label column.
        return replace(split, classes=classes_by_column.get(split.label, ()))
    return split


def _find_samples_and_labels(
    table: pa.Table, classes_by_column: Mapping[str, tuple[str, ...]], label: str, client: str
) -> RawSplit:
    """Convert an Arrow table to a split, guessing the label column if the table seems to lack one.

    For example, a table with an image column and a single `ClassLabel` column named "species" gets
    its labels from "species".
    """
    try:
        return columns.to_split(table, label, client)
    except BadDataError:
        class_columns = [
            name for name in classes_by_column if name_key(name) not in client_keys(client)
        ]
        can_guess = (
            not label
            and len(class_columns) == 1
            and not columns.find_column(table.column_names, LABELS)
        )
        if can_guess:
            split = columns.to_split(table, class_columns[0], client)
            # `split.sample` names the column that holds whole samples, such as images. Without such
            # a column, the data is tabular, and the `ClassLabel` column may be just a feature.
            if split.sample:
                return split.with_notes(Info(f"the labels are the classes in column {split.label}"))
        raise  # The guess did not help, so the original error is reported.
