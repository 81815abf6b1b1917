"""The commands that wrote to a sweep's folder, and the source files that they used.

    <sweep>/_commands/TIME-ID.json    one command
    <sweep>/_source/SHA256.txt        one version of one source file, shared by all commands

The source is only ever read as data.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field

from fedscale.store.io import files
from fedscale.store.io.documents import Documents

SOURCE_FOLDER = "_source"


@dataclass(frozen=True)
class Source:
    """The source files of one custom component, with paths relative to the working directory."""

    files: dict[str, str]
    """The SHA-256 of each file, by path."""
    import_roots: list[str]
    """The folders from which the files were imported."""
    reference: str
    """The FILE.py:Name or package.module:Name that loads the component, or "" if none does."""
    edited: list[str]
    """The files that had been edited since their import, so that other code ran."""
    ignored: list[str] = field(default_factory=list)
    """The further files that were not stored, because git ignores them or has failed."""


@dataclass(frozen=True)
class SweepRequest:
    """What a sweep's command has asked for, as far as it concerns the folder's other runs."""

    seeds: list[int]
    """Its seeds, without those that `--until` adds."""
    states_seeds: bool
    """Whether the user has chosen these seeds."""
    other_rounds: dict[str, bool]
    """The stored runs that it has left out for their number of rounds (True), or brought back."""


@dataclass(frozen=True)
class Command:
    """One invocation of a sweep or of a single run."""

    line: str
    """The shell command without credentials, or "" in an interactive session."""
    time: str
    revision: str
    """The user's git commit, followed by "-dirty" if it had changes; "" outside a repository."""
    sources: dict[str, Source]
    """The source of each custom component, by the hash of its code."""
    run_ids: list[str]
    """The runs that it trained or reused."""
    has_ended: bool
    """Whether `run_ids` is complete. A search chooses its runs while it is running."""
    experiment: str = ""
    """A hash of the sweep's definition, by which the same definition finds its runs again."""
    is_grid: bool = False
    """Whether the user, and no search, has chosen its runs."""
    request: SweepRequest | None = None
    """None for a single run, for tuning trials, and if it was not stored."""

    def precedes(self, start: str) -> bool:
        """Return whether the command began no later than a run's `start`, given in seconds."""
        return re.sub(r"\.\d+", "", self.time) <= start


COMMANDS = Documents("_commands", Command)


class CommandLog:
    """Finds the commands behind the runs of one sweep."""

    def __init__(self, folder: files.Place) -> None:
        self.commands = COMMANDS.read(folder)
        self._by_run: dict[str, list[Command]] = {}
        for command in self.commands:
            for run_id in command.run_ids:
                self._by_run.setdefault(run_id, []).append(command)

    def of_run(self, run_id: str, start: str) -> list[Command]:
        """Return the command that started a run, if known, and those that resumed or reused it."""
        listing = self._by_run.get(run_id, [])
        earlier = [command for command in listing if command.precedes(start)]
        later = listing[len(earlier) :]
        if earlier:
            return [earlier[-1], *later]
        # A search that is still running, or was killed, has not listed its runs.
        active = [command for command in self.commands if command.precedes(start)][-1:]
        return [command for command in active if not command.has_ended] + later


def file_digest(content: bytes) -> str:
    """Return the name under which a source file is stored."""
    return hashlib.sha256(content).hexdigest()


def has_source(folder: files.Place) -> bool:
    """Return whether a sweep's folder contains any source file."""
    return bool(files.list_folder(*files.locate(files.join(folder, SOURCE_FOLDER))))


def store_files(folder: files.Place, contents: Collection[bytes]) -> None:
    """Store those source files that the sweep's folder does not have yet."""
    for content in contents:
        name = f"{SOURCE_FOLDER}/{file_digest(content)}.txt"
        if files.read_bytes(folder, name) != content:
            files.write_bytes(folder, name, content)


def read_files(folder: files.Place, sources: Iterable[Source]) -> dict[str, bytes]:
    """Return the content of the files of `sources` by path.

    Raises:
        StoreError: A file was not stored or is damaged.
    """
    contents = {}
    for source in sources:
        for path, digest in source.files.items():
            name = f"{SOURCE_FOLDER}/{digest}.txt"
            content = files.read_bytes(folder, name) if digest.isalnum() else None
            if content is None or file_digest(content) != digest:
                raise files.StoreError(
                    f"{files.display_path(folder)}: the source of {path} was omitted from "
                    f"{SOURCE_FOLDER} or is damaged; use the commit that `fedscale runs show` names"
                )
            contents[path] = content
    return contents
