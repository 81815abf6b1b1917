"""Translate between the numbers of a run's clients and their names in the data."""

from __future__ import annotations

import re
import unicodedata
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from itertools import combinations

from fedscale.data.custom.table import join_first, name_key, normalize_name
from fedscale.data.text_tables import to_number

MAX_SAVED_NAMES = 10_000
"""Every checkpoint repeats the names, so those of a larger population are not saved."""


class NameIndex:
    """Finds a client by name.

    Case, punctuation and leading zeros matter only where they distinguish clients. A name that fits
    several clients equally well selects none.
    """

    def __init__(self, names: Iterable[object]) -> None:
        self.names = [str(name) for name in names]
        self._numbers_by_key: dict[Callable[[str], str], dict[str, int]] = {}

    def find(self, name: str) -> int | None:
        """Return the number of the client with this name, or None."""
        for to_key in _KEYS:
            number = self._unique_keys(to_key).get(to_key(name))
            if number is not None:
                return number
        return None

    def _unique_keys(self, to_key: Callable[[str], str]) -> dict[str, int]:
        if to_key not in self._numbers_by_key:
            keys = [to_key(name) for name in self.names]
            counts = Counter(keys)
            unique = {key: number for number, key in enumerate(keys) if key and counts[key] == 1}
            self._numbers_by_key[to_key] = unique
        return self._numbers_by_key[to_key]

    def number(self, name: str) -> int:
        """Return the number of the client with this name, or raise a ValueError."""
        number = self.find(name)
        if number is None:
            choices = join_first(self.names, 12)
            raise ValueError(f"no client is named {name[:40]!r}; choose from {choices}")
        return number

    def numbers(self, pieces: Sequence[str]) -> list[int]:
        """Return the clients in a list that was split at each "+", which a name may also contain.

        If every piece names a client, the list means these clients.

        Raises:
            ValueError: a name is unknown.
        """
        if None not in map(self.find, pieces):
            return [self.number(piece) for piece in pieces]
        for end in range(len(pieces), 1, -1):
            name = "+".join(pieces[:end])
            number = self.find(name)
            if number is not None and self.names[number].count("+") == end - 1:
                return [number, *self.numbers(pieces[end:])]
        return [self.number(pieces[0]), *self.numbers(pieces[1:])]


def possible_names(text: str) -> list[str]:
    """Return every name that `NameIndex.numbers` may read in a list: "A+E" has A, A+E and E."""
    pieces = text.split("+") if text else []
    spans = combinations(range(len(pieces) + 1), 2)
    return list(dict.fromkeys("+".join(pieces[start:end]) for start, end in spans))


def id_key(name: str) -> str:
    """Normalize a client ID, so that North equals north, and 7.0 and 007 equal 7."""
    number = int(name) if name.isdecimal() else to_number(name)
    if number is not None and number % 1 == 0:
        return str(int(number))
    return name_key(name)


def _loose_key(name: str) -> str:
    text = unicodedata.normalize("NFKC", name).strip().casefold()
    text = re.sub(r"^(\d+)\.0$", r"\1", text)  # Spreadsheets store integers as floats.
    return re.sub(r"[\s_.,+-]+", "_", text)


_KEYS: tuple[Callable[[str], str], ...] = (str, normalize_name, _loose_key, id_key)
"""The normalizations under which names are compared, in order."""


def with_names(message: str, names: Sequence[str]) -> str:
    """Return a message in which "client 2" has become "client 2 (oslo)"."""

    def named(match: re.Match[str]) -> str:
        number = int(match[1])
        name = names[number] if number < len(names) else ""
        return match[0] if name in ("", match[1]) else f"{match[0]} ({name})"

    return re.sub(r"\bclient (\d+)\b", named, message)
