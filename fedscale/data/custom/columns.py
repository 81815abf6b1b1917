"""Find the sample, label, client and split columns of an Arrow table.

Columns are recognized by name, ignoring case: `SAMPLES`, `LABELS` and `TOKENS` list the usual
names. The result is a `RawSplit`, whose samples are an array, undecoded images or a `Frame` of
feature columns. The module `conversations` recognizes chat and instruction data, which needs no
labels.

`to_splits` divides a table by its split column, and `to_split` converts each part. It chooses the
columns with `find_optional_label` and `_sample_column`, and decodes them with `read_samples`.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np

from fedscale.data.custom import conversations
from fedscale.data.custom.frame import Frame, _is_string, is_prose
from fedscale.data.custom.labels import match_classes
from fedscale.data.custom.parsing import FileFormat
from fedscale.data.custom.table import (
    LABELS,
    NO_CLIENTS,
    SAMPLES,
    TESTS,
    TOKENS,
    TRAINS,
    BadDataError,
    EncodedImages,
    RawSplit,
    client_keys,
    ignored_note,
    join_first,
    name_key,
    normalize_name,
)
from fedscale.data.custom.values import PAD, padding_note

if TYPE_CHECKING:
    import pyarrow as pa

_ROW_NUMBERS = ("__index_level_", "Unnamed: ")
"""How the names of an unnamed pandas index start, in Parquet files and after `read_csv`."""
_MASKS = ("mask", "masks", "annotation", "segmentation", "segmentation_mask", "label_image")
"""Recognized names of a column of masks, if no column has a name from `LABELS`."""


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
    columns = conversations._flatten_instances(columns)
    index_names = _index_columns(columns, client)
    names = [name for name in columns.column_names if name not in index_names]
    # An unlabelled table of texts gives no label name, but the error to raise if a run needs one.
    label_name, client_name, no_label_error = find_optional_label(
        columns.select(names), label, client
    )
    input_names = [name for name in names if name not in (label_name, client_name)]

    items: np.ndarray | EncodedImages | Frame
    is_dialogue = no_label_error and conversations.has_conversations(columns)
    sample_name = "" if is_dialogue else _sample_column(columns, input_names)
    note = ""
    tokens = name_key(sample_name) in TOKENS
    if sample_name:
        items, note = read_samples(columns[sample_name], sample_name)
        if note:  # Only lists of token IDs are padded, and only padding gives a note.
            tokens = True
        if unused := [name for name in input_names if name != sample_name]:
            ignored = (
                f"only column {sample_name} is used as input; ignored: {join_first(unused, 8)}"
            )
            note = "; ".join(filter(None, [note, ignored]))
    elif input_names:
        items = Frame(columns.select(input_names))
    else:
        raise BadDataError(
            f"the table has only the label column {label_name}; add at least one column of input "
            "features"
        )

    clients = None if client_name is None else _values(columns[client_name])
    labels = _read_labels(columns, label_name)
    split = RawSplit(
        items, labels, clients, note, label_name, sample_name, tokens=tokens, lacks=no_label_error
    )
    if named_index := [name for name in index_names if not name.startswith(_ROW_NUMBERS)]:
        split = split.with_notes(ignored_note("index columns", named_index))
    # The revision marks files that earlier releases parsed differently; it enters the data's hash.
    return replace(split, revision=FileFormat.of(columns).revision, client=client_name or "")


def _read_labels(columns: pa.Table, label_name: str) -> Any:
    """Return the labels or segmentation masks, or zeros as placeholders if `label_name` is ""."""
    if not label_name:
        return np.zeros(len(columns), np.int64)
    column = columns[label_name]
    if _holds_images(column):
        masks, _ = read_samples(column, label_name)
        return masks
    return _values(column)


def check_client(names: Sequence[str], client: str) -> None:
    """Raise `BadDataError` if `data.client` is none of a training table's column `names`."""
    # `client_keys` returns the names to look for: that of `client`, or the usual ones for "".
    if client not in ("", NO_CLIENTS) and find_column(names, client_keys(client)) is None:
        raise BadDataError(
            f"no column matches data.client={client}; the columns are "
            f"{join_first([*map(normalize_name, names)], 30)}, so set data.client to one of them"
        )


def stored_class_names(rows: pa.Table) -> dict[str, list[str]]:
    """Return the `ClassLabel` names that the `datasets` library stored in a file's metadata."""
    try:
        features = json.loads(rows.schema.metadata[b"huggingface"])["info"]["features"]
        return {name: kind["names"] for name, kind in features.items() if "names" in kind}
    except (TypeError, KeyError, ValueError):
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
    import pyarrow.compute as pc

    aligned = list(tables)
    notes = []
    shared: dict[str, tuple[str, ...]] = {}
    for position, rows in enumerate(tables):
        for name, classes in names[position].items():
            if name not in rows.column_names or not pa.types.is_integer(rows[name].type):
                continue
            # `codes[old]` is a class's new code; `codes` is None if none of them changes.
            shared[name], codes, note = match_classes(shared.get(name, ()), classes)
            if note:
                notes.append(f"column {name}: {note}")
            if codes is not None:
                old = rows[name].cast(pa.int64())
                new = pc.take(codes, pc.index_in(old, pa.array(range(len(codes)))))
                renumbered = pc.coalesce(new, old)  # Codes without a name, such as −1, stay.
                place = rows.column_names.index(name)
                aligned[position] = aligned[position].set_column(place, name, renumbered)
    return aligned, shared, notes


def _sample_column(columns: pa.Table, names: Sequence[str]) -> str:
    """Return the name of the column whose cells are entire samples, such as images or lists.

    Return "" if every column is a scalar feature.

    Raises:
        BadDataError: several columns could hold the samples.
    """
    sample = find_column(names, SAMPLES)
    if sample is not None and not _is_scalar(columns[sample].type):
        return sample
    if conversations.has_conversations(columns.select(names)):
        return ""
    nested = [name for name in names if not _is_scalar(columns[name].type)]
    if len(nested) > 1:
        raise BadDataError(
            f"several columns could hold the samples ({join_first(nested)}); rename the column "
            "that the model should read to 'image', 'x' or 'tokens'"
        )
    return nested[0] if nested else ""


def select_features(columns: pa.Table) -> Frame:
    """Return the feature columns of an unlabelled table, without its pandas index."""
    return Frame(columns.drop_columns(_index_columns(columns)))


def find_optional_label(
    columns: pa.Table, label: str = "", client: str = ""
) -> tuple[str, str | None, str]:
    """Find a table's label and client ID columns, allowing text data to have no labels.

    Return (label column, client column or None, error message). For an unlabelled table of texts,
    the label column is "" and the message says that none was found; otherwise the message is "".

    Raises:
        BadDataError: the table has neither labels nor texts.
    """
    names = columns.column_names
    if not (label or find_column(names, LABELS)):
        image_columns = [name for name in names if _holds_images(columns[name])]
        label = find_column(image_columns, _MASKS) or ""
    if (user := find_column(names, ["user"])) and user in conversations.find_layout(columns):
        names.remove(user)  # It holds the user's messages, not client IDs.

    # The column that would be the label may hold the responses of instruction data instead.
    candidate = find_column(names, [name_key(label)] if label else LABELS) or ""
    if label and conversations.is_response(columns, candidate):
        raise BadDataError(
            f"data.label={label}: this column holds the responses of the instruction data, which "
            "are always the training targets; remove the setting, or name a column to partition "
            "the clients by, such as a category"
        )
    try:
        if not label and conversations.is_response(columns, candidate):
            names.remove(candidate)  # It only has a usual label name, such as "target".
        label_name, client_name = find_label_and_client(names, label, client)
        return label_name, client_name, ""
    except BadDataError as error:
        has_text = any(is_prose(name, columns[name]) for name in columns.column_names)
        may_be_unlabelled = not label and (has_text or conversations.has_conversations(columns))
        if not may_be_unlabelled:
            raise
        return "", find_column(names, client_keys(client)), str(error)


def find_label_and_client(
    names: Sequence[str], label: str = "", client: str = ""
) -> tuple[str, str | None]:
    """Return the names of the label column and the client column (None if there is none).

    Raises:
        BadDataError: there is no label column.
    """
    label_name = find_column(names, (name_key(label),) if label else LABELS)
    if label_name is None:
        column_names = join_first([normalize_name(name) for name in names], 30)
        if label:
            raise BadDataError(
                f"no column matches data.label={label}; the columns are {column_names}, so set "
                "data.label to one of them"
            )
        raise BadDataError(
            f"no label column was found (looked for {', '.join(LABELS)}); the columns are "
            f"{column_names}; set data.label=NAME if the data is a file, or rename the label "
            "column to 'label'"
        )
    if client and name_key(client) == name_key(label_name):
        raise BadDataError(
            f"data.client={client}: this is the label column; name another one, or set data.label"
        )
    others = [name for name in names if name != label_name]
    return label_name, find_column(others, client_keys(client))


def to_splits(
    columns: pa.Table, label: str = "", client: str = ""
) -> tuple[RawSplit, RawSplit | None]:
    """Divide a table into training and test splits by its `split` column, if it has one.

    Rows marked "test" form the test split. If there are none, validation rows are used instead.

    Raises:
        BadDataError: no row belongs to the training split.
    """
    check_client(columns.column_names, client)
    name = find_column(columns.column_names, ("split",))
    # A column named "split" is an ordinary one if it holds numbers or was chosen as the label.
    if name is None or _is_number(columns[name].type) or (label and name_key(label) == "split"):
        return to_split(columns, label, client), None
    split = np.array([str(value).strip().lower() for value in columns[name].to_pylist()])
    columns = columns.drop_columns([name])

    def rows_of(split_names: Sequence[str]) -> np.ndarray | None:
        """Return the mask of the rows with the first of these names that occurs."""
        return next((split == word for word in split_names if word in split), None)

    is_train = rows_of(TRAINS)
    is_test = rows_of(TESTS)
    if is_train is None:
        raise BadDataError(
            f"column {name} marks no training rows (its values are "
            f"{', '.join(sorted(set(split))[:6])}); write 'train' in it for training rows and "
            "'test' for test rows"
        )
    train = to_split(columns.filter(is_train), label, client)
    test = None if is_test is None else to_split(columns.filter(is_test), label, client)
    unused = ~is_train if is_test is None else ~(is_train | is_test)
    if unused.any():
        kinds = ", ".join(sorted(set(split[unused]))[:3])
        train = train.with_notes(
            f"{int(unused.sum()):,} rows are ignored ({name}={kinds}), because they belong to "
            "neither the training nor the test set"
        )
    return train, test


def _index_columns(frame: pa.Table, client: str = "") -> list[str]:
    """Return the names of the columns that store a pandas index.

    These are excluded from the features, because row order can leak the label.

    An index named like a sample, label or client column counts as a regular column.
    """
    index = (frame.schema.pandas_metadata or {}).get("index_columns", [])
    known = {*SAMPLES, *LABELS, *client_keys(client)}
    return [
        name
        for name in frame.column_names
        if (name in index and name_key(name) not in known) or name.startswith(_ROW_NUMBERS)
    ]


def _is_number(kind: pa.DataType) -> bool:
    import pyarrow.types as kinds

    return bool(kinds.is_integer(kind) or kinds.is_floating(kind) or kinds.is_boolean(kind))


def _holds_images(column: pa.ChunkedArray) -> bool:
    """Return whether a column's cells are PNG or JPEG files, or lists of pixel rows."""
    import pyarrow.types as kinds

    column_type = column.type
    if len(column) and (kinds.is_binary(column_type) or kinds.is_large_binary(column_type)):
        return bool((column[0].as_py() or b"").startswith((b"\x89PNG", b"\xff\xd8\xff")))
    if kinds.is_struct(column_type):
        return bool(column_type.get_field_index("bytes") >= 0)
    if kinds.is_dictionary(column_type):  # It has a `value_type` too, but is no list.
        return False
    # An extension type wraps an ordinary one.
    storage = getattr(column_type, "storage_type", column_type)
    item_type = getattr(storage, "value_type", None)
    return hasattr(item_type, "value_type")  # a list of lists


def _is_scalar(kind: pa.DataType) -> bool:
    """Return whether a column type holds scalars rather than lists or encoded images."""
    import pyarrow as pa
    import pyarrow.types as kinds

    return not (
        kinds.is_nested(kind)
        or kinds.is_binary(kind)
        or kinds.is_large_binary(kind)
        or isinstance(kind, pa.BaseExtensionType)
    )


def find_column(names: Iterable[str], known: Iterable[str]) -> str | None:
    """Return the column among `names` that has one of the `known` names, ignoring case.

    `known` is in order of preference. Return None if nothing matches.
    """
    # In reverse order, the first of several columns with the same key wins.
    by_key = {name_key(name): name for name in reversed(list(names))}
    return next((by_key[name] for name in known if name in by_key), None)


def _values(column: pa.ChunkedArray) -> np.ndarray:
    """Convert an Arrow column of labels or client IDs to a NumPy array.

    Integer columns without missing values keep their dtype; all others become object arrays.
    """
    import pyarrow.compute as pc
    import pyarrow.types as kinds

    if kinds.is_integer(column.type) and not column.null_count:
        return column.to_numpy()
    if kinds.is_dictionary(column.type):
        column = column.cast(column.type.value_type)
    if _is_string(column):
        distinct = pc.unique(column)  # one Python string per distinct value, not per row
        return np.array(distinct.to_pylist(), object)[pc.index_in(column, distinct).to_numpy()]
    values = column.to_pylist()
    return np.array(values, dtype=object)


def read_samples(column: pa.ChunkedArray, name: str) -> tuple[np.ndarray | EncodedImages, str]:
    """Convert a table column of image files or numeric lists to one sample per row.

    Also return a message for the user if token lists had to be padded, and otherwise "".
    """
    import pyarrow.types as kinds

    column_type = column.type
    if kinds.is_struct(column_type) and column_type.get_field_index("bytes") >= 0:  # datasets.Image
        has_path = column_type.get_field_index("path") >= 0
        return _encoded_images(column, name, field="bytes", has_path=has_path), ""
    if kinds.is_binary(column_type) or kinds.is_large_binary(column_type):
        return _encoded_images(column, name), ""
    return _stack_lists(column, name)


def _encoded_images(
    column: pa.ChunkedArray, name: str, field: str = "", has_path: bool = False
) -> EncodedImages:
    """Wrap a column of image files, which are the cells themselves or their `field`.

    With `has_path`, a cell without contents names a file in its field "path".
    """
    import pyarrow.compute as pc

    contents = pc.struct_field(column, field) if field else column

    def get(number: int) -> Any:
        content = contents[number].as_py()
        if content is None and has_path and column[number].is_valid:
            return column[number]["path"].as_py()
        return content

    return EncodedImages(len(column), get, lambda number: f"{name} of row {number}")


def _stack_lists(column: pa.ChunkedArray, name: str) -> tuple[np.ndarray, str]:
    """Stack a column of (nested) numeric lists into one array.

    Also return a message for the user if token lists had to be padded to equal length.
    """
    import pyarrow as pa
    import pyarrow.compute as pc
    import pyarrow.types as kinds

    chunks = [
        chunk.storage if isinstance(chunk, pa.ExtensionArray) else chunk for chunk in column.chunks
    ]
    values = pa.concat_arrays(chunks) if chunks else pa.array([], pa.list_(pa.int8()))
    shape = [len(values)]
    # Each pass removes one level of nesting and adds its length to the shape.
    while (
        kinds.is_list(values.type)
        or kinds.is_large_list(values.type)
        or kinds.is_fixed_size_list(values.type)
    ):
        if values.null_count:
            raise BadDataError(
                f"column {name}: {values.null_count:,} samples are missing; remove them from the "
                "table or fill in the empty cells"
            )
        lengths = pc.unique(pc.list_value_length(values)).to_pylist()
        if len(lengths) > 1:
            is_outermost = len(shape) == 1
            are_token_lists = is_outermost and kinds.is_integer(values.type.value_type)
            if not are_token_lists:
                raise BadDataError(
                    f"column {name}: the lists have {min(lengths)} to {max(lengths)} numbers; give "
                    "every row a list of the same length, because only lists of token IDs are "
                    "padded automatically"
                )
            return _padded(values, max(lengths)), padding_note(min(lengths), max(lengths))
        values = values.flatten()
        shape.append(lengths[0] if lengths else 0)
    if len(shape) < 2 or not _is_number(values.type):
        raise BadDataError(
            f"column {name} has the unsupported type {column.type}; store each sample as PNG or "
            "JPEG bytes, a list of numbers or a string, flatten nested fields into columns such as "
            "prompt and response, or remove the column"
        )
    return values.to_numpy(zero_copy_only=False).reshape(shape), ""


def _padded(values: pa.Array, longest: int) -> np.ndarray:
    """Return lists of token IDs as a matrix whose shorter rows end with `PAD`."""
    import pyarrow.compute as pc

    lengths = pc.list_value_length(values).to_numpy(zero_copy_only=False)
    numbers = np.full((len(values), longest), PAD, np.int64)
    is_token = np.arange(longest) < lengths[:, None]
    numbers[is_token] = values.flatten().to_numpy(zero_copy_only=False)
    return numbers
