"""Turn next-character samples, as in LEAF's Shakespeare, back into each client's text.

A sample is a window of text and the character that follows it. Consecutive windows overlap in all
but one character, so a language model needs each character only once.

For example, the samples ("to b", "e") and ("o be", " ") become the text "to be ".
"""

from __future__ import annotations

import csv
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice, pairwise
from typing import Any

import numpy as np

from fedscale.core.containers.slicing import batch_slices
from fedscale.data import utf8
from fedscale.data.custom.table import BadDataError, Info, RawSplit, join_first, name_key
from fedscale.data.custom.text.texts import Texts
from fedscale.store.warning_kinds import TEST_OVERLAP, tagged

TEST_FRACTION = 0.2
"""The final part of each client's samples that is held out if no test set is given."""
_PIECE_LENGTH = 10 * 81 - 1
"""The number of characters in each of the pieces into which a client's text is cut.

Partitions and validation sets take whole texts, so a client needs several. The LSTM reads sequences
of 81 characters, and a newline is appended to each text. A piece thus fills exactly ten sequences.
"""
_INSPECTED_ROWS = 1000
"""The number of first rows from which a table is recognized as next-character samples."""

Sample = tuple[Any, str, str]
"""A client ID, a window and the next character."""


@dataclass
class _Stream:
    """One client's samples, stored without the overlap between their windows.

    A window continues the previous sample if it is that sample's window, shifted by one character.
    Of the samples ("ab", "c"), ("bc", "d") and ("xy", "z"), the second continues the first, but the
    third does not continue the second. They are stored as `characters` = ["c", "d", "z"] and
    `contexts` = {0: "ab", 2: "xy"}, and give the texts "abcd" and "xyz".

    Attributes:
        characters: the next character of each sample.
        contexts: the windows that do not continue a previous sample, by sample number.
        expected: the window that would continue the last sample.
    """

    characters: list[str] = field(default_factory=list)
    contexts: dict[int, str] = field(default_factory=dict)
    expected: str | None = None

    def texts(self, start: int, stop: int) -> Iterator[str]:
        """Yield the text of the samples from `start` to `stop`, in pieces."""
        # A new text begins at each window that does not continue the previous sample.
        breaks = [number for number in self.contexts if start < number < stop]
        boundaries = sorted({start, stop, *breaks})
        for begin, end in pairwise(boundaries):
            # If `start` lies in the middle of a text, its window belongs to the preceding samples
            # and is left out. The test set thus does not repeat the end of the training text.
            text = self.contexts.get(begin, "") + "".join(self.characters[begin:end])
            for piece in batch_slices(len(text), _PIECE_LENGTH):
                yield text[piece]


def are_windows(x: Sequence[Any], y: Sequence[Any]) -> bool:
    """Return whether the labels `y` are the next characters of the texts `x`, and not classes."""
    x = x[:_INSPECTED_ROWS]
    y = y[:_INSPECTED_ROWS]
    if not all(isinstance(text, str) for text in (*x, *y)):
        return False
    label_lengths = {len(label) for label in y}
    window_lengths = {len(window) for window in x}
    has_window_shape = label_lengths == {1} and len(window_lengths) == 1 and len(x[0]) > 1
    if not has_window_shape:
        return False
    # Single characters could still be class names. They are taken as next characters if one of them
    # is a space, or if at least half of the windows continue the previous sample.
    continued = sum(x[n + 1] == x[n][1:] + y[n] for n in range(len(x) - 1))
    return " " in y or 2 * continued >= len(x)


def refuse_random_split(texts: Iterable[str], labels: np.ndarray) -> None:
    """Raise a BadDataError if texts that would be split at random are next-character samples."""
    y = labels[:_INSPECTED_ROWS].tolist()
    if are_windows(list(islice(texts, len(y))), y):
        raise BadDataError(
            "the texts are overlapping windows, so a random test set would repeat the training "
            "text; save the client, window and next character as a CSV or LEAF file to have them "
            "joined, or state the split with data.split_column or data.group_by"
        )


def _group_by_client(samples: Iterable[Sample]) -> dict[Any, _Stream]:
    streams: dict[Any, _Stream] = defaultdict(_Stream)
    for client, window, character in samples:
        stream = streams[client]
        if window != stream.expected:
            stream.contexts[len(stream.characters)] = window
        stream.characters.append(character)
        stream.expected = window[1:] + character
    return streams


def read(samples: Iterable[Sample], hold_out: bool) -> tuple[RawSplit, RawSplit | None]:
    """Join the samples into unlabelled texts, and return the training set and the test set.

    With `hold_out`, the end of each client's text forms the test set. Otherwise, that set is None.
    """
    streams = _group_by_client(samples)
    sizes = {client: len(stream.characters) for client, stream in streams.items()}
    train_fraction = 1 - TEST_FRACTION if hold_out else 1
    train_sizes = {client: max(1, int(train_fraction * size)) for client, size in sizes.items()}
    train = _to_split(
        {client: stream.texts(0, train_sizes[client]) for client, stream in streams.items()}
    )
    # A note is a message for the user: an `Info` only informs, and a plain string is a warning.
    train = train.with_notes(
        Info("overlapping windows are joined into each client's text, for task.name=causal_lm")
    )
    if not hold_out:
        return train, None

    # Apart from a client's first window, each context marks a break in the text. If most samples
    # cause a break, the rows were shuffled.
    num_breaks = sum(len(stream.contexts) - 1 for stream in streams.values())
    if 2 * num_breaks > sum(sizes.values()):
        text = (
            "the windows are not in the order of the text, so test windows may overlap training "
            "windows; sort them, or provide a test set"
        )
        train = train.with_notes(tagged(TEST_OVERLAP, text))
    test_texts = {
        client: stream.texts(train_sizes[client], sizes[client])
        for client, stream in streams.items()
    }
    return train, _to_split(test_texts)


def _to_split(texts: Mapping[Any, Iterable[str]]) -> RawSplit:
    """Build a training or test set with one sample per text, given each client's texts."""
    pairs = [(client, text) for client, pieces in texts.items() for text in pieces]
    if not pairs:
        raise BadDataError("there is too little text; give each client at least two samples")
    return RawSplit(
        items=Texts.of(text for _, text in pairs),
        labels=np.zeros(len(pairs), np.int64),
        clients=np.array([client for client, _ in pairs], object),
        # The labels are placeholders. `lacks` is the error message for a run that needs real ones.
        lacks="next-character samples have no classes",
    )


def find_columns(path: str) -> tuple[str, str, str] | None:
    """Return the client, window and character columns of a CSV file, if it has just these three.

    Otherwise, return None. The character column must contain a space, because single characters
    could also be class names.
    """
    try:
        with open(path, encoding="utf-8-sig", newline="") as file:
            header, *rows = islice(csv.reader(file), _INSPECTED_ROWS)
    except OSError, ValueError, csv.Error:
        return None
    if len(set(header)) != 3 or set(map(len, rows)) != {3}:
        return None
    columns = dict(zip(header, zip(*rows, strict=True), strict=True))

    def shortest_entry(name: str) -> int:
        return min(len(entry) for entry in columns[name])

    for character_column in header:
        if " " not in columns[character_column]:
            continue
        other_columns = sorted(set(header) - {character_column})
        # The windows are longer than the clients' IDs.
        client_column, window_column = sorted(other_columns, key=shortest_entry)
        if are_windows(columns[window_column], columns[character_column]):
            return client_column, window_column, character_column
    return None


def read_csv(
    path: str, columns: tuple[str, str, str], client: str = ""
) -> tuple[RawSplit, RawSplit | None]:
    """Read a CSV file with the given client, window and character columns, keeping its spaces.

    `client` is the value of `data.client`, which must be empty or name the client column.
    """
    import pyarrow as pa
    import pyarrow.csv

    client_column, _, character_column = columns
    if client and name_key(client) != name_key(client_column):
        raise BadDataError(
            f"data.client={client}: of the columns {join_first(columns)}, only {client_column} "
            "can hold the clients; name it, or remove the setting"
        )

    def samples() -> Iterator[Sample]:
        column_types = dict.fromkeys(columns, pa.string())
        parse = pyarrow.csv.ParseOptions(newlines_in_values=True)
        convert = pyarrow.csv.ConvertOptions(column_types=column_types, include_columns=columns)
        with pyarrow.csv.open_csv(path, parse_options=parse, convert_options=convert) as batches:
            for batch in batches:
                yield from zip(*(column.to_pylist() for column in batch.columns), strict=True)

    try:
        train, test = read(samples(), hold_out=True)
    except (pa.ArrowException, OSError) as error:
        utf8.read_text(path)  # If the cause is the encoding, this gives the remedy.
        raise BadDataError(
            f"the file is not a valid CSV table ({str(error)[:80]}); download or export it again"
        ) from None
    # `label` and `client` record the names of the columns that were read.
    return replace(train, label=character_column, client=client_column), test
