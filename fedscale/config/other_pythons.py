"""Let custom code keep the hash under which another version of Python has stored its runs.

A code hash covers bytecode, which every minor version of Python changes. A command that finds the
same code in its results folder under another Python's hash uses that hash. Its run IDs are then the
stored ones, so runs, checkpoints and searches are found as usual.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import cached_property

from fedscale.core.part import Part
from fedscale.identity.portable_hash import THIS_PYTHON, foreign_hashes, portable_hash
from fedscale.identity.translation import translate_hashes
from fedscale.store.current import split_folder
from fedscale.store.history.versions import USES, Use, in_other_sweeps
from fedscale.store.io import files


@contextmanager
def stored_hashes(folder: files.Place) -> Iterator[None]:
    """Give the custom code that the block hashes the hashes that it has in a sweep's folder.

    The code keeps them until the next such block, because a search builds its runs later.
    """
    stored = _StoredHashes(folder)
    translate_hashes(stored.translate)
    try:
        yield
    finally:
        found = stored.translations
        translate_hashes(lambda _, code: found.get(code, code))


class _StoredHashes:
    """The code hashes of one sweep and, with lower priority, of the other sweeps beside it."""

    def __init__(self, folder: files.Place) -> None:
        self._folder = folder
        self._is_readable = True
        self.translations: dict[str, str] = {}

    def translate(self, component: type[Part], code: str) -> str:
        """Return the stored hash of a component whose hash in this Python is `code`."""
        if self._is_readable and code not in self.translations:
            try:
                self.translations[code] = self._find(component, code)
            except files.StoreError:  # The command itself reports an unusable folder.
                self._is_readable = False
        return self.translations.get(code, code)

    def _uses_by_sweep(self) -> Iterator[list[Use]]:
        yield self._own_uses
        yield from self._other_uses.values()

    @cached_property
    def _own_uses(self) -> list[Use]:
        return USES.read(self._folder)

    @cached_property
    def _other_uses(self) -> dict[str, list[Use]]:
        return in_other_sweeps(*split_folder(self._folder))

    def _find(self, component: type[Part], code: str) -> str:
        portable = None
        for uses in self._uses_by_sweep():
            if any(use.version.code == code for use in uses):
                return code
            in_slot = [use for use in uses if use.version.slot == component.slot]
            foreign = [use for use in in_slot if use.python not in ("", THIS_PYTHON)]
            if foreign and portable is None:
                portable = portable_hash(component)
            found = {
                use.version.code: use.python
                for use in foreign
                if portable and use.portable_code == portable
            }
            if found:
                foreign_hashes.update(found)
                return min(found)
        return code
