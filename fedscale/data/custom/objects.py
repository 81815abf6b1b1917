"""Data that are given in Python: arrays, tables, datasets of torch, torchvision and `datasets`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any

import numpy as np

from fedscale.data.custom import arrays, columns, hub
from fedscale.data.custom.decoding import largest, picture, shift_of
from fedscale.data.custom.frame import Frame
from fedscale.data.custom.table import LABELS, SAMPLES, BadData, Table, key_of
from fedscale.data.custom.texts import Texts
from fedscale.data.custom.values import padded

ALLOWED = (
    "allowed: (images, labels), (images, labels, client of each), texts in place of images, a "
    "DataFrame, a dataset with items (image, label), one of the datasets library, or a pair of "
    "such for training and testing"
)

AGAIN = 8
"""Samples of a dataset that are read twice, at least."""


def tables(value: Any) -> tuple[Table, Table | None]:
    """Return training and test table of what was given.

    Raises:
        BadData: it is nothing that can be read; says what is allowed.
    """
    value = _inside(value)
    if (read := _of_library(value)) is not None:
        return read
    if isinstance(value, Mapping):  # as scikit-learn and CIFAR's files have it
        names = {n.decode() if isinstance(n, bytes) else str(n): each for n, each in value.items()}
        return arrays.tables(names, read=_array)
    if isinstance(value, tuple | list) and len(value) in (2, 3):
        if all(_is_dataset(each) for each in value):
            if len(value) == 3:
                raise BadData("has three parts; give two, for training and for testing")
            _check_classes(*value)
            train, test = _items(*value)
            return train, test
        if len(value) == 2 and all(_is_table(each) for each in value):
            return tables(value[0])[0], tables(value[1])[0]
        samples, labels, *clients = value
        _check_order(samples, labels)
        rows = _frame(samples)
        items = rows if rows is not None else _texts(samples) or _array(samples)
        owners = _array(clients[0]) if clients else None
        return Table(items, _array(labels), owners), None
    if _is_dataset(value):
        return _items(value)[0], None
    raise BadData(f"is a {type(value).__name__}; {ALLOWED}")


def _inside(value: Any) -> Any:
    """Return the dataset that a DataLoader of torch goes through, else the value."""
    if isinstance(value, tuple | list):
        return type(value)(map(_inside, value)) if type(value) in (tuple, list) else value
    loader = hasattr(value, "batch_size") and hasattr(value, "collate_fn")
    return value.dataset if loader else value


def _of_library(value: Any) -> tuple[Table, Table | None] | None:
    """Read tables of pandas, Arrow and polars, and what the `datasets` library has."""
    pair = value if isinstance(value, tuple | list) and len(value) == 2 else ()
    if pair and all(_rows(each) is not None or _is_hub(each) for each in pair):
        both = [tables(each)[0] for each in pair]
        return both[0], both[1]
    if (rows := _rows(value)) is not None:
        return columns.halves(rows)
    if _is_hub(value) or (
        isinstance(value, Mapping) and value and all(map(_is_hub, value.values()))
    ):
        return hub.tables(value)
    return None


def _is_hub(value: Any) -> bool:
    return type(value).__module__.startswith("datasets.") and not isinstance(value, Mapping)


def _rows(value: Any) -> Any:
    """Return a table with named columns as Arrow's, or None."""
    import pyarrow as pa

    if isinstance(value, pa.Table):
        return value
    kind = type(value).__module__.partition(".")[0], type(value).__name__
    if kind == ("polars", "DataFrame"):
        return value.to_arrow()
    if kind != ("pandas", "DataFrame"):
        return None
    try:
        return pa.Table.from_pandas(value.rename(columns=str))
    except (pa.ArrowException, ValueError) as error:
        raise BadData(f"has a column of several kinds ({str(error)[:80]})") from None


def _texts(samples: Any) -> Texts | None:
    """Return a list, an array or a column of texts as such."""
    if isinstance(samples, str | bytes) or not hasattr(samples, "__len__"):
        return None
    texts = [*samples] if getattr(samples, "ndim", 1) == 1 else []
    return Texts.of(texts) if texts and all(isinstance(each, str) for each in texts) else None


def _frame(samples: Any) -> Frame | None:
    """Return the samples of a table whose labels are given beside it."""
    rows = _rows(samples)
    return None if rows is None else columns.features(rows)


def _check_classes(train: Any, test: Any) -> None:
    """Refuse folders of torchvision's whose numbers stand for other classes."""
    numbers: list[Any] = []
    for dataset in (train, test):
        while not hasattr(dataset, "class_to_idx") and hasattr(dataset, "dataset"):  # a Subset
            dataset = dataset.dataset
        numbers.append(getattr(dataset, "class_to_idx", None))
    if None in numbers:
        return
    if odd := sorted(name for name, n in numbers[1].items() if numbers[0].get(name) != n):
        raise BadData(
            f"numbers its classes otherwise for training than for testing ({odd[0]}); give the "
            "folder that has train/ and test/"
        )


def _check_order(samples: Any, labels: Any) -> None:
    """Refuse tables of pandas whose rows have the same names in another order."""
    if not all(hasattr(getattr(each, "index", None), "sort_values") for each in (samples, labels)):
        return
    rows, labelled = samples.index, labels.index
    if not rows.equals(labelled) and rows.sort_values().equals(labelled.sort_values()):
        raise BadData(
            "samples and labels have the same index in another order: give "
            "labels.loc[samples.index], or both with reset_index(drop=True) if they belong "
            "together as they stand"
        )


def _array(value: Any) -> np.ndarray:
    if hasattr(value, "detach"):
        value = value.detach().cpu()
        value = value.float() if str(value.dtype) == "torch.bfloat16" else value
    if hasattr(value, "toarray"):  # of scipy
        value = value.toarray()
    try:
        array = np.asarray(value)
    except ValueError:
        return padded(value)[0]
    if array.dtype.kind == "O" and array.ndim == 1 and len(array) and np.ndim(array[0]) == 1:
        return padded(array)[0]
    if not array.ndim:
        raise BadData(f"has a {type(value).__name__} for an array; {ALLOWED}")
    return array


def _is_table(value: Any) -> bool:
    """Whether it is (samples, labels) or (samples, labels, clients)."""
    if not isinstance(value, tuple) or len(value) not in (2, 3):
        return False
    return all(hasattr(each, "__len__") and not isinstance(each, str) for each in value)


def _is_dataset(value: Any) -> bool:
    """Whether it has a length and items (sample, label), and is no array or table of its own."""
    if isinstance(value, tuple | list | dict | str) or hasattr(value, "__array__"):
        return False
    if hasattr(value, "toarray"):  # of scipy
        return False
    if not (hasattr(value, "__getitem__") and hasattr(value, "__len__") and len(value)):
        return False
    try:
        first = value[0]
    except Exception:  # whatever a user's class raises
        return False
    return _pair(first) is not None


def _pair(item: Any) -> tuple[Any, Any] | None:
    """Return sample and label of a dataset's item, or None."""
    if isinstance(item, tuple | list):
        return (item[0], item[1]) if len(item) == 2 else None
    if not isinstance(item, Mapping):
        return None
    names = {key_of(str(name)): each for name, each in item.items()}
    pair = [next((names[n] for n in known if n in names), None) for known in (SAMPLES, LABELS)]
    return None if pair[0] is None or pair[1] is None else (pair[0], pair[1])


def _items(*datasets: Any) -> list[Table]:
    """Take every item of datasets once; their pictures lose as many bits, and get one size each."""
    from PIL import Image

    read = [_read(dataset) for dataset in datasets]
    every = (each for samples, _ in read for each in samples if isinstance(each, Image.Image))
    shift = shift_of(max(map(largest, every), default=0))
    names, note = _classes(datasets[0]), ""
    if any(_changes(each, x) for each, (x, _) in zip(datasets, read, strict=True)):
        note = (
            "its samples are others at every look, as after RandomCrop; here each is read once, "
            "and a new process makes all runs again: change them in the network's forward instead"
        )
    return [Table(_stacked(x, shift), np.array(y), note=note, classes=names) for x, y in read]


def _changes(dataset: Any, samples: list[Any]) -> bool:
    """Whether some of a dataset's samples are others when they are read again."""
    for number in range(0, len(samples), max(1, len(samples) // AGAIN)):
        pair = _pair(dataset[number])
        if pair is None or not np.array_equal(np.asarray(pair[0]), np.asarray(samples[number])):
            return True
    return False


def _classes(dataset: Any) -> tuple[str, ...]:
    """Return the names of classes that a dataset of torchvision's kind has."""
    while not hasattr(dataset, "classes") and hasattr(dataset, "dataset"):  # a Subset
        dataset = dataset.dataset
    names = getattr(dataset, "classes", ())
    known = isinstance(names, tuple | list) and all(isinstance(name, str) for name in names)
    return tuple(names) if known else ()


def _read(dataset: Any) -> tuple[list[Any], list[Any]]:
    samples, labels = [], []
    for number in range(len(dataset)):
        pair = _pair(dataset[number])
        if pair is None:
            raise BadData(f"item {number} is no (sample, label)")
        sample, label = pair
        samples.append(sample)
        labels.append(label.item() if getattr(label, "ndim", None) == 0 else label)
    return samples, labels


def _stacked(samples: list[Any], shift: int) -> np.ndarray:
    """Return samples as an array; pictures of other sizes become as large as most are."""
    from PIL import Image

    if all(isinstance(sample, Image.Image) for sample in samples):
        sizes = Counter(sample.size for sample in samples)
        size = min(sizes, key=lambda each: (-sizes[each], each))
        samples = [picture(sample, size, shift) for sample in samples]
    shapes = {np.shape(sample) for sample in samples}
    if len(shapes) > 1 and all(len(shape) == 1 for shape in shapes):
        return padded(samples)[0]
    if len(shapes) > 1:
        raise BadData(f"samples have {len(shapes)} different shapes; make them equal")
    return np.stack([np.asarray(sample) for sample in samples])
