"""Read Hugging Face datasets through the `datasets` library.

Each split becomes an Arrow table and then a `RawSplit`, which holds its samples, labels and client
IDs, and notes for the user. The arguments `label` and `client` name the label and client columns,
or are "" to use the recognized names. `TESTS` has the names of evaluation splits in order of
preference.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from fedscale.data.custom import columns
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
from fedscale.install import install_command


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

        if getattr(datasets, "__file__", "") is None:  # a local folder that is named datasets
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
        # Keep the first line of the library's message, without the details in parentheses.
        reason = (str(error).splitlines() or [""])[0].partition(" (")[0][:160]
        raise BadDataError(
            f"the dataset cannot be loaded ({type(error).__name__}: {reason}); check its name and "
            "the network connection, or use a local copy"
        ) from None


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

    before = datasets.config.HF_HUB_OFFLINE, constants.HF_HUB_OFFLINE
    if not any(before):
        try:
            get_session().head(constants.ENDPOINT, timeout=5)
        except Exception:  # the HTTP clients raise many unrelated types
            datasets.config.HF_HUB_OFFLINE = constants.HF_HUB_OFFLINE = True
    try:
        yield
    finally:
        datasets.config.HF_HUB_OFFLINE, constants.HF_HUB_OFFLINE = before


def read_splits(
    dataset: Any, label: str = "", client: str = ""
) -> tuple[RawSplit, RawSplit | None]:
    """Return the training and test splits of a Hugging Face `Dataset` or `DatasetDict`.

    The validation split is used if there is no test split, or if all test labels are hidden (−1).

    Raises:
        BadDataError: there is no training split, or the dataset is streamed.
    """
    splits = _splits_by_name(dataset)
    train_rows = to_arrow(splits["train"], client)
    columns.check_client(train_rows.column_names, client)
    hidden_note = ""
    examined = ["train"]  # A note lists all other splits as ignored.
    for name in TESTS:
        if name not in splits:
            continue
        # The test table is renumbered to give each class the same index as the training table.
        (_, test_rows), classes, class_notes = columns.align_class_columns(
            [train_rows, to_arrow(splits[name], client)],
            [class_names(splits["train"]), class_names(splits[name])],
        )
        test = _to_raw_split(test_rows, classes, label, client)
        examined.append(name)
        has_public_labels = isinstance(test.labels, EncodedImages) or (test.labels != -1).any()
        if has_public_labels:
            unused_note = ignored_note("splits", splits, examined)
            train = _to_raw_split(train_rows, classes, label, client)
            return train.with_notes(hidden_note, *class_notes, unused_note), test
        hidden_note = f"the {name} split is ignored because its labels are not public"

    # No split can serve for testing.
    unused_note = ignored_note("splits", splits, examined)
    train = _to_raw_split(train_rows, class_names(splits["train"]), label, client)
    return train.with_notes(hidden_note, unused_note), None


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
    return split.format["type"] == "custom" or any(mode not in (None, "RGB") for mode in modes)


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
    rows = split.with_format("arrow")[:]
    if split.format["output_all_columns"]:
        return rows
    # Label and client columns are kept even if they are hidden. `name_key` normalizes a spelling.
    visible = {*map(name_key, split.format["columns"]), *LABELS, *client_keys(client)}
    return rows.select([name for name in rows.column_names if name_key(name) in visible])


def _to_raw_split(
    rows: Any, classes: Mapping[str, tuple[str, ...]], label: str, client: str
) -> RawSplit:
    """Extract samples and labels from an Arrow table, and attach the names of the classes.

    `classes` holds the class names of each Hugging Face `ClassLabel` column. If there is only one,
    it is the label column of a table of images or lists that otherwise has none.
    """
    try:
        split = columns.to_split(rows, label, client)
    except BadDataError:
        # If the table lacks a label column, try again with its only `ClassLabel` column.
        candidates = [name for name in classes if name_key(name) not in client_keys(client)]
        if label or len(candidates) != 1 or columns.find_column(rows.column_names, LABELS):
            raise
        split = columns.to_split(rows, candidates[0], client)
        # `split.sample` names the column that holds whole samples, such as images. Without one,
        # the `ClassLabel` column may be just a feature, so the first error stands.
        if not split.sample:
            raise
        split = split.with_notes(Info(f"the labels are the classes in column {split.label}"))
    if isinstance(split.labels, EncodedImages):  # The labels are segmentation masks.
        return split
    are_class_indices = split.labels.dtype.kind in "iu" and split.labels.min(initial=0) >= 0
    if are_class_indices:
        split = replace(split, classes=classes.get(split.label, ()))
    return split
