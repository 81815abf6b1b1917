"""Record the running command, its commit and its custom code in a sweep's folder."""

from __future__ import annotations

import logging
import os
import re
import uuid
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from datetime import datetime, timezone
from weakref import WeakKeyDictionary

from fedscale.config.run import RunConfig
from fedscale.identity._snapshot import Snapshot, take_snapshot
from fedscale.part import Part
from fedscale.records import _commands, _invocation, _versions, files
from fedscale.records._commands import COMMANDS, Command, Source
from fedscale.records._versions import Use, Version

log = logging.getLogger(__name__)

STORE_SOURCE = "FEDSCALE_STORE_SOURCE"
"""The environment variable that keeps source files out of the results if it is 0."""
_snapshots: WeakKeyDictionary[type[Part], dict[tuple[str, str], Snapshot]] = WeakKeyDictionary()
"""Each class's source by code hash and working directory, since files change while scripts run."""


@contextmanager
def recording(
    folder: files.Place,
    configs: Iterable[RunConfig],
    run_ids: Callable[[], Collection[str]],
    experiment: str = "",
) -> Iterator[None]:
    """Record the command whose runs the `with` block trains, and make its code the latest.

    Args:
        folder: The sweep's folder or URI.
        configs: Configurations that together have all custom components of the command.
        run_ids: Returns the runs that are known so far. It is called before and after the block.
        experiment: A hash of the sweep's definition.
    """
    time = datetime.now(timezone.utc).isoformat(timespec="microseconds")
    components = custom_components(configs)
    hashes = sorted({version.code for version in components})
    sources = {}
    for version, component in components.items():
        snapshot = _snapshot(component, version.code)
        sources[version.code] = _store(folder, snapshot)
        use = Use(
            version,
            time,
            snapshot.definition,
            used_with=hashes,
            defaults=_defaults(component),
            is_object=snapshot.is_object,
            dependencies=snapshot.dependencies,
            file_digests=sources[version.code].files,
        )
        _versions.write(folder, use)

    paths = [path for source in sources.values() for path in source.files]
    revision = _invocation.user_revision(paths)
    line = _invocation.command_line()
    command = Command(
        line, time, revision, sources, sorted(run_ids()), has_ended=False, experiment=experiment
    )
    name = f"{re.sub('[^0-9T]', '', time.partition('+')[0])}-{uuid.uuid4().hex[:8]}"
    COMMANDS.write(folder, name, command)
    try:
        yield
    finally:
        ended = replace(command, run_ids=sorted(run_ids()), has_ended=True)
        with suppress(files.StoreError):  # The first record also identifies the runs, by time.
            COMMANDS.write(folder, name, ended)


def custom_components(configs: Iterable[RunConfig]) -> dict[Version, type[Part]]:
    """Return the distinct classes of the configurations whose code enters the run IDs."""
    components = {}
    for config in configs:
        for slot in config._identities:
            part = getattr(config, slot)
            components[Version(slot, part.display_name, config.code(slot))] = type(part)
    return components


def _snapshot(component: type[Part], code: str) -> Snapshot:
    taken = _snapshots.setdefault(component, {})
    key = (code, os.getcwd())
    if key not in taken:
        taken[key] = take_snapshot(component)
        for path in taken[key].edited:
            log.warning(
                "%s was edited after it was imported, so these runs use its earlier code; reload "
                "the module or restart Python",
                path,
            )
    return taken[key]


def _store(folder: files.Place, snapshot: Snapshot) -> Source:
    if os.environ.get(STORE_SOURCE, "").lower() not in ("0", "false", "no", "off"):
        _commands.store_files(folder, snapshot.files.values())
    digests = {path: _commands.file_digest(content) for path, content in snapshot.files.items()}
    return Source(digests, sorted(snapshot.import_roots), snapshot.reference, snapshot.edited)


def _defaults(component: type[Part]) -> dict[str, bool | int | float | str]:
    values = {name: field.default for name, field in component.model_fields.items()}
    return {name: value for name, value in values.items() if type(value) in (bool, int, float, str)}
