"""The versions of custom components' code, and the order in which commands last used them.

A command writes one file to `<sweep>/_versions` for each custom component. Reverting an edit and
repeating the command rewrites the earlier version's file, which makes it the latest again. For
results of releases before 0.8, the order comes from `_code.json` and the runs' start times.
"""

from __future__ import annotations

import hashlib
import json
from collections import defaultdict
from collections.abc import Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from fedscale.records import files
from fedscale.records._documents import Documents
from fedscale.records.keys import selector_key

if TYPE_CHECKING:
    import pandas as pd

SHORT_HASH = 8
"""The number of digits of a code hash that messages show."""


class Version(NamedTuple):
    """A custom component as a run stores it, such as ("merge", "rule.py:Rule", "3f2a…")."""

    slot: str
    name: str
    code: str

    @property
    def class_name(self) -> str:
        """The name without its file or module."""
        return self.name.rpartition(":")[2]


@dataclass(frozen=True)
class Use:
    """The last use of a version in one sweep."""

    version: Version
    time: str
    definition: str = ""
    """Where the class or function is defined, as "folder.module:Name"; "" if that is unknown."""
    used_with: list[str] = field(default_factory=list)
    """The code hashes in the same command. Versions that it compared do not replace each other."""
    defaults: dict[str, bool | int | float | str] = field(default_factory=dict)
    """The default value of each of the component's settings."""
    is_object: bool = False
    """Whether it is a model instance or a lambda, whose name identifies nothing in other sweeps."""
    dependencies: dict[str, str] = field(default_factory=dict)
    """The hash of each top-level class and function that the code reaches, by its definition."""
    file_digests: dict[str, str] = field(default_factory=dict)
    """The SHA-256 of each source file, by path."""


USES = Documents("_versions", Use)
_Entry = tuple[str, Version]
"""The name of a sweep, and a version that it used."""


def write(folder: files.Place, use: Use) -> None:
    """Record that a command uses a version now."""
    digest = hashlib.sha256(json.dumps(use.version).encode()).hexdigest()
    USES.write(folder, digest[:16], use)


def of_runs(runs: pd.DataFrame) -> list[tuple[Version, ...]]:
    """Return the custom components of each row of a `runs` table."""
    versions: list[tuple[Version, ...]] = [()] * len(runs)
    for column in sorted(runs.columns):
        slot = column.removesuffix(".code")
        if slot == column or selector_key(slot) not in runs:
            continue
        pairs = zip(runs[selector_key(slot)].tolist(), runs[column].tolist(), strict=True)
        for position, (name, code) in enumerate(pairs):
            if is_code_hash(code):
                versions[position] += (Version(slot, name, code),)
    return versions


def is_code_hash(value: object) -> bool:
    """Return whether a value of `merge.code` is a hash, and not the text that names a bug fix."""
    return isinstance(value, str) and value.isalnum()


def with_unrecorded(
    recorded: Sequence[Use], runs: pd.DataFrame, preferred: Sequence[str]
) -> list[Use]:
    """Add the uses that only a sweep's `runs` and its list of `preferred` versions reveal."""
    known = {use.version for use in recorded}
    starts: dict[Version, str] = {}
    for start, versions in sorted(zip(runs["start"].fillna(""), of_runs(runs), strict=True)):
        starts |= {version: start for version in versions if version not in known}
    by_start = sorted(starts, key=starts.__getitem__)
    last_starts = {(version.slot, version.class_name): starts[version] for version in by_start}

    ranks: dict[str, int] = {}
    for rank, text in enumerate(preferred):
        if text.startswith("{"):  # The other entries are evaluation settings.
            ranks |= dict.fromkeys(json.loads(text).values(), rank)
    uses = []
    # The preferred versions of a class get the same time, so that their order decides.
    for version in sorted(by_start, key=lambda version: ranks.get(version.code, -1)):
        last_start = last_starts[version.slot, version.class_name]
        uses.append(Use(version, last_start if version.code in ranks else starts[version]))
    return [*uses, *recorded]


class Lineages:
    """Groups the versions in one or several sweeps by component, however it was referred to.

    `rule.py:Rule`, `rule:Rule` and `package.rule:Rule` are one component, but `a.py:Rule` and
    `b.py:Rule` are two. The methods take the versions of the sweep whose uses are `own`.
    """

    def __init__(
        self, own: Sequence[Use], others: Mapping[str, Sequence[Use]] | None = None
    ) -> None:
        by_sweep = {**(others or {}), "": own}
        self._uses = {(sweep, use.version): use for sweep in by_sweep for use in by_sweep[sweep]}
        self._parents: dict[Hashable, Hashable] = {}
        for first, second in _links(self._uses):
            self._parents[self._root(first)] = self._root(second)
        self._histories: dict[Hashable, list[Use]] = defaultdict(list)
        self._last_use_of: dict[str, Use] = {}
        for entry, use in sorted(self._uses.items(), key=lambda item: item[1].time):
            self._histories[self._root(entry)].insert(0, use)
            self._last_use_of |= dict.fromkeys(use.dependencies, use)

    def _root(self, key: Hashable) -> Hashable:
        """Return the representative of a key's set, as in the union-find algorithm."""
        while (parent := self._parents.get(key, key)) != key:
            self._parents[key] = self._parents.get(parent, parent)  # This keeps the paths short.
            key = parent
        return key

    def history(self, version: Version) -> list[Use]:
        """Return the uses of all versions of the same component, the latest first."""
        return self._histories[self._root(("", version))]

    def latest(self, version: Version) -> Version:
        """Return the version of the same component that a command used last."""
        return self.history(version)[0].version

    def age(self, version: Version) -> int:
        """Return 0 for up-to-date code, and otherwise the number of later uses of other code."""
        history = self.history(version)
        ages = [age for age, use in enumerate(history) if use.version.code == version.code]
        was_compared = any(history[0].version.code in history[age].used_with for age in ages)
        return 0 if was_compared else ages[0]

    def edited_dependencies(self, version: Version) -> list[str]:
        """Return the version's classes and functions that a later command used with other code."""
        use = self._uses["", version]
        names = []
        for definition, code in use.dependencies.items():
            last = self._last_use_of[definition]
            if last.time == use.time or last.dependencies[definition] == code:
                continue
            # If the files are equal, a program has set a variable. No rerun would clear the mark.
            shared = use.file_digests.keys() & last.file_digests.keys()
            if any(use.file_digests[path] != last.file_digests[path] for path in shared):
                names.append(definition.rpartition(":")[2])
        return names

    def defaults(self, version: Version) -> Mapping[str, object]:
        """Return a version's default settings or, if they are unknown, those of the latest one."""
        return self._uses["", version].defaults or self.history(version)[0].defaults


def _links(uses: Mapping[_Entry, Use]) -> Iterator[tuple[Hashable, Hashable]]:
    """Yield pairs of keys that denote the same component."""
    # A short name, such as "rule:Rule", is linked to a longer one only if it is unambiguous.
    expansions: dict[Hashable, set[Hashable]] = defaultdict(set)
    for entry, use in uses.items():
        sweep, version = entry
        yield entry, ("name", sweep, version.slot, version.name)
        yield entry, ("code", sweep, version.slot, version.class_name, version.code)
        location, _, class_name = (use.definition or version.name).rpartition(":")
        if not location:
            continue
        scope = sweep if use.is_object else None
        path = location.removesuffix(".py").split(".")
        definition = ("definition", scope, version.slot, class_name, *path)
        yield entry, definition
        for start in range(1, len(path)):
            suffix = ("definition", scope, version.slot, class_name, *path[start:])
            expansions[suffix].add(definition)
        if ":" in version.name:
            expansions["name", sweep, version.slot, class_name].add(definition)
    for short_name, definitions in expansions.items():
        if len(definitions) == 1:
            yield short_name, definitions.pop()
