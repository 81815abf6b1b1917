"""Tables with named columns, of whatever file or library, as `Table`s."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np

from fedscale.data.custom.frame import Frame
from fedscale.data.custom.table import (
    CLIENTS,
    LABELS,
    SAMPLES,
    TESTS,
    TEXT_COLUMNS,
    TOKENS,
    TRAINS,
    BadData,
    Pictures,
    Table,
    few,
    key_of,
    plain,
)
from fedscale.data.custom.values import PAD, remark_of_padding

if TYPE_CHECKING:
    import pyarrow as pa


def table(columns: pa.Table, label: str = "") -> Table:
    """Read the columns of samples, labels and clients; their names are those of `own.table`.

    Samples are files' bytes, lists of numbers, or all other columns.

    Args:
        columns: the columns.
        label: name of that of labels, if it was given.

    Raises:
        BadData: a column is missing, or of another type.
    """
    index = _index(columns)
    names = [name for name in columns.column_names if name not in index]
    of_labels, client, lacks = labels_or_text(columns.select(names), label)
    rest = [name for name in names if name not in (of_labels, client)]
    items: np.ndarray | Pictures | Frame
    sample, note = _sample(columns, rest), ""
    if sample:
        items, note = _items(columns[sample], sample)
        if spare := [name for name in rest if name != sample]:
            note = "; ".join(filter(None, [note, f"left out: {few(spare, 8)}, beside {sample}"]))
    elif rest:
        items = Frame(columns.select(rest))
    else:
        raise BadData(f"has no column beside that of labels, {of_labels}")
    owners = None if client is None else _values(columns[client])
    tokens = key_of(sample) in TOKENS or "tokens" in note
    values = _values(columns[of_labels]) if of_labels else np.zeros(len(columns), np.int64)
    return Table(items, values, owners, note, of_labels, sample, tokens=tokens, lacks=lacks)


def _sample(columns: pa.Table, names: Sequence[str]) -> str:
    """Return which column has the samples; "" = all have numbers of them.

    Raises:
        BadData: several may have.
    """
    sample = _named(names, SAMPLES)
    if sample is not None and not _is_plain(columns[sample].type):
        return sample
    rich = [name for name in names if not _is_plain(columns[name].type)]
    if len(rich) > 1:
        raise BadData(f"has samples in {few(rich)}; call one of these columns image, x or tokens")
    return rich[0] if rich else ""


def features(columns: pa.Table) -> Frame:
    """Return the samples of a table without labels."""
    return Frame(columns.drop_columns(_index(columns)))


def labels_or_text(columns: pa.Table, label: str = "") -> tuple[str, str | None, str]:
    """Return the columns of labels and clients; "" and the reason where texts have no labels.

    Raises:
        BadData: there are neither labels nor texts.
    """
    try:
        return *named_columns(columns.column_names, label), ""
    except BadData as error:
        if label or not any(_is_running(name, columns[name]) for name in columns.column_names):
            raise
        return "", _named(columns.column_names, CLIENTS), str(error)


def _is_running(name: str, column: pa.ChunkedArray) -> bool:
    """Whether a column has texts: by its name, or as most cells are several words."""
    import pyarrow.compute as pc
    import pyarrow.types as kinds

    if not (kinds.is_string(column.type) or kinds.is_large_string(column.type)):
        return False
    some = column[:200].drop_null()
    many = pc.mean(pc.count_substring_regex(some, r"[^\W\d]{2,}")).as_py() or 0
    return many > 3 or key_of(name) in TEXT_COLUMNS


def named_columns(names: Sequence[str], label: str = "") -> tuple[str, str | None]:
    """Return which columns have the labels and the clients; None = the data came without clients.

    Raises:
        BadData: none has such a name; says which there are.
    """
    of_labels = _named(names, (key_of(label),) if label else LABELS)
    if of_labels is None:
        columns = f"its columns are {few([plain(name) for name in names], 30)}"
        if label:
            raise BadData(f"has no column data.label={label}; {columns}")
        raise BadData(
            f"has no column of labels by its usual names ({', '.join(LABELS)}); {columns}; say "
            "data.label=NAME for a file, or rename the column"
        )
    return of_labels, _named([name for name in names if name != of_labels], CLIENTS)


def halves(columns: pa.Table, label: str = "") -> tuple[Table, Table | None]:
    """Read a table whose column `split`, if it has one, says what is for training and testing.

    Of several names for testing the first counts.

    Raises:
        BadData: the column names no training samples.
    """
    name = _named(columns.column_names, ("split",))
    if name is None or _is_number(columns[name].type) or (label and key_of(label) == "split"):
        return table(columns, label), None
    split = np.array([str(value).strip().lower() for value in columns[name].to_pylist()])
    columns = columns.drop_columns([name])
    rows = [next((split == n for n in names if n in split), None) for names in (TRAINS, TESTS)]
    if rows[0] is None:
        raise BadData(
            f"column {name}: has {', '.join(sorted({*split})[:6])}; allowed: {', '.join(TRAINS)}, "
            f"and {', '.join(TESTS)}"
        )
    left = ~rows[0] if rows[1] is None else ~(rows[0] | rows[1])
    train, test = (
        None if chosen is None else table(columns.filter(chosen), label) for chosen in rows
    )
    assert train is not None
    if left.any():
        kinds = ", ".join(sorted({*split[left]})[:3])
        note = f"{int(left.sum()):,} rows are left out ({name}={kinds})"
        train = replace(train, note="; ".join(filter(None, [train.note, note])))
    return train, test


def _index(frame: pa.Table) -> list[str]:
    """Return the columns that pandas made of a table's index: the order of its rows may tell all.

    An index that is called as samples, labels or clients are is one of these.
    """
    index = (frame.schema.pandas_metadata or {}).get("index_columns", [])
    known = {*SAMPLES, *LABELS, *CLIENTS}
    return [
        name
        for name in frame.column_names
        if (name in index and key_of(name) not in known)
        or name.startswith(("__index_level_", "Unnamed: "))  # the latter by way of a CSV file
    ]


def _is_number(kind: pa.DataType) -> bool:
    import pyarrow.types as kinds

    return bool(kinds.is_integer(kind) or kinds.is_floating(kind) or kinds.is_boolean(kind))


def _is_plain(kind: pa.DataType) -> bool:
    """Whether a column holds one value per row, no list and no picture."""
    import pyarrow as pa
    import pyarrow.types as kinds

    return not (
        kinds.is_nested(kind)
        or kinds.is_binary(kind)
        or kinds.is_large_binary(kind)
        or isinstance(kind, pa.BaseExtensionType)
    )


def _named(names: Iterable[str], known: Iterable[str]) -> str | None:
    same = {key_of(name): name for name in reversed([*names])}
    return next((same[name] for name in known if name in same), None)


def _values(column: pa.ChunkedArray) -> np.ndarray:
    """Return labels or clients: whole numbers as such, all else as objects."""
    import pyarrow.types as kinds

    if kinds.is_integer(column.type) and not column.null_count:
        return column.to_numpy()
    values = column.to_pylist()
    return np.array(values, dtype=object)


def _items(column: pa.ChunkedArray, name: str) -> tuple[np.ndarray | Pictures, str]:
    import pyarrow.types as kinds

    kind = column.type
    if kinds.is_struct(kind) and kind.get_field_index("bytes") >= 0:  # of the `datasets` library
        return _encoded(column, name, "bytes", kind.get_field_index("path") >= 0), ""
    if kinds.is_binary(kind) or kinds.is_large_binary(kind):
        return _encoded(column, name), ""
    return _lists(column, name)


def _encoded(column: pa.ChunkedArray, name: str, part: str = "", path: bool = False) -> Pictures:
    def get(number: int) -> Any:
        value = column[number]
        if part:
            content = value[part].as_py() if value.is_valid else None
            return content if content is not None or not path else value["path"].as_py()
        return value.as_py()

    return Pictures(len(column), get, lambda number: f"{name} of row {number}")


def _lists(column: pa.ChunkedArray, name: str) -> tuple[np.ndarray, str]:
    """Return lists of numbers, or lists of such lists, as an array, and a remark."""
    import pyarrow as pa
    import pyarrow.compute as pc
    import pyarrow.types as kinds

    chunks = [c.storage if isinstance(c, pa.ExtensionArray) else c for c in column.chunks]
    values = pa.concat_arrays(chunks) if chunks else pa.array([], pa.list_(pa.int8()))
    shape, note = [len(values)], ""
    while (
        kinds.is_list(values.type)
        or kinds.is_large_list(values.type)
        or kinds.is_fixed_size_list(values.type)
    ):
        if values.null_count:
            raise BadData(f"column {name}: {values.null_count:,} samples are missing")
        lengths = pc.unique(pc.list_value_length(values)).to_pylist()
        if len(lengths) > 1:
            if len(shape) > 1 or not kinds.is_integer(values.type.value_type):
                raise BadData(
                    f"column {name}: lists have {min(lengths)} to {max(lengths)} numbers; allowed: "
                    "as many in each row, unless they are tokens (whole numbers)"
                )
            numbers, note = (
                _padded(values, max(lengths)),
                remark_of_padding(min(lengths), max(lengths)),
            )
            return numbers, note
        values = values.flatten()
        shape.append(lengths[0] if lengths else 0)
    if len(shape) < 2 or not _is_number(values.type):
        raise BadData(
            f"column {name} is {column.type}; allowed: bytes of PNG or JPEG, or lists of numbers"
        )
    return values.to_numpy(zero_copy_only=False).reshape(shape), note


def _padded(values: pa.Array, longest: int) -> np.ndarray:
    import pyarrow.compute as pc

    lengths = pc.list_value_length(values).to_numpy(zero_copy_only=False)
    numbers = np.full((len(values), longest), PAD, np.int64)
    numbers[np.arange(longest) < lengths[:, None]] = values.flatten().to_numpy(zero_copy_only=False)
    return numbers
