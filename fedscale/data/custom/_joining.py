"""Join the separately parsed data of several clients into one split with client IDs.

A `RawSplit` holds its samples in `items`: an array, `Texts`, `EncodedImages` (undecoded files),
`InputArrays` (one array per model input) or a `Frame`, whose `columns` is an Arrow table. Its notes
are messages for the user. A site is a client with its own table.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np

from fedscale.data.custom import labels
from fedscale.data.custom._packing import InputArrays
from fedscale.data.custom.frame import Frame, _is_string
from fedscale.data.custom.table import (
    CLIENTS,
    LABELS,
    BadDataError,
    EncodedImages,
    RawSplit,
    ignored_note,
    join_first,
    name_key,
)
from fedscale.data.custom.texts import Texts
from fedscale.data.custom.values import PAD

if TYPE_CHECKING:
    import pyarrow as pa

Tables = tuple[RawSplit, RawSplit | None]
"""A dataset's training split and its test split, if it has one."""


def client_ids(names: Sequence[Any]) -> np.ndarray:
    """Return client IDs as integers if all are, so that 2 precedes 10, and otherwise as strings."""
    if all(_is_int64(text) for text in set(map(str, names))):
        return np.array([int(name) for name in names], np.int64)
    return np.array([str(name) for name in names], object)


def _is_int64(text: str) -> bool:
    """Return whether int64 holds `text` without loss: at most 18 digits, and no leading zero."""
    return text.isdecimal() and len(text) <= 18 and text == str(int(text))


def join_clients(
    train: Mapping[Any, RawSplit], test: Mapping[Any, RawSplit], shared: RawSplit | None = None
) -> Tables:
    """Return the training and test splits of a dataset, given those of each client.

    `shared` is a test set that belongs to no client. The clients' own test sets take precedence.

    Raises:
        BadDataError: the clients' samples or labels are of different kinds.
    """
    names = list({**train, **test})
    ids = dict(zip(names, client_ids(names).tolist(), strict=True))
    if len(set(ids.values())) < len(ids):
        raise BadDataError("several clients have the same name; give each a name of its own")
    training = _join({ids[name]: split for name, split in train.items()})
    if not test:
        shared_test = replace(shared, clients=None) if shared else None
        return training, shared_test
    lacking = [str(name) for name in train if name not in test]
    notes = []
    if lacking:
        notes.append(f"these clients have no test samples: {join_first(lacking)}")
    if shared:
        notes.append("the shared test set is ignored, because clients have their own")
    testing = _join({ids[name]: split for name, split in test.items()})
    return training.with_notes(*notes), testing


def extra_columns(tables: Mapping[Any, pa.Table]) -> dict[str, str]:
    """Return the columns that few of the sites' tables have, each with a warning that says so.

    These are the columns of a minority, and remarks that half of the tables have. Other differences
    are errors, because the model would lose a feature or the label.
    """
    owners: dict[str, list[Any]] = {}
    for site, table in tables.items():
        for name in table.column_names:
            owners.setdefault(name, []).append(site)
    extra = {}
    for name, sites in owners.items():
        has_role = name_key(name) in (*LABELS, *CLIENTS)  # It is named like a label or client ID.
        in_majority = 2 * len(sites) > len(tables)
        if not name or has_role or in_majority:
            continue
        in_minority = 2 * len(sites) < len(tables)
        columns = [tables[site][name] for site in sites]
        # A remark is a column of text, or an empty one.
        is_remark = all(
            _is_string(column) or column.null_count == len(column) for column in columns
        )
        if in_minority or is_remark:
            site_names = join_first([str(site) for site in sites])
            extra[name] = f"column {name} is ignored: only {site_names} has it"
    # If every site has an extra column, the sites probably spell one column differently.
    if all(extra.keys() & set(table.column_names) for table in tables.values()):
        return {}
    return extra


def _without_extra_columns(by_client: Mapping[Any, RawSplit]) -> Mapping[Any, RawSplit]:
    if not all(isinstance(split.items, Frame) for split in by_client.values()):
        return by_client
    extra = extra_columns({client: split.items.columns for client, split in by_client.items()})
    reduced = {}
    for client, split in by_client.items():
        dropped = [name for name in extra if name in split.items.columns.column_names]
        items = Frame(split.items.columns.drop_columns(dropped))
        notes = [extra[name] for name in dropped]
        reduced[client] = replace(split, items=items).with_notes(*notes)
    return reduced


def _join(by_client: Mapping[Any, RawSplit]) -> RawSplit:
    """Concatenate the clients' splits, and record the client of each sample."""
    by_client = _without_extra_columns(by_client)
    splits = list(by_client.values())
    _check_alike(by_client)

    # Each client numbered its own classes, so the labels are renumbered for the union.
    classes: tuple[str, ...] = ()
    renumberings = []
    notes = [split.note for split in splits]
    for split in splits:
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
        items=_join_samples(samples),
        labels=_join_samples(client_labels),
        clients=np.repeat(client_ids(list(by_client)), sizes),
        classes=classes,
        # `tokens` says that the samples are token IDs.
        tokens=any(split.tokens for split in splits) or _are_ragged(samples),
        indices=_join_indices(splits),
        files=frozenset().union(*(split.files for split in splits)),
        client="",
    )
    # A split's `client` names the column or folder level that its own client IDs came from. The
    # joined split has new IDs, so a note says that these were ignored.
    id_sources = dict.fromkeys(split.client for split in splits if split.client)
    return joined.with_notes(*notes, ignored_note("client IDs within each client", id_sources))


def _check_alike(by_client: Mapping[Any, RawSplit]) -> None:
    """Raise `BadDataError` naming two clients whose samples or labels cannot be joined."""
    for role in ("samples", "labels"):
        # The loop runs backwards, so that each format ends up with the first client that has it.
        client_by_format = {}
        for client, split in reversed(list(by_client.items())):
            values = split.items if role == "samples" else split.labels
            client_by_format[_describe(values, role)] = client
        if len(client_by_format) > 1:
            # The message names two of the formats as an example.
            *_, (other_format, other_client), (one_format, one_client) = client_by_format.items()
            raise BadDataError(
                f"the {role} of client {one_client} are {one_format}, but those of "
                f"client {other_client} are {other_format}; give all clients the same format"
            )


def _describe(values: Any, role: str) -> str:
    """Describe the properties of one client's samples or labels that all clients must share."""
    if isinstance(values, Frame):
        return f"the columns {', '.join(sorted(values.columns.column_names))}"
    if isinstance(values, InputArrays):
        return ", ".join(f"{name}: {_describe(v, role)}" for name, v in values.arrays.items())
    if not isinstance(values, np.ndarray):
        return "texts" if isinstance(values, Texts) else "image files"
    if values.dtype.kind in "OSU" and any(isinstance(value, str | bytes) for value in values[:1]):
        return "strings"
    if role == "samples" and values.ndim == 2 and values.dtype.kind in "iu":
        return "sequences of integers"
    if values.ndim <= 2:
        kind = "numbers"
    else:  # The dtype of an image decides its range of values.
        kind = "floats" if values.dtype.kind == "f" else str(values.dtype)
    return f"{kind} of shape {values.shape[1:]}"


def _are_ragged(parts: Sequence[Any]) -> bool:
    """Return whether the clients' arrays differ in width, as separately padded tokens do."""
    return isinstance(parts[0], np.ndarray) and len({part.shape[1:] for part in parts}) > 1


def _join_samples(parts: Sequence[Any]) -> Any:
    """Concatenate the clients' samples or labels, which are all of one kind."""
    first = parts[0]
    if isinstance(first, Texts):
        return Texts.of(text for part in parts for text in part)
    if isinstance(first, InputArrays):
        arrays = {name: [part.arrays[name] for part in parts] for name in first.arrays}
        return InputArrays(arrays, _join_samples)
    if isinstance(first, EncodedImages):
        return _join_images(parts)
    if isinstance(first, Frame):
        return _join_frames(parts)
    if _are_ragged(parts):
        width = max(part.shape[1] for part in parts)
        parts = [
            np.pad(part, ((0, 0), (0, width - part.shape[1])), constant_values=PAD)
            for part in parts
        ]
    return np.concatenate(parts)


def _join_images(parts: Sequence[EncodedImages]) -> EncodedImages:
    """Concatenate lists of image files without reading them."""
    sources = [(part, number) for part in parts for number in range(len(part))]

    def get(index: int) -> Any:
        part, number = sources[index]
        return part.get(number)

    def name(index: int) -> str:
        part, number = sources[index]
        return part.name(number)

    return EncodedImages(len(sources), get, name)


def _join_frames(parts: Sequence[Frame]) -> Frame:
    import pyarrow as pa

    try:
        tables = [part.columns for part in parts]
        return Frame(pa.concat_tables(tables, promote_options="permissive"))
    except pa.ArrowException as error:
        raise BadDataError(
            f"column types differ between the clients ({str(error)[:120]}); give each column the "
            "same type for every client"
        ) from None


def _join_indices(splits: Sequence[RawSplit]) -> np.ndarray | None:
    """Number the samples of all clients, so that only the copies of one sample share a number.

    A split has `indices`, each sample's index in its source, only if a sampler has repeated some.
    For example, [7, 7, 9] and [7, 8] become [0, 0, 1, 3, 4].
    """
    if all(split.indices is None for split in splits):
        return None
    joined = []
    start = 0
    for split in splits:
        indices = np.arange(len(split.labels)) if split.indices is None else split.indices
        _, ranks = np.unique(indices, return_inverse=True)
        joined.append(start + ranks)
        start += len(indices)
    return np.concatenate(joined)
