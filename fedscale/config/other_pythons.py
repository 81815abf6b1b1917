"""Let custom code keep the hash under which another version of Python has stored its runs.

A code hash covers bytecode, which every minor version of Python changes. A command that finds the
same code in its results folder under another Python's hash uses that hash. Its run IDs are then the
stored ones, so runs, checkpoints and searches are found as usual.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cached_property

from fedscale.config import source_files
from fedscale.config.recording import defaults
from fedscale.core.part import Part
from fedscale.identity.literal_code import LiteralCode
from fedscale.identity.portable_hash import THIS_PYTHON, foreign_hashes, portable_hash
from fedscale.identity.snapshot import take_snapshot
from fedscale.identity.translation import translate_hashes
from fedscale.store.current import split_folder
from fedscale.store.history.commands import COMMANDS
from fedscale.store.history.versions import USES, Use, in_other_sweeps, of_runs
from fedscale.store.io import files
from fedscale.store.parquet import reading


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

    def _sweeps(self) -> Iterator[tuple[files.Place, list[Use]]]:
        yield self._folder, self._own_uses
        yield from self._other_uses.items()

    @cached_property
    def _own_uses(self) -> list[Use]:
        return USES.read(self._folder)

    @cached_property
    def _other_uses(self) -> dict[str, list[Use]]:
        root, name = split_folder(self._folder)
        others = in_other_sweeps(root, name)
        return {files.join(root, other): uses for other, uses in others.items()}

    def _find(self, component: type[Part], code: str) -> str:
        portable = None
        for folder, uses in self._sweeps():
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
            found = found or _with_equal_files(component, folder, in_slot)
            if found:
                foreign_hashes.update(found)
                return min(found)
        return code


def _with_equal_files(
    component: type[Part], folder: files.Place, uses: list[Use]
) -> dict[str, str]:
    """Return {hash: Python} if a use without a portable hash has had the same code."""
    named = [use for use in uses if use.version.class_name == component.__name__]
    if all(use.python for use in named):
        return {}
    snapshot = take_snapshot(component)
    digests = source_files.digests(snapshot)
    same_files = [use for use in named if use.file_digests == digests]
    codes = {use.version.code for use in same_files}
    # Several hashes for the same files show that a program has changed some value.
    if len(codes) != 1 or not digests or snapshot.edited:
        return {}
    use = same_files[0]
    if use.is_object or use.definition != snapshot.definition:
        return {}
    if use.defaults != defaults(component):
        return {}
    literal = LiteralCode(component, snapshot.files.values())
    if not literal.is_determined() or not _ran_unchanged(use, folder, bool(literal.constants)):
        return {}
    python = _python_of_runs(use, folder)
    return {use.version.code: python} if python not in ("", THIS_PYTHON) else {}


def _ran_unchanged(use: Use, folder: files.Place, has_constants: bool) -> bool:
    """Return whether some command ran a version as its files define it."""
    for command in COMMANDS.read(folder):
        source = command.sources.get(use.version.code)
        # Unlike the command line, a script or notebook may have assigned to a module's constant.
        may_be_changed = has_constants and not command.line.startswith("fedscale ")
        if source and not source.edited and not may_be_changed:
            return True
    return False


def _python_of_runs(use: Use, folder: files.Place) -> str:
    """Return the version of Python that has trained a version's runs, or "" if there are none."""
    if not reading.is_sweep(folder):
        return ""
    runs = reading.load(folder, "runs")
    runs = runs[[use.version in versions for versions in of_runs(runs)]]
    versions = (json.loads(text).get("python", "") for text in runs["versions"].dropna())
    return next(versions, "").rpartition(".")[0]
