"""Copy the source of custom components into a sweep's folder, and tell the user about it."""

from __future__ import annotations

import logging
import os
from collections.abc import Mapping

from fedscale.core.containers.mappings import without
from fedscale.core.credentials import contains_secret
from fedscale.identity.snapshot import Snapshot
from fedscale.store.current import split_folder
from fedscale.store.history import commands, invocation
from fedscale.store.history.commands import Source
from fedscale.store.io import files
from fedscale.store.searches.trials import VALIDATION

log = logging.getLogger(__name__)

STORE_SOURCE = "FEDSCALE_STORE_SOURCE"
"""The environment variable that keeps source files out of the results if it is 0."""
_named: set[str] = set()
"""The absolute paths of the ignored files that this process has reported."""


def digests(snapshot: Snapshot) -> dict[str, str]:
    """Return the SHA-256 of each of a component's files, by path."""
    return {path: commands.file_digest(content) for path, content in snapshot.files.items()}


def store(folder: files.Place, snapshots: Mapping[str, Snapshot]) -> dict[str, Source]:
    """Store the files without secrets that git does not ignore; return each snapshot's record."""
    locations = {path for snapshot in snapshots.values() for path in snapshot.locations.values()}
    ignored = {path: reason for path in sorted(locations) if (reason := _reason_to_omit(path))}
    sources = {}
    contents = set()
    for code, snapshot in snapshots.items():
        omitted = []
        for path, content in snapshot.files.items():
            location = snapshot.locations.get(path, path)  # A notebook's cells have no file.
            if contains_secret(content):
                ignored[location] = "contains a secret"
            if location in ignored:
                omitted.append(path)
        kept = without(digests(snapshot), *omitted)
        roots = sorted(snapshot.import_roots)
        sources[code] = Source(kept, roots, snapshot.reference, snapshot.edited, omitted)
        contents |= {snapshot.files[path] for path in kept}
    if os.environ.get(STORE_SOURCE, "").lower() in ("0", "false", "no", "off"):
        return sources

    _report_omitted(ignored)
    if contents:
        _announce(folder, sorted({path for source in sources.values() for path in source.files}))
        commands.store_files(folder, contents)
    return sources


def _reason_to_omit(path: str) -> str:
    """Return why a file must not be stored, or "" if it may be."""
    try:
        return "ignored by git" if invocation.is_git_ignored(path) else ""
    except invocation.GitError as error:
        return f"possibly ignored by git, which failed ({error})"


def _report_omitted(reasons: Mapping[str, str]) -> None:
    unnamed = sorted(reasons.keys() - _named)
    _named.update(unnamed)
    for reason in dict.fromkeys(reasons[path] for path in unnamed):
        names = ", ".join(files.display_path(path) for path in unnamed if reasons[path] == reason)
        log.warning("%s, and therefore not stored with the results: %s", reason, names)


def _announce(folder: files.Place, paths: list[str]) -> None:
    root, name = split_folder(folder)
    # The folder of a tuned sweep's trials gets the same files as the sweep itself.
    if any(
        commands.has_source(files.join(root, each))
        for each in {name, name.removesuffix(VALIDATION)}
    ):
        return
    log.warning(
        "%s now contains your source code (%s); set %s=0 to store none",
        files.display_path(folder),
        ", ".join(paths),
        STORE_SOURCE,
    )
