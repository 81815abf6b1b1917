"""UserData data made of tables: samples as one array, labels and clients as numbers."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from fedscale.data.custom import labels
from fedscale.data.custom.frame import Frame, reasons
from fedscale.data.custom.metadata import Facts, UserData
from fedscale.data.custom.table import BadData, Pictures, Table, few
from fedscale.data.custom.texts import TEXT, Texts
from fedscale.data.custom.validation import doubts
from fedscale.data.custom.values import PAD, Samples, read_array
from fedscale.data.scaling import Spread

Keep = Callable[[np.ndarray | Pictures | Texts], np.ndarray | Texts]

SHOWN = 40
"""Columns whose names are told."""


def samples_of(train: Table, test: Table | None, training: np.ndarray, text: str = "") -> Samples:
    """Return the samples of both tables.

    Args:
        train, test: as a reader made them.
        training: (N,) bool, whether clients train on each.
        text: name of the column of texts, if it was given.

    Raises:
        BadData: the halves differ in kind or size; a value is missing.
    """
    kinds = {type(half.items) for half in (train, test) if half is not None}
    if len(kinds) > 1 and kinds & {Pictures, Frame, Texts}:
        raise BadData("has samples of another kind in its test set")
    if text and not isinstance(train.items, Frame):
        raise BadData(f"data.text={text}: is for tables that have a column of texts")
    if isinstance(train.items, Texts):
        test_items: Any = test.items if test else ()
        return _texts([*train.items, *test_items])
    if isinstance(train.items, Pictures):
        return Samples(_row(train.items, test.items) if test else train.items)
    if isinstance(train.items, Frame):
        frame = train.items.joined(test.items) if test else train.items
        if name := frame.text(text):
            return _texts(frame.columns[name].to_pylist(), name, frame.columns.column_names)
        features = frame.features(training)
        many = f"{len(features.used)} columns are" if len(features.used) > 1 else "one column is"
        numbers = read_array(features.items)
        about = f"{many} used: {few(features.used, SHOWN)}"
        left = f"left out: {reasons(features.left)}" if features.left else ""
        return Samples(
            numbers.items,
            features.notes + numbers.notes,
            (about, left),
            features.names,
            bool(features.left),
        )
    return _joined(train, test) if test else read_array(train.items, train.tokens)


def _texts(texts: list[str | None], column: str = "", columns: Sequence[str] = ()) -> Samples:
    """Return texts, and say what is left out beside them and which are empty."""
    notes = []
    if unused := [name for name in columns if name != column]:
        notes.append(f"left out: {few(unused, 8)}, beside {column}")
    if empty := [row + 1 for row, text in enumerate(texts) if not (text or "").strip()]:
        notes.append(f"{len(empty):,} of {len(texts):,} texts are empty, the first is {empty[0]:,}")
    about = (f"texts: {column}",) if column else ()
    return Samples(Texts.of(texts), tuple(notes), about)


def _row(train: Pictures, test: Any) -> Pictures:
    count = len(train)

    def either(number: int) -> tuple[Pictures, int]:
        return (train, number) if number < count else (test, number - count)

    def get(number: int) -> Any:
        part, place = either(number)
        return part.get(place)

    def name(number: int) -> str:
        part, place = either(number)
        return part.name(place)

    return Pictures(count + len(test), get, name)


def _joined(train: Table, test: Table) -> Samples:
    """Join arrays; those of one kind and scale are read as one, as if they had never been split."""
    halves = [np.asarray(train.items), np.asarray(test.items)]
    if train.tokens and all(half.ndim == 2 for half in halves):
        longest = max(half.shape[1] for half in halves)
        halves = [
            np.pad(half, ((0, 0), (0, longest - half.shape[1])), constant_values=PAD)
            for half in halves
        ]
    one = halves[0].dtype == halves[1].dtype and halves[0].shape[1:] == halves[1].shape[1:]
    if one and all(half.size and half.dtype.kind in "uif" for half in halves):
        most = sorted(float(np.nanmax(np.abs(half))) for half in halves)
        if most[1] <= 4 * most[0]:
            return read_array(np.concatenate(halves), train.tokens)
    read = [read_array(half, train.tokens) for half in halves]
    items = [half.items for half in read]
    if items[0].shape[1:] != items[1].shape[1:] or items[0].dtype != items[1].dtype:
        text = [f"{half.dtype} {half.shape[1:]}" for half in items]
        raise BadData(f"has training samples of {text[0]} but test samples of {text[1]}")
    joined, anew = np.concatenate(items), any(half.anew for half in read)
    return replace(read[0], items=joined, anew=anew)


def make(
    train: Table, test: Table | None, keep: Keep, text: str = "", amounts: bool = False
) -> tuple[UserData, bool]:
    """Check tables and join them; say whether the first versions read them otherwise.

    Args:
        train, test: as a reader made them.
        keep: makes one array of all samples, as it is to stay.
        text: name of the column of texts, if it was given.
        amounts: whether whole numbers as labels are amounts.
    """
    names = train.classes if test is None or test.classes in ((), train.classes) else ()
    halves = train.labels, None if test is None else test.labels
    lacks = train.lacks or (test.lacks if test else "")
    classes = labels.none(*halves) if lacks else labels.numbered(*halves, names, amounts)
    count = len(classes.numbers)
    own = labels.owners(train.clients, None if test is None else test.clients)
    alike = own if lacks and own is not None else classes.numbers
    testing = np.arange(count) >= len(train.labels) if test else labels.held_out(alike)
    clients = None
    if own is not None:
        present = np.unique(own[~testing[: len(own)]])
        numbers = np.full(own.max() + 1, -1)
        numbers[present] = np.arange(len(present))
        clients = np.full(count, -1)
        clients[: len(own)] = numbers[own]
    samples = samples_of(train, test, ~testing, text)
    if lacks and not isinstance(samples.items, Texts):
        raise BadData(lacks)
    items = keep(samples.items)
    reader_notes = [half.note for half in (train, test) if half is not None and half.note]
    values = classes.numbers
    if classes.targets is not None and classes.labels_are == "numbers":
        values = classes.targets
    doubtful = doubts(items, values, testing, samples.names)
    columns = samples.about[:1] or (train.sample and f"samples: {train.sample}",)
    about = (*columns, train.label and f"label: {train.label}", *samples.about[1:])
    facts = Facts(
        sha256="",
        classes=classes.names,
        train=int((~testing).sum()),
        test=int(testing.sum()),
        clients=0 if own is None else len(present),
        shape=items.shape[1:],
        dtype=TEXT if isinstance(items, Texts) else str(items.dtype),
        notes=(*reader_notes, *samples.notes, *classes.notes, *doubtful),
        about="; ".join(filter(None, about)),
        black_white=samples.black_white,
        in_scale=isinstance(items, Texts)
        or items.dtype != np.float32
        or (values is classes.numbers and Spread.of(items, np.flatnonzero(~testing)).in_scale),
        labels_are=classes.labels_are,
    )
    anew = samples.anew or classes.anew or train.anew
    return UserData(facts, items, classes.numbers, clients, testing, classes.targets), anew
