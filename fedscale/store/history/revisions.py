"""Keep a sweep's changing files, such as `_tuning.json`, safe from copies that overwrite them.

Each content of such a file is also stored as `_revisions/tuning/ID-DIGEST-PARENT`, which never
changes. The names alone give the history. After two folders were merged, it may end in several
revisions, which `read` combines with a three-way merge.

The plain file remains for other programs, and deleting it resets the content. If it has been cut
short, its revision is read instead.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from fedscale.store.io import files

FOLDER = "_revisions"
_NAME = re.compile(r"([0-9a-f]{16})-([0-9a-f]{16})-([0-9a-f]{16}|first)")
_DRAFT = b"\t"
"""The last byte of a plain file that is newer than all revisions. JSON parsers ignore it."""

Prevails = Callable[[Any, Any], bool]
"""Whether one copy's item of a list makes an item of the other copy obsolete."""


def _digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:16]


class _History:
    """The revisions of one file, by ID."""

    def __init__(self, folder: files.Place, name: str) -> None:
        self._place = files.join(folder, FOLDER, name.lstrip("_").partition(".")[0])
        self._file_names: dict[str, str] = {}
        self._parents: dict[str, set[str]] = defaultdict(set)
        self.digests: dict[str, str] = {}
        for entry in files.list_folder(*files.locate(self._place)):
            self._register(entry.base_name)

    def _register(self, file_name: str) -> None:
        if match := _NAME.fullmatch(file_name):
            revision, digest, parent = match.groups()
            self._file_names[revision] = file_name
            self._parents[revision].add(parent)
            self.digests[revision] = digest

    def heads(self, among: Iterable[str]) -> list[str]:
        """Return those of the given revisions that are not the parent of another one."""
        revisions = set(among)
        return sorted(revisions.difference(*(self._parents[each] for each in revisions)))

    def ancestors(self, revision: str) -> set[str]:
        """Return a revision and all that it derives from."""
        found = {revision}
        pending = [revision]
        while pending:
            parents = (self._parents[pending.pop()] & self.digests.keys()) - found
            found |= parents
            pending += parents
        return found

    def content(self, revision: str) -> bytes:
        """Return the bytes of a revision."""
        return files.read_bytes(self._place, self._file_names[revision]) or b""

    def add(self, content: bytes) -> None:
        """Store `content` as the successor of all revisions, with one file for each parent."""
        parents = self.heads(self.digests)
        digest = _digest(content)
        if [self.digests[parent] for parent in parents] == [digest]:
            return
        revision = _digest(" ".join([digest, *parents]).encode())
        for parent in parents or ["first"]:
            file_name = f"{revision}-{digest}-{parent}"
            files.write_bytes(self._place, file_name, content)
            self._register(file_name)


def write(folder: files.Place, name: str, content: bytes) -> None:
    """Replace the file `name`, including what merged copies have contributed to it."""
    history = _History(folder, name)
    plain = files.read_bytes(folder, name)
    if plain and not plain.endswith(_DRAFT) and _digest(plain) not in history.digests.values():
        history.add(plain)  # It has no revision yet, and other copies may still have it.
    history.add(content)
    if plain != content:
        files.write_bytes(folder, name, content)


def remove(folder: files.Place, name: str) -> None:
    """Delete the file `name` such that an older copy does not bring its content back."""
    if files.read_bytes(folder, name) is not None:
        write(folder, name, b"")
        files.remove(folder, name)


def write_draft(folder: files.Place, name: str, content: bytes) -> None:
    """Replace a JSON file that changes often in a single request; `commit` should follow."""
    files.write_bytes(folder, name, content + _DRAFT)


def commit(folder: files.Place, name: str) -> None:
    """Make a revision of the file `name` if it is a draft."""
    plain = files.read_bytes(folder, name)
    if plain and plain.endswith(_DRAFT):
        write(folder, name, plain.removesuffix(_DRAFT))


def read(folder: files.Place, name: str, prevails: Prevails | None = None) -> bytes | None:
    """Return the content of the file `name` with the changes of all merged copies, or None."""
    plain = files.read_bytes(folder, name)
    if plain is None or plain.endswith(_DRAFT):
        return plain
    history = _History(folder, name)
    heads = history.heads(history.digests)
    if all(history.digests[head] == _digest(plain) for head in heads):
        return plain
    contents = {head: history.content(head) for head in heads}
    heads.sort(key=lambda head: -len(contents[head]))  # The first one decides conflicts.
    is_truncated = any(content.startswith(plain) for content in contents.values())
    if is_truncated or _digest(plain) in history.digests.values():
        first = heads.pop(0)
        merged = contents[first]
        included = history.ancestors(first)
    else:  # The file was written without a revision, as by the user.
        merged = plain
        included = set()
    for head in heads:
        ancestors = history.ancestors(head)
        common = history.heads(included & ancestors)
        base = history.content(common[0]) if common else b""
        merged = _merge_files(base, merged, contents[head], prevails)
        included |= ancestors
    return merged or None


def past_items(folder: files.Place, name: str) -> Iterator[Any]:
    """Yield the items that a JSON list has had in any revision, starting with the latest."""
    history = _History(folder, name)
    remaining = set(history.digests)
    while heads := history.heads(remaining):
        remaining.difference_update(heads)
        for head in heads:
            items = _parse(history.content(head))
            yield from items if isinstance(items, list) else ()


def _parse(content: bytes) -> Any:
    try:
        return json.loads(content)
    except ValueError:
        return None


def _merge_files(base: bytes, ours: bytes, theirs: bytes, prevails: Prevails | None) -> bytes:
    """Merge two JSON files. Of other or damaged files, return `ours` for its reader to check."""
    our_value = _parse(ours)
    their_value = _parse(theirs)
    if our_value is None or their_value is None:
        return ours
    try:
        return json.dumps(_merge(_parse(base), our_value, their_value, prevails)).encode()
    except LookupError, TypeError:
        return ours


def _merge(base: Any, ours: Any, theirs: Any, prevails: Prevails | None) -> Any:
    """Apply the changes of both sides to a JSON value. In a conflict, `ours` wins."""
    if ours == base:
        return theirs
    if isinstance(ours, list) and isinstance(theirs, list):
        return _merge_lists(base if isinstance(base, list) else [], ours, theirs, prevails)
    if not (isinstance(ours, dict) and isinstance(theirs, dict)):
        return ours
    earlier = base if isinstance(base, dict) else {}
    absent = object()
    merged = {}
    for key in {**ours, **theirs}:
        base_value, our_value, their_value = (d.get(key, absent) for d in (earlier, ours, theirs))
        merged[key] = _merge(base_value, our_value, their_value, prevails)
    return {key: value for key, value in merged.items() if value is not absent}


def _merge_lists(
    base: list[Any], ours: list[Any], theirs: list[Any], prevails: Prevails | None
) -> list[Any]:
    only_ours = [item for item in ours if item not in theirs and item not in base]
    only_theirs = [item for item in theirs if item not in ours and item not in base]
    if prevails:
        only_theirs = [old for old in only_theirs if not any(prevails(n, old) for n in only_ours)]
        only_ours = [old for old in only_ours if not any(prevails(n, old) for n in only_theirs)]
    return [item for item in ours if item in theirs or item in only_ours] + only_theirs
