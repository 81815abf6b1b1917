"""Read data passed as Python objects: arrays, data frames, datasets and data loaders.

If `find_clients` finds that the data is given client by client, `in_memory.Source` reads it with
`read_clients`, and otherwise with `read_object`. Both return a training split and a test split or
None. A split is a `RawSplit`, which holds samples, labels and optional client IDs.

The module `hub` reads Hugging Face datasets, and `torch_datasets` reads those of PyTorch.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np

from fedscale.data.custom import arrays, hub
from fedscale.data.custom.folders.split_names import whole_split
from fedscale.data.custom.joining import join_clients
from fedscale.data.custom.labels import as_label_array
from fedscale.data.custom.packing import InputArrays
from fedscale.data.custom.python import torch_datasets
from fedscale.data.custom.python.client_data import as_dataset, is_pair_list
from fedscale.data.custom.python.per_client import ClientFinder, Clients
from fedscale.data.custom.python.torch_loaders import are_columns
from fedscale.data.custom.table import NO_CLIENTS, BadDataError, RawSplit, client_keys
from fedscale.data.custom.tables import columns
from fedscale.data.custom.tables.chosen_columns import NO_EXCLUSION, Exclusion
from fedscale.data.custom.tables.frame import Frame
from fedscale.data.custom.text.texts import Texts
from fedscale.data.custom.validation_set import SplitNames, with_validation
from fedscale.data.custom.values import pad_tokens

SUPPORTED_OBJECTS = (
    "(samples, labels), (samples, labels, clients), a DataFrame, a Dataset or DataLoader of "
    "(sample, label) items, a list of such items whose labels are single values, a Hugging Face "
    "dataset, a list or dictionary with one of these per client, or (train, test) or "
    "(train, validation, test) of these"
)


class Columns(NamedTuple):
    """The settings that choose the columns of a table."""

    label: str = ""
    client: str = ""
    exclusion: Exclusion = NO_EXCLUSION


_USUAL_COLUMNS = Columns()


def find_clients(value: Any) -> Clients | None:
    """Return each client's data if a Python object is divided among clients, or else None."""
    return ClientFinder(_is_table_or_dataset).find(value)


def _is_table_or_dataset(value: Any) -> bool:
    return is_table(value) or torch_datasets.is_dataset(value)


def is_table(value: Any) -> bool:
    """Return whether a value is a pandas, Polars or Arrow table, without converting it."""
    library = type(value).__module__.partition(".")[0]
    kind = type(value).__name__
    return library in ("pandas", "polars", "pyarrow") and kind in ("DataFrame", "Table")


def read_clients(
    clients: Clients, _chosen: Columns = _USUAL_COLUMNS
) -> tuple[RawSplit, RawSplit | None]:
    """Read each client's data, and join it into a training split and a test split or None."""
    # `clients.train` and `clients.test` map client IDs to data. `clients.shared` is a test set that
    # belongs to no client, or None.
    shared = [] if clients.shared is None else [clients.shared]
    positions = {client_id: position for position, client_id in enumerate(clients.train)}
    own_tests = {
        positions[client_id]: position
        for position, client_id in enumerate(clients.test, len(clients.train))
        if client_id in positions
    }
    sample_sets = [*clients.train.values(), *clients.test.values(), *shared]
    split_pairs = _read_together(sample_sets, _chosen, own_tests)

    # The pairs are consumed in the same order: training sets, test sets, the shared test set.
    remaining_pairs = iter(split_pairs)
    train_by_client = {}
    test_by_client = {}
    for client_id in clients.train:
        train_by_client[client_id], marked_test = next(remaining_pairs)
        if marked_test:
            test_by_client[client_id] = marked_test
    for client_id in clients.test:  # A client's own test set replaces any marked rows.
        test_by_client[client_id], _ = next(remaining_pairs)
    shared_test = next(remaining_pairs)[0] if shared else None
    train, test = join_clients(train_by_client, test_by_client, shared_test)

    def read_validation() -> RawSplit:
        if not clients.validation:
            [(split, _)] = _read_together([clients.shared_validation], _chosen)
            return replace(split, clients=None)
        splits = [split for split, _ in _read_together([*clients.validation.values()], _chosen)]
        validation, _ = join_clients(dict(zip(clients.validation, splits, strict=True)), {})
        return validation

    if clients.validation or clients.shared_validation is not None:
        train = with_validation(train, read_validation, "validation", clients.has_triples)
    return train.with_notes(*clients.notes), test


def _read_together(
    sample_sets: list[Any], chosen: Columns, own_tests: dict[int, int] | None = None
) -> list[tuple[RawSplit, RawSplit | None]]:
    """Return two splits for each sample set: its rows, and those marked as test rows or None."""
    # `as_dataset` turns a list of (sample, label) pairs into a dataset. `simplify` replaces a
    # `DataLoader` over a Hugging Face dataset by the rows that it samples.
    sources = [torch_datasets.simplify(as_dataset(sample_set)) for sample_set in sample_sets]
    if all(map(_is_plain_hub_dataset, sources)):
        return [hub.read_splits(source, *chosen) for source in sources]
    if all(map(torch_datasets.is_dataset, sources)):
        # PyTorch datasets are read in one call, so that their classes and image sizes agree.
        splits = torch_datasets.read_splits(sources, disjoint=True, own_tests=own_tests)
        return [(split, None) for split in splits]
    return [read_object(source, chosen) for source in sources]


def read_object(value: Any, chosen: Columns) -> tuple[RawSplit, RawSplit | None]:
    """Return the training and any test split of a Python object."""
    if (table := to_arrow(value)) is not None:
        return columns.to_splits(chosen.exclusion.apply(table), chosen.label, chosen.client)
    if isinstance(value, Mapping):
        return _from_mapping(value, chosen)
    # A short sequence holds splits if each member has both samples and labels. Otherwise, it is
    # (samples, labels) with optional client IDs.
    if isinstance(value, tuple | list) and len(value) in (2, 3):
        if not all(map(_is_split, value)) or _are_inputs_and_targets(*value[:2]):
            return _from_arrays(value, chosen), None
        if len(value) == 2:
            return _from_splits(*value, chosen=chosen)
        return _from_triple(value, chosen)
    if _is_split(value):
        return _from_splits(value, chosen=chosen)
    raise BadDataError(
        f"this {type(value).__name__} is not a supported dataset; pass {SUPPORTED_OBJECTS}"
    )


def _are_inputs_and_targets(first: Any, second: Any) -> bool:
    """Return whether two values are tables with equally many rows but no common column."""
    if not (is_table(first) and is_table(second) and len(first) == len(second)):
        return False
    inputs = columns.without_index(to_arrow(first))
    return set(inputs.column_names).isdisjoint(to_arrow(second).column_names)


def _is_split(value: Any) -> bool:
    """Return whether a Python object is a whole dataset split, with both samples and labels."""
    if _is_array_tuple(value) or is_pair_list(value) or hub.is_dataset(value):
        return True
    return to_arrow(value) is not None or torch_datasets.is_dataset(value)


def _is_array_tuple(value: Any) -> bool:
    """Return whether a value is (samples, labels) or (samples, labels, clients)."""
    if not isinstance(value, tuple) or len(value) not in (2, 3):
        return False
    return all(hasattr(member, "__len__") and not isinstance(member, str) for member in value)


def _is_plain_hub_dataset(value: Any) -> bool:
    """Return whether a value is a Hugging Face dataset without on-the-fly transforms."""
    return hub.is_dataset(value) and not hub.is_transformed(value)


def _from_arrays(value: Any, chosen: Columns) -> RawSplit:
    """Read (samples, labels) or (samples, labels, client IDs)."""
    samples, labels, *id_columns = value  # There is one column of client IDs, or none.
    for column in (labels, *id_columns):
        _check_order(samples, column)
    frame = _to_frame(samples)  # It is None unless the samples are a table.
    if frame is not None:
        frame = Frame(chosen.exclusion.apply(frame.columns))
    client = chosen.client
    names_client_column = client not in ("", NO_CLIENTS)
    if frame is not None and names_client_column and not id_columns:
        return _with_client_column(frame, to_array(labels), client)

    sample_count = len(labels) if hasattr(labels, "__len__") else 0
    # A list may hold one array per sample, or one per model input; `are_columns` tells them apart.
    has_several_inputs = isinstance(samples, Mapping) or (
        isinstance(samples, tuple | list) and are_columns(samples, sample_count)
    )
    items: Any
    if has_several_inputs:
        items = InputArrays(samples, to_array)  # It keeps one array per input of the model.
    elif frame is not None:
        items = frame
    else:
        items = to_texts(samples) or to_array(samples)
    return RawSplit(items, to_array(labels), to_array(id_columns[0]) if id_columns else None)


def _with_client_column(frame: Frame, labels: np.ndarray, client: str) -> RawSplit:
    """Return a split whose client IDs are one of the feature columns."""
    table = frame.columns  # an Arrow table
    columns.check_client(table.column_names, client)  # This raises if the column is missing.
    # The lookup ignores case, so `name` is the table's own spelling. It succeeds after the check.
    name = columns.find_column(table.column_names, client_keys(client)) or ""
    client_ids = np.array(table[name].to_pylist())
    return RawSplit(Frame(table.drop_columns([name])), labels, client_ids, client=name)


def _from_mapping(value: Mapping[Any, Any], chosen: Columns) -> tuple[RawSplit, RawSplit | None]:
    """Read the training and test splits from a dictionary.

    The dictionary holds whole splits ({"train": …, "test": …}) or sample and label arrays, as in
    scikit-learn's datasets.
    """
    by_name = {
        key.decode() if isinstance(key, bytes) else str(key): member
        for key, member in value.items()
    }
    if by_name and all(map(_is_plain_hub_dataset, by_name.values())):
        return hub.read_splits(by_name, *chosen)
    names = SplitNames.of(by_name)
    if not (names.train and _is_split(by_name[names.train])):
        return arrays.read_named_arrays(by_name, chosen.label, to_array, chosen.client)

    def read_validation() -> RawSplit:
        # The training set tells the reader the size of the images and the numbers of the classes.
        return _read_splits([by_name[names.train], by_name[names.validation]], chosen)[1]

    splits = [by_name[name] for name in (names.train, names.test) if name]
    train, test = _from_splits(*splits, chosen=chosen)
    return with_validation(train.with_notes(names.note), read_validation, names.validation), test


def _from_triple(splits: Sequence[Any], chosen: Columns) -> tuple[RawSplit, RawSplit]:
    train, validation, test = _read_splits(splits, chosen)
    return with_validation(train, lambda: validation, "validation", is_stated=True), test


def _from_splits(*splits: Any, chosen: Columns) -> tuple[RawSplit, RawSplit | None]:
    """Extract samples and labels from a training set and an optional test set given in Python."""
    splits = tuple(map(torch_datasets.simplify, splits))
    if all(map(_is_plain_hub_dataset, splits)):
        return hub.read_splits(dict(zip(("train", "test"), splits, strict=False)), *chosen)
    train, *others = _read_splits(splits, chosen)
    return train, others[0] if others else None


def _read_splits(splits: Sequence[Any], chosen: Columns) -> list[RawSplit]:
    """Read objects that each hold one split, starting with the training set."""
    splits = [as_dataset(split) if is_pair_list(split) else split for split in splits]
    splits = [torch_datasets.simplify(split) for split in splits]
    if all(map(_is_plain_hub_dataset, splits)):
        pairs = [_from_splits(splits[0], other, chosen=chosen) for other in splits[1:]]
        held_out = [split for _, split in pairs if split]
        if len(held_out) < len(pairs):
            raise BadDataError("the labels of a split are not public; pass only labelled splits")
        return [pairs[-1][0], *held_out]
    if all(map(torch_datasets.is_dataset, splits)):
        return torch_datasets.read_splits(splits)
    raw_splits = []
    for split in splits:
        # The caller has said which split this is, so test rows that a table marks are dropped.
        raw_split, marked_test = read_object(_without_constant_split(split), chosen)
        if marked_test:
            raw_split = raw_split.with_notes(
                "a table passed as one split has a split column; "
                f"{len(marked_test.labels):,} rows marked as test are ignored"
            )
        raw_splits.append(raw_split)
    return raw_splits


def _without_constant_split(value: Any) -> Any:
    """Drop the column by which a table such as `rows[rows.split == "val"]` was selected."""
    table = to_arrow(value)
    if table is None:
        return value
    name = columns.find_column(table.column_names, ["split"])
    if name and len(table[name].unique()) == 1 and whole_split(str(table[name][0].as_py())):
        return table.drop_columns([name])
    return table


def to_arrow(value: Any) -> Any:
    """Convert a pandas, Polars or Arrow table to Arrow; return None for any other value."""
    import pyarrow as pa

    if isinstance(value, pa.Table):
        return value
    # The type is recognized by name, so that neither library has to be imported.
    library_and_class = type(value).__module__.partition(".")[0], type(value).__name__
    if library_and_class == ("polars", "DataFrame"):
        return value.to_arrow()
    if library_and_class != ("pandas", "DataFrame"):
        return None
    try:
        return pa.Table.from_pandas(value.rename(columns=str))
    except (pa.ArrowException, ValueError) as error:
        raise BadDataError(
            f"the DataFrame cannot be converted to an Arrow table ({str(error)[:80]}); give each "
            "column a unique name and a single type"
        ) from None


def to_texts(samples: Any) -> Texts | None:
    """Pack a sequence of strings into a compact `Texts` container; return None for other values."""
    if isinstance(samples, str | bytes) or not hasattr(samples, "__len__"):
        return None
    if getattr(samples, "ndim", 1) != 1:
        return None
    texts = list(samples)
    if texts and all(isinstance(text, str) for text in texts):
        return Texts.of(texts)
    return None


def _to_frame(samples: Any) -> Frame | None:
    """Return the feature columns of a table, or None if the value is not a table."""
    table = to_arrow(samples)
    return None if table is None else columns.select_features(table)


def _check_order(samples: Any, labels: Any) -> None:
    """Raise an error if pandas samples and labels list the same index in different orders."""
    for column in (samples, labels):
        if not hasattr(getattr(column, "index", None), "sort_values"):  # It is not from pandas.
            return
    sample_index = samples.index
    label_index = labels.index
    if sample_index.equals(label_index):
        return
    if sample_index.sort_values().equals(label_index.sort_values()):
        raise BadDataError(
            "the pandas samples and their labels or client IDs have the same index in a different "
            "order, so rows could be mismatched; pass labels.loc[samples.index], or call "
            "reset_index(drop=True) on both if the rows already correspond"
        )


def to_array(value: Any) -> np.ndarray:
    """Convert a tensor, sparse matrix or nested list to an array, padding ragged token lists."""
    if isinstance(value, np.ma.MaskedArray) and np.ma.is_masked(value):
        raise BadDataError(
            "the NumPy array has masked values; replace them with array.filled(VALUE) or remove "
            "those samples"
        )
    if hasattr(value, "detach"):  # a tensor
        value = value.detach().cpu()
        if str(value.dtype) == "torch.bfloat16":  # NumPy lacks this dtype.
            value = value.float()
    if hasattr(value, "toarray"):  # a SciPy sparse matrix
        value = value.toarray()
    try:
        array = as_label_array(value)
    except ValueError:  # The rows differ in length.
        try:
            tokens, _note = pad_tokens(value)
        except BadDataError:
            raise
        except ValueError:  # Even a single row is no array.
            raise BadDataError(
                f"each sample has parts of different shapes; pass {SUPPORTED_OBJECTS}"
            ) from None
        return tokens
    is_object_vector = array.dtype.kind == "O" and array.ndim == 1
    if is_object_vector and len(array) and np.ndim(array[0]) == 1:  # Each element is a token list.
        tokens, _note = pad_tokens(array)
        return tokens
    if not array.ndim:
        raise BadDataError(
            f"expected an array but got {type(value).__name__}; pass the samples and the labels as "
            "arrays, tensors or lists with one element per sample"
        )
    return array
