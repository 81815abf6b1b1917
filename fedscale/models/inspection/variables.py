"""Notice changes to the variables outside a model that its code reads, such as a global scale."""

from __future__ import annotations

from collections.abc import Callable

MAX_LIST_ITEMS = 100
"""Only this many items of a list are compared."""


class OutsideVariables:
    """The global, enclosing and class variables that an inspection has come across."""

    def __init__(self) -> None:
        self._readers: list[Callable[[], object]] = []
        self._values: list[object] = []

    def add(self, read: Callable[[], object]) -> None:
        """Watch the variable whose current value `read` returns."""
        self._readers.append(read)

    def have_changed(self) -> bool:
        """Return whether any variable holds another object than in the previous call."""
        values: list[object] = []
        for read in self._readers:
            value = read()
            values += value[:MAX_LIST_ITEMS] if type(value) is list else [value]
        previous, self._values = self._values, values
        return [*map(id, values)] != [*map(id, previous)]
