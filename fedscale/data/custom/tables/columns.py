"""Find the sample, label, client and split columns of an Arrow table.

Columns are recognized by name, ignoring case. For example, `LABELS` lists the usual names of the
label column. A table of texts may have no labels, because a language model can train without them.

The argument `columns` is always a whole Arrow table. `label` and `client` are the settings
`data.label` and `data.client`, which name a column, or are "" to use the recognized names.

`to_splits` divides a table by its split column, and `to_split` converts each part to a `RawSplit`.
It finds the label and client columns with `find_optional_label`. The remaining columns are the
inputs: either one column whose cells are entire samples, which `read_samples` decodes, or several
feature columns, which are kept as a `Frame`.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from fedscale.data.custom.labels import match_classes
from fedscale.data.custom.table import (
    LABELS,
    NO_CLIENTS,
    SAMPLES,
    TOKENS,
    BadDataError,
    EncodedImages,
    RawSplit,
    ValidationSet,
    client_keys,
    ignored_note,
    join_first,
    name_key,
    names_by_key,
    normalize_name,
)
from fedscale.data.custom.tables.arrow_columns import (
    encoded_images,
    holds_images,
    is_scalar_type,
    scalar_values,
    stack_lists,
)
from fedscale.data.custom.tables.chosen_columns import require_columns
from fedscale.data.custom.tables.frame import (
    Frame,
    holds_dates,
    infer_type,
    is_number_or_boolean,
    is_prose,
)
from fedscale.data.custom.tables.nested_instances import flatten_instances
from fedscale.data.custom.tables.parsing import FileFormat
from fedscale.data.custom.text import conversations
from fedscale.data.custom.validation_set import SplitNames
from fedscale.data.size_limits import check_table

if TYPE_CHECKING:
    import pyarrow as pa

_ROW_NUMBERS = ("__index_level_", "Unnamed: ")
"""How the names of an unnamed pandas index start, in Parquet files and after `read_csv`."""
_MASKS = ("mask", "masks", "annotation", "segmentation", "segmentation_mask", "label_image")
"""Recognized names of a column of masks, if no column has a name from `LABELS`."""


def to_splits(
    columns: pa.Table, label: str = "", client: str = ""
) -> tuple[RawSplit, RawSplit | None]:
    """Divide a table into training and test splits by its `split` column, if it has one.

    Raises:
        BadDataError: no row belongs to the training split.
    """
    check_client(columns.column_names, client)
    split_column = find_column(columns.column_names, ("split",))
    # A column named "split" is an ordinary one if it holds numbers or was chosen as the label.
    is_split_the_label = bool(label) and name_key(label) == "split"
    if split_column is None or is_number_or_boolean(columns[split_column]) or is_split_the_label:
        return to_split(columns, label, client), None
    others = columns.drop_columns([split_column])

    def read(is_selected: np.ndarray) -> RawSplit:
        return to_split(others.filter(is_selected), label, client)

    return divide_rows(split_column, columns[split_column], read)


def divide_rows(
    name: str, column: pa.ChunkedArray, read: Callable[[np.ndarray], RawSplit]
) -> tuple[RawSplit, RawSplit | None]:
    """Return the splits that a column marks. `read` returns the samples of a row mask.

    Rows marked "test" form the test split. If there are none, validation rows are used instead.
    Otherwise, these are attached to the training split.
    """
    row_splits = np.array([str(value).strip().lower() for value in column.to_pylist()], object)
    present = set(row_splits.tolist())
    names = SplitNames.of(present)
    if not names.train:
        raise BadDataError(
            f"column {name} marks no training rows (its values are "
            f"{', '.join(sorted(present)[:6]):.200}); write 'train' in it for training rows and "
            "'test' for test rows, or numbers if it states folds"
        )
    train = replace(read(row_splits == names.train), _split_column=name)
    test = read(row_splits == names.test) if names.test else None
    if names.validation:
        is_validation = row_splits == names.validation
        note = f"{is_validation.sum():,} rows are ignored ({name}={names.validation})"
        train = replace(train, _validation=ValidationSet(partial(read, is_validation), note))
    used = [split for split in (names.train, names.validation, names.test) if split]
    if unused := sorted(present.difference(used)):
        num_unused = len(row_splits) - sum(int((row_splits == split).sum()) for split in used)
        train = train.with_notes(
            f"{num_unused:,} rows are ignored ({name}={', '.join(unused[:3]):.100}), because "
            "they belong to neither the training nor the test set"
        )
    return train, test


def to_split(columns: pa.Table, label: str = "", client: str = "") -> RawSplit:
    """Convert an Arrow table to one dataset split.

    The samples are one column of encoded images or numeric lists, or else all remaining columns.

    Args:
        columns: the table.
        label: name of the label column; empty to use the recognized names.
        client: likewise for the client column, which a test table may lack.

    Raises:
        BadDataError: a required column is missing or has an unsupported type.
    """
    check_table(columns)
    # Instruction data may nest several (input, output) pairs in a cell. Each pair becomes a row.
    columns = flatten_instances(columns)
    index_names = _index_columns(columns, client)
    regular_names = [name for name in columns.column_names if name not in index_names]
    label_name, client_name, no_label_error = find_optional_label(
        columns.select(regular_names), label, client
    )
    label_names = joined_label_columns(regular_names, label) or [label_name]
    input_names = [name for name in regular_names if name not in (*label_names, client_name)]

    # The sample column is "" if the inputs are separate columns, as they are in unlabelled chats.
    is_unlabelled = bool(no_label_error)
    is_unlabelled_chat = is_unlabelled and conversations.has_conversations(columns)
    sample_name = "" if is_unlabelled_chat else _sample_column(columns, input_names)
    unused = [name for name in input_names if name != sample_name] if sample_name else []

    items: np.ndarray | EncodedImages | Frame
    if sample_name:
        items, note, are_tokens = _read_sample_column(columns, sample_name, unused)
    elif input_names:
        items, note, are_tokens = Frame(columns.select(input_names)), "", False
    else:
        raise BadDataError(
            f"the table has only the label column {label_name}; add at least one column of input "
            "features"
        )

    clients = None if client_name is None else scalar_values(columns[client_name])
    split = RawSplit(
        items=items,
        labels=read_labels(columns, label_names),
        classes=tuple(label_names) if len(label_names) > 1 else (),
        clients=clients,
        note=note,
        label="+".join(label_names),
        sample=sample_name,
        tokens=are_tokens,
        lacks=no_label_error,  # This error is raised later, unless the samples are read as texts.
    )
    # The user is told about ignored index columns, except for plain row numbers.
    if named_index := [name for name in index_names if not name.startswith(_ROW_NUMBERS)]:
        split = split.with_notes(ignored_note("index columns", named_index))
    # An unnamed index of dates still orders the rows of a series.
    useful_index = [
        name for name in index_names if name in named_index or holds_dates(columns[name])
    ]
    if unused or useful_index:
        split = replace(split, _other_columns=columns.select([*unused, *useful_index]))
    # The file's parser has recorded the revision in the table.
    return replace(split, revision=FileFormat.of(columns).revision, client=client_name or "")


def _index_columns(columns: pa.Table, client: str = "") -> list[str]:
    """Return the names of the columns that store a pandas index.

    These are excluded from the features, because row order can leak the label.

    An index named like a sample, label or client column counts as a regular column.
    """
    declared_index = (columns.schema.pandas_metadata or {}).get("index_columns", [])
    regular_keys = {*SAMPLES, *LABELS, *client_keys(client)}
    index_names = []
    for name in columns.column_names:
        is_declared = name in declared_index and name_key(name) not in regular_keys
        if is_declared or name.startswith(_ROW_NUMBERS):
            index_names.append(name)
    return index_names


def _sample_column(columns: pa.Table, names: Sequence[str]) -> str:
    """Return the name of the column whose cells are entire samples, such as images or lists.

    A column with one of the usual names (`SAMPLES`) is preferred. Otherwise, return "" if the table
    holds chats, whose lists of messages are read elsewhere, or if all columns are scalar features.

    Raises:
        BadDataError: several columns could hold the samples.
    """
    usual_name = find_column(names, SAMPLES)
    if usual_name is not None and not is_scalar_type(columns[usual_name].type):
        return usual_name
    if conversations.has_conversations(columns.select(names)):
        return ""
    non_scalar_names = [name for name in names if not is_scalar_type(columns[name].type)]
    if len(non_scalar_names) > 1:
        raise BadDataError(
            f"several columns could hold the samples ({join_first(non_scalar_names)}); rename the "
            "column that the model should read to 'image', 'x' or 'tokens'"
        )
    return non_scalar_names[0] if non_scalar_names else ""


def _read_sample_column(
    columns: pa.Table, sample_name: str, unused: Sequence[str]
) -> tuple[np.ndarray | EncodedImages, str, bool]:
    """Return a column's samples, a note for the user, and whether the samples are token IDs.

    The note reports any padding, and the other input columns, which are `unused`.
    """
    items, note = read_samples(columns[sample_name], sample_name)
    was_padded = bool(note)  # Only lists of token IDs are ever padded.
    are_tokens = was_padded or name_key(sample_name) in TOKENS
    if unused:
        ignored = f"only column {sample_name} is used as input; ignored: {join_first(unused, 8)}"
        note = f"{note}; {ignored}" if was_padded else ignored
    return items, note, are_tokens


def read_samples(column: pa.ChunkedArray, name: str) -> tuple[np.ndarray | EncodedImages, str]:
    """Convert a table column of image files or numeric lists to one sample per row.

    Also return a message for the user if token lists had to be padded, and otherwise "".
    """
    import pyarrow.types as kinds

    column_type = column.type
    if kinds.is_struct(column_type) and column_type.get_field_index("bytes") >= 0:  # datasets.Image
        has_path = column_type.get_field_index("path") >= 0
        return encoded_images(column, name, field="bytes", has_path=has_path), ""
    if kinds.is_binary(column_type) or kinds.is_large_binary(column_type):
        return encoded_images(column, name), ""
    return stack_lists(column, name)


def read_labels(columns: pa.Table, label_names: Sequence[str]) -> Any:
    """Return the labels or segmentation masks, or zeros as placeholders for the name ""."""
    if len(label_names) > 1:
        return np.stack([_read_target(columns[name], name) for name in label_names], axis=1)
    [label_name] = label_names
    if not label_name:
        return np.zeros(len(columns), np.int64)
    column = columns[label_name]
    if holds_images(column):
        masks, _ = read_samples(column, label_name)
        return masks
    return scalar_values(column)


def _read_target(column: pa.ChunkedArray, name: str) -> np.ndarray:
    """Return one of several label columns as floats, with NaN for missing values."""
    import pyarrow as pa

    try:
        values: np.ndarray = infer_type(name, column).cast(pa.float64(), safe=False).to_numpy()
    except pa.ArrowException:
        raise BadDataError(
            f"column {name} is not numeric, which each of several targets must be; correct its "
            "values, or remove it from data.label"
        ) from None
    return values


def joined_label_columns(names: Sequence[str], label: str) -> list[str]:
    """Return the columns of a `data.label` such as "a+b", or [] if it has no plus sign."""
    return require_columns("data.label", label, names) if "+" in label else []


def select_features(columns: pa.Table) -> Frame:
    """Return the feature columns of an unlabelled table, without its pandas index."""
    return Frame(without_index(columns))


def without_index(columns: pa.Table) -> pa.Table:
    """Return a table without the columns in which pandas has stored its row index."""
    return columns.drop_columns(_index_columns(columns))


# The label and client columns, which the readers also look for before they build a split


def find_optional_label(
    columns: pa.Table, label: str = "", client: str = ""
) -> tuple[str, str | None, str]:
    """Find a table's label and client ID columns, allowing text data to have no labels.

    Args:
        columns: the table.
        label, client: the settings `data.label` and `data.client`; empty to use the usual names.

    Returns:
        The label column, the client column or None, and an error message. The message is normally
        "". For an unlabelled table of texts, the label column is "" instead, and the message is the
        error to raise if labels turn out to be needed.

    Raises:
        BadDataError: the table has neither labels nor texts.
    """
    requested_label = label or _default_mask_column(columns)
    names = _label_and_client_candidates(columns, requested_label)
    try:
        label_name, client_name = find_label_and_client(names, requested_label, client)
    except BadDataError as error:
        has_text = any(is_prose(name, columns[name]) for name in columns.column_names)
        if not requested_label and (has_text or conversations.has_conversations(columns)):
            return "", find_column(names, client_keys(client)), str(error)
        raise
    return label_name, client_name, ""


def _default_mask_column(columns: pa.Table) -> str:
    """Return the column of segmentation masks in a table without a usual label column, or ""."""
    if find_column(columns.column_names, LABELS):
        return ""
    image_columns = [name for name in columns.column_names if holds_images(columns[name])]
    return find_column(image_columns, _MASKS) or ""


def _label_and_client_candidates(columns: pa.Table, label: str) -> list[str]:
    """Return the column names, without parts of a conversation that look like labels or clients.

    Raises:
        BadDataError: `label` names the column of responses.
    """
    names = columns.column_names
    # `find_layout` returns the columns that make up a conversation. If "user" is among them, it
    # holds the user's messages, not client IDs.
    user_column = find_column(names, ["user"])
    if user_column and user_column in conversations.find_layout(columns):
        names.remove(user_column)

    # The responses of instruction data may be in a column with a usual label name, like "target".
    label_name = find_column(names, [name_key(label)] if label else LABELS) or ""
    if not conversations.is_response(columns, label_name):
        return names
    if label:
        raise BadDataError(
            f"data.label={label}: this column holds the responses of the instruction data, which "
            "are always the training targets; remove the setting, or name a column to partition "
            "the clients by, such as a category"
        )
    names.remove(label_name)
    return names


def find_label_and_client(
    names: Sequence[str], label: str = "", client: str = ""
) -> tuple[str, str | None]:
    """Return the names of the label column and the client column (None if there is none).

    Raises:
        BadDataError: there is no label column.
    """
    label_name = find_column(names, (name_key(label),) if label else LABELS)
    if targets := joined_label_columns(names, label):  # The first one stands for all.
        label_name = targets[0]
    if label_name is None:
        column_names = join_first([normalize_name(name) for name in names], 30)
        if label:
            raise BadDataError(
                f"no column matches data.label={label}; the columns are {column_names}, so set "
                "data.label to one of them"
            )
        raise BadDataError(
            f"no label column was found (looked for {', '.join(LABELS)}); the columns are "
            f"{column_names}; set data.label=NAME"
        )
    if not label:
        _reject_coordinate_as_label(names, label_name, client)
    if client and name_key(client) == name_key(label_name):
        raise BadDataError(
            f"data.client={client}: this is the label column; name another one, or set data.label"
        )
    others = [name for name in names if name not in (label_name, *targets)]
    return label_name, find_column(others, client_keys(client))


def _reject_coordinate_as_label(names: Sequence[str], label_name: str, client: str) -> None:
    """Raise `BadDataError` if the default label is y, but stands among the coordinates x and z."""
    keys = [name_key(name) for name in names]
    if name_key(label_name) != "y" or not {"x", "z"}.issubset(keys):
        return
    other_roles = ("split", *client_keys(client))
    last = [name for name in names if name_key(name) not in other_roles][-1]
    if last == label_name:  # A label usually comes last.
        return
    example = "NAME" if name_key(last) in ("x", "z") else normalize_name(last)
    raise BadDataError(
        f"column {label_name} may be the label or a coordinate beside x and z; set "
        f"data.label={label_name}, or name another column, as in data.label={example}"
    )


def check_client(names: Sequence[str], client: str) -> None:
    """Raise `BadDataError` if `data.client` is none of a training table's column `names`."""
    names_a_column = client not in ("", NO_CLIENTS)
    # `client_keys` returns the column names that the setting accepts, in normalized form.
    if names_a_column and find_column(names, client_keys(client)) is None:
        raise BadDataError(
            f"no column matches data.client={client}; the columns are "
            f"{join_first([*map(normalize_name, names)], 30)}, so set data.client to one of them"
        )


def find_column(names: Iterable[str], known: Iterable[str]) -> str | None:
    """Return the column among `names` that has one of the `known` names, ignoring case.

    `known` is in order of preference, and its names must be normalized by `name_key`, which turns
    "Fine Label" into "fine_label". Return None if nothing matches.
    """
    # In reverse order, the first of several columns with the same key wins.
    by_key = names_by_key(reversed(list(names)))
    return next((by_key[name] for name in known if name in by_key), None)


# The class names that Hugging Face stores for integer labels


def stored_class_names(rows: pa.Table) -> dict[str, list[str]]:
    """Return the `ClassLabel` names that the `datasets` library stored in a file's metadata."""
    try:
        features = json.loads(rows.schema.metadata[b"huggingface"])["info"]["features"]
        return {name: kind["names"] for name, kind in features.items() if "names" in kind}
    except TypeError, KeyError, ValueError:
        return {}


def align_class_columns(
    tables: Sequence[pa.Table], names: Sequence[Mapping[str, Sequence[str]]]
) -> tuple[list[pa.Table], dict[str, tuple[str, ...]], list[str]]:
    """Renumber integer-coded columns so that a code has the same meaning in every table.

    Args:
        tables: the splits or shards of one dataset.
        names: for each table, the class names of its Hugging Face `ClassLabel` columns.

    Returns:
        The renumbered tables, the shared class names of each column, and notes for the user.
    """
    import pyarrow as pa

    aligned = list(tables)
    notes = []
    shared_classes: dict[str, tuple[str, ...]] = {}
    for table_index, table in enumerate(tables):
        for column_name, class_names in names[table_index].items():
            if column_name not in table.column_names:
                continue
            if not pa.types.is_integer(table[column_name].type):
                continue
            # `match_classes` extends the names from the earlier tables by this table's new ones. It
            # also returns the new code of each of this table's classes, or None if none changes.
            shared_classes[column_name], new_codes, note = match_classes(
                shared_classes.get(column_name, ()), class_names
            )
            if note:
                notes.append(f"column {column_name}: {note}")
            if new_codes is not None:
                renumbered = _renumber_column(table[column_name], new_codes)
                column_index = table.column_names.index(column_name)
                aligned[table_index] = aligned[table_index].set_column(
                    column_index, column_name, renumbered
                )
    return aligned, shared_classes, notes


def _renumber_column(column: pa.ChunkedArray, new_codes: np.ndarray) -> pa.ChunkedArray:
    """Replace each code i by `new_codes[i]`. Codes outside that array, such as −1, are kept."""
    import pyarrow as pa
    import pyarrow.compute as pc

    old_codes = column.cast(pa.int64())
    # `index_in` keeps the codes 0, 1, … that have a new code, and turns all others into nulls.
    # `take` passes the nulls through, and `coalesce` fills them with the old codes.
    valid_codes = pc.index_in(old_codes, pa.array(range(len(new_codes))))
    return pc.coalesce(pc.take(new_codes, valid_codes), old_codes)
