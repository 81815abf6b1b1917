"""Decide which settings a point of a sweep gets from the sweep's definition and the command line.

A value replaces that of an earlier source, in the order of `_entries_by_priority`. A whole
component, such as merge=OT(epsilon=0.1), replaces only the settings that the user has stated in it.
`settings_check` reports the values that were replaced.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from enum import Enum
from typing import Any, NamedTuple

from fedscale.config import BASES, ConfigError
from fedscale.config.matching import matches
from fedscale.config.settings import apply_overrides
from fedscale.config.slots import component_settings
from fedscale.config.stated import is_dataset, record_preset_settings, stated_settings
from fedscale.core.containers.mappings import without
from fedscale.core.part import Part
from fedscale.sweep.axes import Axis, label, slot_of
from fedscale.sweep.planning.request import Point, Request
from fedscale.sweep.planning.spec import SweepSpec


class Source(Enum):
    """A place in which settings are given. The value names it in messages."""

    FIXED = "the settings for all runs"
    SCALE = "the {} overrides"
    COMMAND = "the command line"
    CASE = "the case {!r}"
    REFERENCE = "the reference {!r}"
    GRID = "the grid"
    SCRIPT = "the script"
    """A subclass of `Sweep` has added the value."""


class Entry(NamedTuple):
    """One override, which is a setting or a whole component, and its source."""

    key: str
    value: Any
    source: Source
    source_name: str = ""
    """The name of the scale, case or reference."""

    @property
    def text(self) -> str:
        """The override as KEY=VALUE."""
        return f"{self.key}={label(self.value)}"

    @property
    def origin(self) -> str:
        """The source in words, such as "the case 'easy'"."""
        return self.source.value.format(self.source_name)

    @property
    def stated(self) -> dict[str, Any]:
        """The dotted settings that the override states."""
        return stated_settings(self.key, self.value)


class Replacement(NamedTuple):
    """The value that the entry `earlier` states for the dotted `key` has lost to `later`."""

    key: str
    earlier: Entry
    later: Entry


class Resolution(NamedTuple):
    """The overrides of one point by key, and the values that they have replaced."""

    entries: dict[str, Entry]
    replacements: list[Replacement]


def resolve(sweep: SweepSpec, request: Request, point: Point) -> Resolution:
    """Return the overrides that `point` gets from all sources."""
    resolution = Resolution({}, [])
    for entry in _entries_by_priority(sweep, request, point):
        _add(entry, resolution)
    return resolution


def _entries_by_priority(sweep: SweepSpec, request: Request, point: Point) -> Iterator[Entry]:
    """Yield all overrides that are given for `point`, beginning with the lowest priority."""
    if point.label in sweep.references:
        source, name = Source.REFERENCE, point.label
        _, declared = sweep.references[name]
        swept_keys = sweep.axes.keys() - declared.keys()
    else:
        name = point.overrides.get("case", "")
        source = Source.CASE if name else Source.SCRIPT
        declared = sweep.cases_at(request.scale).get(name, {})
        # Tuning leaves the value of a case alone if the axis is only a range.
        swept_keys = {key for key, axis in sweep.axes.items() if axis.values or key not in declared}
    swept = {key: value for key, value in point.overrides.items() if key in swept_keys}
    # In `point.overrides`, the grid's value has overwritten that of a case.
    overwritten = {key: declared[key] for key in swept if key in declared}
    named = without(point.overrides, *swept) | overwritten
    # The command line and the cases may change single settings of the grid's components.
    components = {key: value for key, value in swept.items() if key in BASES and key not in named}

    yield from _entries(sweep.overrides, Source.FIXED)
    yield from _entries(sweep._overrides_at(request.scale), Source.SCALE, request.scale)
    yield from _entries(components, Source.GRID)
    yield from _entries(request.overrides, Source.COMMAND)
    yield from _entries(named, source, name)
    yield from _entries(without(swept, *components), Source.GRID)


def _entries(overrides: Mapping[str, Any], source: Source, name: str = "") -> Iterator[Entry]:
    """Yield one source's whole components first, because its own dotted keys change them."""
    for key in sorted(overrides, key=lambda key: key not in BASES):
        yield Entry(key, overrides[key], source, name)


def _add(later: Entry, resolution: Resolution) -> None:
    """Add an entry that has priority over all those in `resolution`."""
    entries, replacements = resolution
    for earlier in [entry for key, entry in entries.items() if slot_of(key) == slot_of(later.key)]:
        lost_keys = [key for key in earlier.stated if key in later.stated]
        if earlier.key == later.key and not lost_keys and is_dataset(earlier.key, earlier.value):
            # The later component is a partition, which splits the earlier dataset.
            entries.setdefault("data.name", _by_name(earlier))
        elif earlier.key == later.key:
            lost_keys = list(earlier.stated)
        elif earlier.key in lost_keys:  # A run would apply the dotted key after the component.
            del entries[earlier.key]
        replacements += [Replacement(key, earlier, later) for key in lost_keys]
    entries[later.key] = later


def _by_name(dataset: Entry) -> Entry:
    """Return the entry `data.name` that selects a dataset in memory."""
    try:
        name = BASES["data"].settings_for(dataset.value)["name"]
    except ValueError as error:
        raise ConfigError(str(error)) from None
    return dataset._replace(key="data.name", value=name)


def is_typed(request: Request, key: str) -> bool:
    """Return whether the command line gives `key` one value, several values or a range."""
    return key in (*request.overrides, *request._typed_axes, *request.ranges)


def may_be_left_over(sweep: SweepSpec, request: Request, key: str) -> bool:
    """Return whether the command may have removed the component for which a script sets `key`.

    It can do so through another slot too: `data.name` may select a partition, for example.
    """
    if is_typed(request, key):
        return False
    changes_components = any("." in typed for typed in (*request.overrides, *request._typed_axes))
    return request._is_selection or (sweep._script is not None and changes_components)


def name_source(error: ConfigError, entries: Iterable[Entry]) -> None:
    """Append the source of the setting with which the message of `error` begins.

    The values of the command line and of the grid need no such hint.
    """
    key = str(error).partition("=")[0]
    for entry in entries:
        if entry.key == key and entry.source not in (Source.COMMAND, Source.GRID):
            error.args = (f"{error} ({key} comes from {entry.origin})",)


def with_fixed_settings(sweep: SweepSpec, request: Request) -> dict[str, Axis]:
    """Return the axes, whose components have the fixed settings that take priority.

    A search applies a sampled component last. Its trials and `--dry-run` show these components.
    """
    axes = dict(sweep.axes)
    for slot in axes.keys() & BASES.keys():
        components = (_as_trained(sweep, request, slot, value) for value in axes[slot].values)
        axes[slot] = replace(axes[slot], values=tuple(components))
    return axes


def _as_trained(sweep: SweepSpec, request: Request, slot: str, component: Any) -> Any:
    if not isinstance(component, Part):
        return component
    entries = resolve(sweep, request, Point(sweep.methods[0], {slot: component})).entries
    changes = {}
    for name, value in component_settings(component, code="").items():
        entry = entries.get(f"{slot}.{name}")
        # The component inherits the other fixed settings from the base of the search.
        is_set = name == component.selector or name in component.model_fields_set
        if entry and is_set and not matches(value, entry.value):
            changes[name] = entry.value
    if not changes:
        return component
    settings = {component.selector: type(component), **changes}
    trained = apply_overrides(component, BASES[slot], settings)
    record_preset_settings([trained], {}, earlier=[component])
    return trained
