"""Join the separately parsed data of several clients into one split with client IDs.

`join_clients` is the entry point. It takes each client's data as a `RawSplit`, which holds the
samples in `items`, their `labels`, and a `note` for the user. It drops the table columns that only
a few clients have, checks that the formats agree, and concatenates the rest.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import accumulate
from typing import TYPE_CHECKING, Any

import numpy as np

from fedscale.data.custom import labels
from fedscale.data.custom.lazy_samples import LazySamples
from fedscale.data.custom.packing import InputArrays
from fedscale.data.custom.table import (
    CLIENTS,
    LABELS,
    BadDataError,
    EncodedImages,
    RawSplit,
    ValidationSet,
    ignored_note,
    join_first,
    name_key,
)
from fedscale.data.custom.tables.frame import Frame, is_string
from fedscale.data.custom.tables.parsing import concatenate
from fedscale.data.custom.text.texts import Texts
from fedscale.data.custom.values import pad_to_longest
from fedscale.data.sampling import Sampling

if TYPE_CHECKING:
    import pyarrow as pa

Tables = tuple[RawSplit, RawSplit | None]
"""A dataset's training split and its test split, if it has one."""


def join_clients(
    train: Mapping[Any, RawSplit], test: Mapping[Any, RawSplit], shared: RawSplit | None = None
) -> Tables:
    """Return the training and test splits of a dataset, given those of each client.

    `shared` is a test set that belongs to no client. The clients' own test sets take precedence.

    Raises:
        BadDataError: the clients' samples or labels are of different kinds.
    """
    names = list({**train, **test})  # the clients that have either split
    id_by_name = dict(zip(names, client_ids(names).tolist(), strict=True))
    if len(set(id_by_name.values())) < len(id_by_name):  # For example, 1 and "1" get the same ID.
        raise BadDataError("several clients have the same name; give each a name of its own")
    training = _join_splits({id_by_name[name]: split for name, split in train.items()})
    if not test:
        shared_test = replace(shared, clients=None) if shared else None
        return training, shared_test
    untested_names = [str(name) for name in train if name not in test]
    notes = []
    if untested_names:
        notes.append(f"these clients have no test samples: {join_first(untested_names)}")
    if shared:
        notes.append("the shared test set is ignored, because clients have their own")
    testing = _join_splits({id_by_name[name]: split for name, split in test.items()})
    return training.with_notes(*notes), testing


def _join_splits(by_client: Mapping[Any, RawSplit]) -> RawSplit:
    """Concatenate the clients' splits, and record the client of each sample."""
    by_client = _without_extra_columns(by_client)
    splits = list(by_client.values())
    _check_alike(by_client)

    # Each client numbered its own classes, so the labels are renumbered for the union.
    classes: tuple[str, ...] = ()
    renumberings = []
    notes = [split.note for split in splits]
    for split in splits:
        # `match_classes` appends the client's new class names to `classes`, and returns the new
        # index of each of its classes. `disjoint=True` allows a client to have only new classes.
        classes, renumbering, note = labels.match_classes(classes, split.classes, disjoint=True)
        renumberings.append(renumbering)
        notes.append(note)
    client_labels = [
        labels.renumber(split.labels, renumbering, len(classes))
        for split, renumbering in zip(splits, renumberings, strict=True)
    ]

    samples = [split.items for split in splits]
    sizes = [len(split.labels) for split in splits]
    joined = replace(
        splits[0],
        items=_concatenate(samples),
        labels=_concatenate(client_labels),
        clients=np.repeat(client_ids(list(by_client)), sizes),
        classes=classes,
        # `tokens` says that the samples are token IDs. `_check_alike` lets only sequences of
        # integers differ in width, so arrays that do are taken to be padded tokens.
        tokens=any(split.tokens for split in splits) or _are_ragged(samples),
        indices=_join_numbers([split.indices for split in splits], sizes),
        _related=_join_numbers([split._related for split in splits], sizes),
        _sampling=Sampling.join([split._sampling for split in splits], sizes),
        files=frozenset().union(*(split.files for split in splits)),
        # `client` names the column or folder level that a split's client IDs came from, if any.
        client="",
        _other_columns=_join_other_columns(splits),
        _validation=_join_validation_sets(by_client),
    )
    # A client's own data may have had client IDs too. The new IDs replace them, and a note says so.
    id_sources = dict.fromkeys(split.client for split in splits if split.client)
    return joined.with_notes(*notes, ignored_note("client IDs within each client", id_sources))


def _join_validation_sets(by_client: Mapping[Any, RawSplit]) -> ValidationSet | None:
    sets = {client: split._validation for client, split in by_client.items() if split._validation}
    if not sets:
        return None

    def read() -> RawSplit:
        return _join_splits({client: validation.read() for client, validation in sets.items()})

    notes = dict.fromkeys(validation.unused_note for validation in sets.values())
    return ValidationSet(read, "; ".join(notes))


def _join_other_columns(splits: Sequence[RawSplit]) -> pa.Table | None:
    """Concatenate the clients' unused columns, or return None if they do not fit together."""
    import pyarrow as pa

    tables = [split._other_columns for split in splits]
    if any(table is None for table in tables):
        return None
    try:
        return pa.concat_tables(tables, promote_options="permissive")
    except pa.ArrowException:
        return None


def _without_extra_columns(by_client: Mapping[Any, RawSplit]) -> Mapping[Any, RawSplit]:
    """Drop the `extra_columns` from tabular data, with a note; return other data unchanged."""
    # A `Frame` holds tabular samples, as an Arrow table in its attribute `columns`.
    if not all(isinstance(split.items, Frame) for split in by_client.values()):
        return by_client
    warning_by_column = extra_columns(
        {client: split.items.columns for client, split in by_client.items()}
    )
    reduced = {}
    for client, split in by_client.items():
        dropped = [name for name in warning_by_column if name in split.items.columns.column_names]
        items = Frame(split.items.columns.drop_columns(dropped))
        notes = [warning_by_column[name] for name in dropped]
        reduced[client] = replace(split, items=items).with_notes(*notes)
    return reduced


def extra_columns(tables: Mapping[Any, pa.Table]) -> dict[str, str]:
    """Return the columns to drop from the clients' tables, each with a warning that says so.

    `tables` has one table per client. A column is dropped if fewer than half of the tables have it.
    If exactly half have it, it is dropped only if it seems to hold free-text remarks. Any other
    difference is left to cause an error later, because the model would lose a feature or the label.
    """
    clients_by_column: dict[str, list[Any]] = {}
    for client, table in tables.items():
        for name in table.column_names:
            clients_by_column.setdefault(name, []).append(client)
    warning_by_column = {}
    for name, clients in clients_by_column.items():
        is_label_or_client = name_key(name) in (*LABELS, *CLIENTS)
        in_majority = 2 * len(clients) > len(tables)
        if not name or is_label_or_client or in_majority:
            continue
        in_minority = 2 * len(clients) < len(tables)
        columns = [tables[client][name] for client in clients]
        is_text_or_empty = all(
            is_string(column) or column.null_count == len(column) for column in columns
        )
        if in_minority or is_text_or_empty:
            client_names = join_first([str(client) for client in clients])
            warning_by_column[name] = f"column {name} is ignored: only {client_names} has it"
    # If every table has an extra column, the clients probably spell one column differently. Nothing
    # is dropped then, so that the mismatch is reported as an error.
    if all(warning_by_column.keys() & set(table.column_names) for table in tables.values()):
        return {}
    return warning_by_column


def _check_alike(by_client: Mapping[Any, RawSplit]) -> None:
    """Raise `BadDataError` naming two clients whose samples or labels cannot be joined."""
    for noun in ("samples", "labels"):
        # The loop runs backwards, so that an earlier client overwrites a later one and each format
        # ends up with the first client that has it.
        client_by_format = {}
        for client, split in reversed(list(by_client.items())):
            values = split.items if noun == "samples" else split.labels
            client_by_format[_describe(values, noun)] = client
        formats = list(client_by_format)
        if len(formats) > 1:
            # Two formats suffice as an example, and the message takes the last two.
            one = formats[-1]
            other = formats[-2]
            raise BadDataError(
                f"the {noun} of client {client_by_format[one]} are {one}, but those of client "
                f"{client_by_format[other]} are {other}; give all clients the same format"
            )


def _describe(values: Any, noun: str) -> str:
    """Describe the format of one client's samples or labels, for comparison and error messages.

    `noun` is "samples" or "labels". The clients can be joined if their descriptions are equal.
    """
    if isinstance(values, Frame):
        return f"the columns {', '.join(sorted(values.columns.column_names))}"
    if isinstance(values, InputArrays):  # It has one array for each input of the model.
        return ", ".join(f"{name}: {_describe(v, noun)}" for name, v in values.arrays.items())
    if isinstance(values, np.ndarray | LazySamples):
        return _describe_array(values, noun)
    return "texts" if isinstance(values, Texts) else "image files"


def _describe_array(values: np.ndarray | LazySamples, noun: str) -> str:
    may_hold_strings = values.dtype.kind in "OSU"  # objects, bytes or Unicode
    if may_hold_strings and any(isinstance(first, str | bytes) for first in values[:1]):
        return "strings"
    has_integers = values.dtype.kind in "iu"
    if noun == "samples" and values.ndim == 2 and has_integers:
        # The description omits the shape, because each client may pad its tokens to another length.
        return "sequences of integers"
    shape = values.shape[1:]
    if values.ndim <= 2:
        return f"numbers of shape {shape}"
    # Images must also agree in their dtype, which decides their range of values.
    dtype = "floats" if values.dtype.kind == "f" else str(values.dtype)
    return f"{dtype} of shape {shape}"


def _concatenate(parts: Sequence[Any]) -> Any:
    """Concatenate the clients' samples or labels, which are all of one kind."""
    first = parts[0]
    if any(isinstance(part, LazySamples) for part in parts):
        return LazySamples.join(parts)
    if isinstance(first, Texts):
        return Texts.of(text for part in parts for text in part)
    if isinstance(first, InputArrays):
        arrays = {name: [part.arrays[name] for part in parts] for name in first.arrays}
        # The constructor applies the given function to each input's list of arrays.
        return InputArrays(arrays, _concatenate)
    if isinstance(first, EncodedImages):
        return join_images(parts)
    if isinstance(first, Frame):
        return _join_frames(parts)
    if _are_ragged(parts):
        parts = pad_to_longest(parts)
    return np.concatenate(parts)


def _are_ragged(parts: Sequence[Any]) -> bool:
    """Return whether the clients' arrays differ in width, as separately padded tokens do."""
    return isinstance(parts[0], np.ndarray) and len({part.shape[1:] for part in parts}) > 1


def join_images(parts: Sequence[EncodedImages]) -> EncodedImages:
    """Concatenate lists of image files without reading them."""
    starts = list(accumulate(map(len, parts), initial=0))

    def get(index: int) -> Any:
        part = bisect_right(starts, index) - 1
        return parts[part].get(index - starts[part])

    def name(index: int) -> str:
        part = bisect_right(starts, index) - 1
        return parts[part].name(index - starts[part])

    # `EncodedImages` fetches a file and its name on demand, through these two functions.
    return EncodedImages(starts[-1], get, name, side=parts[0].side)


def _join_frames(parts: Sequence[Frame]) -> Frame:
    import pyarrow as pa

    try:
        return Frame(concatenate([part.columns for part in parts]))
    except pa.ArrowException as error:
        raise BadDataError(
            f"column types differ between the clients ({str(error)[:120]}); give each column the "
            "same type for every client"
        ) from None


def _join_numbers(numbers: Sequence[np.ndarray | None], sizes: Sequence[int]) -> np.ndarray | None:
    """Number the samples of all clients, so that only related samples of one client are equal.

    A client has None if none of its samples are related. Each client's numbers are replaced by
    their ranks, plus the number of samples before the client. For example, [7, 7, 9] and [7, 8]
    become [0, 0, 1] and [3, 4], which are then concatenated.
    """
    if all(own is None for own in numbers):
        return None
    joined = []
    start = 0
    for own, size in zip(numbers, sizes, strict=True):
        _, ranks = np.unique(np.arange(size) if own is None else own, return_inverse=True)
        joined.append(start + ranks)
        start += size
    return np.concatenate(joined)


def client_ids(names: Sequence[Any]) -> np.ndarray:
    """Convert client names to an array of IDs.

    If all names are integers, so are the IDs, and 2 sorts before 10. Otherwise the IDs are strings.
    """
    if all(_is_int64(text) for text in set(map(str, names))):
        return np.array([int(name) for name in names], np.int64)
    return np.array([str(name) for name in names], object)


def _is_int64(text: str) -> bool:
    """Return whether int64 holds `text` without loss: at most 18 digits, and no leading zero."""
    return text.isdecimal() and len(text) <= 18 and text == str(int(text))
