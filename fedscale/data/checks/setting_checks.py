"""Check the `data.*` settings against the dataset that they select.

`Data` calls these functions while it is validated. Each one raises a ValueError that names the
offending setting.
"""

from __future__ import annotations

from fedscale.data import catalogue
from fedscale.data.builtin import synthetic
from fedscale.data.custom import loading, named
from fedscale.data.custom.table import COLUMN_SETTINGS, NOT_A_FOLDER
from fedscale.data.partition.client_names import NameIndex


def check_mask_syntax(options: loading.ReadOptions) -> None:
    """Reject a `mask_classes` or `mask_ignore` that is malformed or repeats a value."""
    options._encoding.ranges()  # This parses both settings; the result is not needed.


def check_one_split_rule(options: loading.ReadOptions) -> None:
    """Reject `data.order_by` beside groups, because a series need not end in whole groups."""
    if options.order_by and (options.group_by or options._grouping):
        raise ValueError(
            f"data.order_by={options.order_by}: data.group_by, or {{group}} in data.layout, "
            "already decides how samples are held out; use only one of them"
        )


def check_merged_labels(name: str, options: loading.ReadOptions) -> None:
    """Reject `data.merge_labels` beside its opposite, or for built-in images."""
    if options.exact_labels:
        raise ValueError("data.merge_labels=true: data.exact_labels says the opposite; remove one")
    if name in catalogue.CATALOGUE:
        raise ValueError(
            "data.merge_labels=true: this built-in dataset has no labels to merge; remove the "
            "setting"
        )


def reject_custom_data_settings(options: loading.ReadOptions) -> None:
    """Reject the settings that select a table's column or a folder's layout."""
    for key in COLUMN_SETTINGS:
        if value := getattr(options, key):
            raise ValueError(
                f"data.{key}={value}: this setting selects a column and applies only to "
                "custom tables; remove it, or set data.name to a table such as a CSV file"
            )
    if options.use_validation:
        raise ValueError(
            "data.use_validation=true: this built-in dataset has no validation set; remove the "
            "setting to hold out training samples"
        )
    if options.exact_labels:
        raise ValueError(
            "data.exact_labels=true: this built-in dataset has no labels to merge; remove the "
            "setting"
        )
    if layout := options.layout:
        raise ValueError(NOT_A_FOLDER.format(layout))


def inspect_custom_dataset(
    name: str, options: loading.ReadOptions, keeps_natural_clients: bool
) -> loading.DatasetMetadata:
    """Read the dataset that `data.name` selects, and return its metadata."""
    if not loading.exists(name):
        raise ValueError(
            f"data.name={name!r}: this is neither a built-in dataset nor an existing "
            f"path; choose from {', '.join(catalogue.CATALOGUE)}, {synthetic.NAME}, "
            f"{', '.join(named.NAMED)}, or give a "
            "folder, a .csv, .parquet, .npz or .json file, or hf:NAME for a Hugging Face "
            "dataset"
        )
    try:
        return loading.inspect_dataset(name, options, keeps_natural_clients)
    except loading.BadDataError as error:
        raise ValueError(f"data.name={name}: {error}") from None


def inspect_public_dataset(name: str) -> loading.DatasetMetadata:
    """Read the custom dataset that `data.public` selects, and return its metadata."""
    if not loading.exists(name):
        raise ValueError(
            f"data.public={name}: this is neither a number of samples, a built-in dataset "
            f"nor an existing path; use 1000, for example, or one of "
            f"{', '.join(catalogue.CATALOGUE)}"
        )
    try:
        return loading.inspect_dataset(name, loading.ReadOptions())
    except loading.BadDataError as error:
        raise ValueError(f"data.public={name}: {error}") from None


def check_test_names(test_names: list[str], client_names: list[str], dataset_name: str) -> None:
    """Check that `data.test_client` lists some of the dataset's clients, but not all."""
    setting = f"data.test_client={'+'.join(test_names)}"
    if not client_names:
        raise ValueError(
            f"{setting}: data.name={dataset_name} has no named clients; set data.client or "
            "data.layout for a custom dataset, or remove the setting"
        )
    index = NameIndex(client_names)
    try:
        test_ids = index.numbers(test_names)
    except ValueError as error:  # A name is unknown.
        raise ValueError(f"{setting}: {error}") from None
    if len(set(test_ids)) < len(test_ids):
        raise ValueError(f"{setting}: a client is listed twice; name each one once")
    if len(test_ids) == len(client_names):
        raise ValueError(f"{setting}: no client would train; hold out fewer clients")
