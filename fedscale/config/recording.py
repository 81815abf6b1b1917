"""Record the running command, its commit, its custom code and its files in a sweep's folder."""

from __future__ import annotations

import logging
import os
import re
import uuid
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from weakref import WeakKeyDictionary

from fedscale.config import setting_columns, source_files
from fedscale.config.run import RunConfig
from fedscale.core.credentials import public_value
from fedscale.core.part import Part
from fedscale.data.custom.loading import with_earlier_hashes
from fedscale.identity.portable_hash import python_of
from fedscale.identity.snapshot import Snapshot, read_script, take_snapshot
from fedscale.store.current import split_folder
from fedscale.store.history import commands, inputs, invocation, versions
from fedscale.store.history.commands import COMMANDS, Command
from fedscale.store.history.lineages import Lineages
from fedscale.store.history.versions import Use, Version
from fedscale.store.io import files

log = logging.getLogger(__name__)

_INPUT_FIELDS = [key.split(".") for key in inputs.KEYS]
_snapshots: WeakKeyDictionary[type[Part], dict[tuple[str, str], Snapshot]] = WeakKeyDictionary()
"""Each class's source by code hash and working directory, since files change while scripts run."""


@contextmanager
def recording(
    folder: files.Place,
    configs: Iterable[RunConfig],
    run_ids: Callable[[], Collection[str]],
    experiment: str = "",
    *,
    is_grid: bool = False,
    request: commands.SweepRequest | None = None,
) -> Iterator[None]:
    """Record the command whose runs the `with` block trains, and make its versions the latest.

    Args:
        folder: The sweep's folder or URI.
        configs: Configurations that together have all custom components and files of the command.
        run_ids: Returns the runs that are known so far. It is called before and after the block.
        experiment: A hash of the sweep's definition.
        is_grid: Whether the command is a sweep without a search or tuning.
        request: What a sweep's command has asked for.
    """
    time = datetime.now(UTC).isoformat(timespec="microseconds")
    configs = list(configs)
    snapshots = {}
    project = commands.file_digest(os.fsencode(os.getcwd()))[:16]
    uses = list(_input_uses(configs, time, project))
    read_script()  # The user may edit its modules while this command trains.
    for version, component in custom_components(configs).items():
        snapshot = snapshots[version.code] = _snapshot(component, version.code)
        use = Use(
            version,
            time,
            snapshot.definition,
            defaults=defaults(component),
            is_object=snapshot.is_object,
            dependencies=snapshot.dependencies,
            file_digests=source_files.digests(snapshot),
            project=project,
            directory=_directory(folder),
            definitions=snapshot.definitions,
            compiled=snapshot.compiled,
            origins=snapshot.origins,
            architecture=snapshot.architecture,
            arguments=snapshot.arguments,
            python=python_of(version.code),
            portable_code=snapshot.portable_code,
        )
        uses.append(use)
    sources = source_files.store(folder, snapshots)
    _make_latest(folder, uses)

    paths = [path for snapshot in snapshots.values() for path in snapshot.locations.values()]
    revision = invocation.user_revision(paths)
    line = invocation.command_line()
    command = Command(
        line,
        time,
        revision,
        sources,
        sorted(run_ids()),
        has_ended=False,
        experiment=experiment,
        is_grid=is_grid,
        request=request,
    )
    name = f"{re.sub('[^0-9T]', '', time.partition('+')[0])}-{uuid.uuid4().hex[:8]}"
    COMMANDS.write(folder, name, command)
    setting_columns.announce(folder)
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


def _directory(folder: files.Place) -> str:
    """Hash the working directory's path from the folder that holds the results, if it is inside."""
    holder = Path(split_folder(folder)[0]).resolve().parent
    if "://" in str(folder) or not Path.cwd().is_relative_to(holder):
        return ""
    return commands.file_digest(bytes(Path.cwd().relative_to(holder)))[:16]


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


def _input_uses(configs: Sequence[RunConfig], time: str, project: str) -> Iterator[Use]:
    """Yield a use of each distinct file that the configurations read."""
    examples = {_input_settings(config): config for config in configs}
    readers = {
        version: config
        for config in examples.values()
        for version in inputs.of_settings(config.flat())
    }
    for version, config in readers.items():
        path = os.path.expanduser(version.location)
        definition = os.path.relpath(path) if os.path.exists(path) else ""
        # Stored runs may have another hash of the same content.
        equal = [form[version.slot] for form in with_earlier_hashes({version.slot: version.code})]
        use = Use(version, time, definition, used_with=equal, project=project)
        if version.slot == inputs.DATA:
            use = replace(use, defaults=_implied_by_data(config))
        elif version.slot == inputs.WARM_START and config.warm_start:
            use = config.warm_start._with_origin(use)
        yield use


def _input_settings(config: RunConfig) -> tuple[object, ...]:
    """Return the values that determine a run's inputs, faster than `flat` does for a large grid."""
    parts = ((getattr(config, slot), name) for slot, name in _INPUT_FIELDS)
    return type(config.data), *(part and vars(part).get(name) for part, name in parts)


def _implied_by_data(config: RunConfig) -> dict[str, bool | int | float | str]:
    """Return the default settings that a correction of the data can change."""
    metadata = config.data.dataset_metadata
    if metadata is None:
        return {}
    return {"scale": "none" if metadata.in_scale else "standard", "clients": metadata.clients}


def _make_latest(folder: files.Place, uses: Sequence[Use]) -> None:
    """Record a command's versions as the successors of all others in the results folder."""
    if not uses:
        return
    hashes = defaultdict(set)
    for use in uses:
        hashes[_kind(use.version)].update([use.version.code, *use.used_with])
    uses = [replace(use, used_with=sorted(hashes[_kind(use.version)])) for use in uses]
    earlier = sorted(versions.USES.read(folder), key=lambda use: use.time)
    previous = {(use.version.slot, use.version.code): replace(use, time="") for use in earlier}
    lineages = Lineages([*earlier, *uses], versions.in_other_sweeps(*split_folder(folder)))
    for use in lineages.with_steps(uses):
        if previous.get((use.version.slot, use.version.code)) != replace(use, time=""):
            versions.write(folder, use)


def _kind(version: Version) -> tuple[str, str]:
    """Return what the versions have in common that one command can compare."""
    return version.slot, version.name if version.is_input else ""


def defaults(component: type[Part]) -> dict[str, bool | int | float | str]:
    """Return the defaults of a component's scalar settings, without credentials."""
    fields = component.model_fields
    values = {name: public_value(name, field.default) for name, field in fields.items()}
    return {name: value for name, value in values.items() if type(value) in (bool, int, float, str)}
