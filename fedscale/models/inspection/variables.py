"""Notice changes to the variables outside a model that its code reads, such as a global scale."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from torch import Tensor

from fedscale.core.torch_internals import version_of


class OutsideVariables:
    """The global, enclosing and class variables that an inspection has come across."""

    def __init__(self) -> None:
        self._readers: list[Callable[[], object]] = []
        self._values: list[object] = []  # These stay alive, so that their IDs stay unique.
        self._fingerprints: list[tuple[int, int]] = []

    def add(self, read: Callable[[], object]) -> None:
        """Watch the variable whose current value `read` returns."""
        self._readers.append(read)

    def have_changed(self) -> bool:
        """Return whether a variable or one of its items has changed since the previous call."""
        values = [item for read in self._readers for item in _items(read())]
        fingerprints = [(id(value), _version(value)) for value in values]
        has_changed = fingerprints != self._fingerprints
        self._values = values
        self._fingerprints = fingerprints
        return has_changed


def _items(value: object) -> Iterator[object]:
    """Yield the items of nested lists and tuples, the only containers that a model may read."""
    if not isinstance(value, list | tuple):
        yield value
        return
    for item in value:
        yield from _items(item)


def _version(value: object) -> int:
    """Count a tensor's changes in place. A graph holds the value of a scalar on the CPU."""
    if isinstance(value, Tensor) and not value.is_inference():
        return version_of(value)
    return 0
