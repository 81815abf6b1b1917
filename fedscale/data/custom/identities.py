"""Find what ties samples together: a stated group, equal inputs, or an ID that is not a feature.

`splits` lists the training split first, and the arrays cover all splits in that order.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np

from fedscale.data.checks.overlap import TOLERATED_SHARE
from fedscale.data.checks.repeats import equal_pairs, example_rows, exceed_chance
from fedscale.data.checks.sample_hashes import byte_hashes
from fedscale.data.custom.labels import similar_names
from fedscale.data.custom.lazy_samples import LazySamples
from fedscale.data.custom.mapped import stored_channels
from fedscale.data.custom.packing import InputArrays
from fedscale.data.custom.table import FILE, FOLDER, BadDataError, RawSplit, name_key
from fedscale.data.custom.tables.chosen_columns import (
    match_columns,
    require_columns,
    without_columns,
)
from fedscale.data.custom.tables.frame import (
    Frame,
    has_high_cardinality,
    is_id,
    is_prose,
    is_string,
)
from fedscale.data.custom.tables.name_parts import name_part, split_selection
from fedscale.data.custom.text.texts import Texts
from fedscale.data.custom.validation import MAX_SEARCHED_BYTES
from fedscale.data.custom.values import Samples

if TYPE_CHECKING:
    import pyarrow as pa


def find_groups(splits: Sequence[RawSplit], group_by: str) -> tuple[list[str], np.ndarray]:
    """Return the columns that `data.group_by` names, and the group number of each sample."""
    train = splits[0]
    names = _group_columns(train, group_by)
    groups = np.zeros(1, np.int64)
    for name in names:
        codes, is_missing = _encode(splits, name)
        if count := np.count_nonzero(is_missing[: len(train.labels)]):
            raise BadDataError(
                f"data.group_by={group_by}: {count:,} rows have no value in column {name}; fill "
                "them in or remove those rows"
            )
        _, groups = np.unique(groups * (codes.max() + 1) + codes, return_inverse=True)
    return names, groups


def similar_groups(splits: Sequence[RawSplit], names: Sequence[str]) -> Iterator[str]:
    """Warn about values of the group columns that differ only in case, spacing or punctuation."""
    for name in names:
        if name == splits[0].client:  # The clients' names have their own warning.
            continue
        columns = [_values(split, name, is_client=False) for split in splits]
        distinct = [as_strings(column).unique() for column in columns if _has_strings(column)]
        values = {value for part in distinct for value in part.drop_null().to_pylist()}
        yield similar_names(sorted(values), "groups")


def _has_strings(column: pa.ChunkedArray) -> bool:
    import pyarrow as pa

    return is_string(column) or pa.types.is_dictionary(column.type)


def group_hashes(splits: Sequence[RawSplit], group_by: str, groups: np.ndarray) -> np.ndarray:
    """Return a hash of the values that name each sample's group, which is the same in any file."""
    import pyarrow as pa

    _, first_rows, inverse = np.unique(groups, return_index=True, return_inverse=True)
    columns = []
    for name in sorted(_group_columns(splits[0], group_by), key=name_key):
        parts = [as_strings(_values(split, name, name == splits[0].client)) for split in splits]
        values = pa.chunked_array([chunk for part in parts for chunk in part.chunks])
        # An ID such as 007 loses its zeros in a file whose column is read as numbers.
        columns.append([str(value).lstrip("0") for value in values.take(first_rows).to_pylist()])
    keys = ("\0".join(values).encode() for values in zip(*columns, strict=True))
    digests = b"".join(hashlib.blake2b(key, digest_size=8).digest() for key in keys)
    return np.frombuffer(digests, "<i8")[inverse]


def _group_columns(train: RawSplit, group_by: str) -> list[str]:
    available = [*value_columns(train), train.client] if train.client else [*value_columns(train)]
    keys = set(map(name_key, available))
    for selection in group_by.split("+"):
        column, part = split_selection(selection)
        if part and name_key(column) in keys:
            available.append(selection)
    return require_columns("data.group_by", group_by, available)


def without_inputs(split: RawSplit, names: Sequence[str]) -> RawSplit:
    """Return the split without these columns."""
    if split._other_columns is not None:
        split = replace(split, _other_columns=without_columns(split._other_columns, names))
    if not isinstance(split.items, Frame):
        return split
    table = without_columns(split.items.columns, names)
    return replace(split, items=replace(split.items, columns=table))


def input_hashes(samples: Samples, is_built_in: bool, test_size: int) -> np.ndarray | None:
    """Return a hash of each sample's inputs if some samples are copies of others, or else None."""
    items = stored_channels(samples.items)
    if isinstance(items, Texts):
        hashes = np.fromiter(map(hash, items), np.int64, len(items))
    elif isinstance(items, LazySamples):
        hashes = items.hashes
    elif items.nbytes <= MAX_SEARCHED_BYTES:
        hashes = byte_hashes(items).view(np.int64)
    else:
        return None
    if is_built_in:  # Users cannot remove the few duplicates of a built-in dataset.
        return hashes if _repeats(hashes) > TOLERATED_SHARE * test_size else None
    pairs = equal_pairs(hashes)
    if pairs and not isinstance(items, Texts) and len(items.shape) == 2:
        examples = items[np.sort(example_rows(*items.shape))]
        return hashes if exceed_chance(pairs, len(hashes), examples) else None
    return hashes if pairs else None


def repeating_ids(splits: Sequence[RawSplit], samples: Samples) -> dict[str, np.ndarray]:
    """Return the codes of each ID that is not an input, if some are equal."""
    train = splits[0]
    if train.built_in or train._has_path_columns:
        return {}
    settings = samples.preprocessing
    inputs = {encoder["name"] for encoder in settings.get("columns", ())}
    inputs |= {settings.get("text"), *settings.get("parts", ()), *input_fields(train)}
    if not isinstance(train.items, Frame):
        inputs |= {FOLDER, FILE}
    ids = {
        name: _encode(splits, name)[0]
        for name, column in value_columns(train).items()
        if name not in inputs and _looks_like_id(name, column)
    }
    return {name: codes for name, codes in ids.items() if _repeats(codes)}


def input_fields(split: RawSplit) -> list[str]:
    """Return the names of a model's several inputs, which may also be fields of the samples."""
    if isinstance(split.items, InputArrays):
        return list(split.items.arrays)
    return [name for name, _, _ in split.preprocessing.get("layout", ())]


def _repeats(codes: np.ndarray) -> int:
    ordered = np.sort(codes)
    return int(np.count_nonzero(ordered[1:] == ordered[:-1]))


def _looks_like_id(name: str, column: pa.ChunkedArray) -> bool:
    """Return whether a column has the name of an ID, or too many codes for categories."""
    if not name:
        return False
    has_codes = is_string(column) and not is_prose(name, column)
    return is_id(name, column) or (has_codes and has_high_cardinality(column))


def value_columns(split: RawSplit) -> dict[str, pa.ChunkedArray]:
    """Return a split's columns of single values, apart from its labels and clients."""
    import pyarrow as pa

    tables = [split.items.columns] if isinstance(split.items, Frame) else []
    if split._other_columns is not None:
        tables.append(split._other_columns)
    return {
        name: table[name]
        for table in tables
        for name in table.column_names
        if not pa.types.is_nested(table[name].type)
    }


def _encode(splits: Sequence[RawSplit], name: str) -> tuple[np.ndarray, np.ndarray]:
    """Number a column's values by first appearance; also return a mask of the missing ones."""
    import pyarrow as pa

    parts = [_values(split, name, is_client=name == splits[0].client) for split in splits]
    if len({part.type for part in parts}) > 1 or not pa.types.is_integer(parts[0].type):
        parts = [as_strings(part) for part in parts]
    values = pa.chunked_array([chunk for part in parts for chunk in part.chunks])
    return encode_column(values), values.is_null().to_numpy()


def encode_column(column: pa.ChunkedArray) -> np.ndarray:
    """Number a column's values by first appearance. Each missing value gets its own number."""
    encoded = column.combine_chunks().dictionary_encode()
    codes: np.ndarray = encoded.indices.fill_null(-1).to_numpy().astype(np.int64)
    is_missing = column.is_null(nan_is_null=True).to_numpy()
    codes[is_missing] = len(codes) + np.flatnonzero(is_missing)
    return codes


def _values(split: RawSplit, name: str, is_client: bool) -> pa.ChunkedArray:
    import pyarrow as pa

    if is_client and split.clients is not None:
        return pa.chunked_array([pa.array(split.clients, from_pandas=True)])
    columns = value_columns(split)
    column, part = split_selection(name)
    if name not in columns and (found := match_columns(column, columns)[0]) and part:
        return name_part(as_strings(columns[found[0]]), part)
    return columns.get(name, pa.chunked_array([pa.nulls(len(split.labels))]))


def as_strings(column: pa.ChunkedArray) -> Any:
    """Return a column's values as strings."""
    import pyarrow as pa
    import pyarrow.compute as pc

    try:
        strings = pc.utf8_trim_whitespace(column.cast(pa.string()))
    except pa.ArrowException:  # Arrow cannot print binary IDs, such as UUIDs.
        strings = pa.chunked_array([[str(value) for value in column.to_pylist()]], pa.string())
    is_missing = pc.or_kleene(pc.is_null(column, nan_is_null=True), pc.equal(strings, ""))
    return pc.if_else(is_missing, None, strings)
