"""Group versions by the component or file that they belong to, and say which are outdated."""

from __future__ import annotations

import posixpath
from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace

from fedscale.store.history import edits as edit_rules
from fedscale.store.history.ancestry import Ancestry, Event, next_step
from fedscale.store.history.versions import Use, Version

_Entry = tuple[str, Use]
"""The name of a sweep, and one of its uses."""


class Lineages:
    """Groups the versions in one or several sweeps by component, however it was referred to.

    `rule.py:Rule` and `rule:Rule` are one component, but `rule.py:Rule` and `old/rule.py:Rule`
    are two. The methods take the versions of the sweep whose uses are `own`.
    """

    def __init__(
        self, own: Sequence[Use], others: Mapping[str, Sequence[Use]] | None = None
    ) -> None:
        by_sweep = {**(others or {}), "": own}
        entries = [(sweep, use) for sweep in by_sweep for use in by_sweep[sweep]]
        entries.sort(key=lambda entry: entry[1].time)
        self._last_uses = {use.version: use for sweep, use in entries if not sweep}
        self._parents: dict[Hashable, Hashable] = {}
        for first, second in [*_code_links(entries), *_input_links(entries)]:
            self._parents[self._root(first)] = self._root(second)

        # The key of a history is a component's root, or the definition of a class or function.
        self._uses: dict[Hashable, list[Use]] = defaultdict(list)
        self._events: dict[Hashable, list[Event]] = defaultdict(list)
        self._compared: dict[tuple[Hashable, str], set[str]] = defaultdict(set)
        self._ancestries: dict[Hashable, Ancestry] = {}
        self._code_uses: dict[tuple[Hashable, str], Use] = {}
        self._up_to_date: dict[Hashable, dict[Hashable, list[str]]] = {}
        self._versioned: set[Hashable] = set()
        self._folder_uses: dict[tuple[Hashable, str], Use] = {}
        self._earlier_phases: dict[tuple[Hashable, str], set[str]] = defaultdict(set)
        for sweep, use in entries:
            root = self._root((sweep, use.version))
            self._compared[root, use.version.code].update(use.used_with)
            for definition, code in use.hashes.items():
                event = Event(sweep, code, use.steps.get(definition), use.is_recorded)
                self._events[definition or root].append(event)
                self._uses[definition or root].append(use)
            if use.is_recorded or not use.version.is_input:
                self._versioned.add(root)
            if not use.version.is_input:
                self._add_code_use(root, use)
            if use.sources:
                self._folder_uses[root, use.version.code] = use
            earlier_phases = self._earlier_phases[root, use.version.code]
            for code in use.continues:
                earlier_phases |= {code, *self._earlier_phases[root, code]}

    def _add_code_use(self, root: Hashable, use: Use) -> None:
        """Keep the latest record of each version's source."""
        if use.is_recorded or (root, use.version.code) not in self._code_uses:
            self._code_uses[root, use.version.code] = use

    def _root(self, key: Hashable) -> Hashable:
        """Return the representative of a key's set, as in the union-find algorithm."""
        while (parent := self._parents.get(key, key)) != key:
            self._parents[key] = self._parents.get(parent, parent)  # This keeps the paths short.
            key = parent
        return key

    def _ancestry(self, key: Hashable) -> Ancestry:
        if key not in self._ancestries:
            self._ancestries[key] = Ancestry(self._events[key])
        return self._ancestries[key]

    def history(self, version: Version) -> list[Use]:
        """Return the uses of all versions of the same component, the latest first."""
        root = self._root(("", version))
        age = self._ancestry(root).age
        return sorted(self._uses[root], key=lambda use: -age(use.version.code))[::-1]

    def latest(self, version: Version) -> Version:
        """Return an up-to-date version of the component, the same one for all of its versions."""
        return self.history(version)[0].version

    def _is_edit(self, root: Hashable, first: str, second: str) -> bool:
        """Return whether two hashes of a component come from different states of its source."""
        uses = self._code_uses
        if first == second or (root, first) not in uses or (root, second) not in uses:
            return False
        if first in self._compared[root, second] or second in self._compared[root, first]:
            return False
        return edit_rules.is_edit(uses[root, first], uses[root, second])

    def _edits_among(
        self, root: Hashable, code: str, by_source: Mapping[Hashable, list[str]]
    ) -> Iterator[str]:
        own_source = edit_rules.source_key(self._code_uses[root, code])
        for source, codes in by_source.items():
            if source != own_source:  # This skips the many variants of a loop at once.
                yield from (other for other in codes if self._is_edit(root, code, other))

    def _up_to_date_code(self, root: Hashable) -> Mapping[Hashable, list[str]]:
        """Return the hashes that no up-to-date edit follows, grouped by their source."""
        if root not in self._up_to_date:
            ancestry = self._ancestry(root)
            by_source: dict[Hashable, list[str]] = defaultdict(list)
            for code in sorted({event.code for event in self._events[root]}, key=ancestry.age):
                edits = self._edits_among(root, code, by_source)
                if not any(ancestry.follows(edit, code) for edit in edits):
                    by_source[edit_rules.source_key(self._code_uses[root, code])].append(code)
            self._up_to_date[root] = by_source
        return self._up_to_date[root]

    def is_variant(self, first: Version, second: Version) -> bool:
        """Return whether two versions of one component differ without an edit of its source."""
        root = self._root(("", first))
        if first.is_input or first.code == second.code or root != self._root(("", second)):
            return False
        return not self._is_edit(root, first.code, second.code)

    def is_same_model(self, first: Version, second: Version) -> bool:
        """Return whether two versions are equal, or differ only in their random initial weights."""
        uses = self._last_uses
        return first.code == second.code or edit_rules.is_same_model(uses[first], uses[second])

    def were_compared(self, version: Version, code: str) -> bool:
        """Return whether a single command has used a version and the one with the hash `code`."""
        return code in self._compared[self._root(("", version)), version.code]

    def instances(self, versions: Iterable[Version]) -> list[Version]:
        """Return those of `versions` that hold initial weights, in the order of their first use."""
        wanted = set(versions)
        uses = self._last_uses
        return [version for version in uses if version in wanted and uses[version].architecture]

    def _other_heads(self, version: Version) -> list[str]:
        """Return the up-to-date hashes that compete with `version`."""
        root = self._root(("", version))
        if not version.is_input:
            return sorted(self._edits_among(root, version.code, self._up_to_date_code(root)))
        heads = set(self._ancestry(root).heads) - self._compared[root, version.code]
        return sorted(
            code
            for code in heads - {version.code}
            if version.code not in self._compared[root, code]
            and not self._are_phases(root, code, version.code)
            and not self._extends(root, code, version.code)
        )

    def _are_phases(self, root: Hashable, first: str, second: str) -> bool:
        """Return whether one of two saved models was trained from the other."""
        earlier = self._earlier_phases
        return first in earlier[root, second] or second in earlier[root, first]

    def _extends(self, root: Hashable, new: str, old: str) -> bool:
        larger = self._folder_uses.get((root, new))
        smaller = self._folder_uses.get((root, old))
        if not (larger and smaller and set(smaller.sources) < set(larger.sources)):
            return False
        if larger.source_digests and not set(smaller.source_digests) <= set(larger.source_digests):
            return False  # A run was trained again, with another result.
        return not self._ancestry(root).follows(old, new)

    def extends(self, new: Version, old: Version) -> bool:
        """Return whether the source of a warm start has only gained runs from `old` to `new`."""
        return self._extends(self._root(("", old)), new.code, old.code)

    def extension(self, version: Version) -> str:
        """Return the hash of an up-to-date version that `extends` this one, or ""."""
        root = self._root(("", version))
        heads = self._ancestry(root).heads
        return next((code for code in heads if self._extends(root, code, version.code)), "")

    def has_successor(self, version: Version) -> bool:
        """Return whether the version was edited or extended."""
        return bool(self.age(version) or self.extension(version))

    def has_history(self, version: Version) -> bool:
        """Return False for a file whose uses recorded no history, so that all contents count."""
        return self._root(("", version)) in self._versioned

    def age(self, version: Version) -> int:
        """Return 0 for an up-to-date version, and otherwise the number of later uses."""
        root = self._root(("", version))
        age = self._ancestry(root).age(version.code)
        if age and not version.is_input:
            source = edit_rules.source_key(self._code_uses[root, version.code])
            return 0 if version.code in self._up_to_date_code(root).get(source, ()) else age
        return age if age and self.has_history(version) and self._other_heads(version) else 0

    def follows(self, new: Version, old: Version) -> bool:
        """Return whether `new` has replaced `old`, directly or through further versions."""
        root = self._root(("", old))
        if self._are_phases(root, new.code, old.code):
            return False
        if not (old.is_input or self._is_edit(root, old.code, new.code)):
            return False
        return self._ancestry(root).follows(new.code, old.code) and bool(self.age(old))

    def rivals(self, version: Version) -> list[str]:
        """Return the hashes that are as up to date as `version`, in another copy's history."""
        if self.age(version):
            return []
        root = self._root(("", version))
        heads = self._other_heads(version)
        return [code for code in heads if not self._extends(root, version.code, code)]

    def edited_dependencies(self, version: Version) -> list[str]:
        """Return the version's classes and functions that a later command used with other code."""
        use = self._last_uses[version]
        names = []
        for definition, code in use.dependencies.items():
            ancestry = self._ancestry(definition)
            if not ancestry.age(code):
                continue
            uses = reversed(self._uses[definition])
            last = next(each for each in uses if each.dependencies[definition] in ancestry.heads)
            # Without an edit, a program has set a variable. No rerun would clear the mark.
            if edit_rules.is_edit(use, last) and last.time != use.time:
                names.append(definition.rpartition(":")[2])
        return names

    def arguments(self, version: Version) -> str:
        """Return the hash that a variant keeps when its source is edited; "" if it is unknown."""
        return self._last_uses[version].arguments

    def defaults(self, version: Version) -> Mapping[str, object]:
        """Return a version's default settings or, if they are unknown, those of the latest one."""
        return self._last_uses[version].defaults or self.history(version)[0].defaults

    def with_steps(self, new_uses: Sequence[Use]) -> Iterator[Use]:
        """Yield a command's uses, which are among `own`, as successors of all other versions."""
        in_command = {code for use in new_uses for code in use.dependencies.values()}
        for use in new_uses:
            root = self._root(("", use.version))
            compared = self._compared[root, use.version.code]
            steps = {
                definition: next_step(
                    self._events[definition or root], code, in_command if definition else compared
                )
                for definition, code in use.hashes.items()
            }
            yield replace(use, steps=steps)


def _input_links(entries: Sequence[_Entry]) -> Iterator[tuple[Hashable, Hashable]]:
    """Yield pairs of keys that denote the same file."""
    copies: dict[Hashable, dict[str, set[Hashable]]] = defaultdict(lambda: defaultdict(set))
    for sweep, use in entries:
        version = use.version
        if not version.is_input:
            continue
        kind = (version.slot, version.options)
        path = posixpath.normpath(version.location)
        yield (sweep, version), (kind, path)
        if use.definition:
            yield (sweep, version), (kind, use.definition)
        copies[kind, posixpath.basename(path), version.code][use.project].add((kind, path))
    # Co-authors keep one file in different places. Within a project, a copy is a file of its own.
    for by_project in copies.values():
        unambiguous = [paths.pop() for paths in by_project.values() if len(paths) == 1]
        for other in unambiguous[1:]:
            yield unambiguous[0], other


def _code_links(entries: Sequence[_Entry]) -> Iterator[tuple[Hashable, Hashable]]:
    """Yield pairs of keys that denote the same component."""
    # A short name, such as "Rule", is linked to a definition only if it is unambiguous.
    expansions: dict[Hashable, set[Hashable]] = defaultdict(set)
    for sweep, use in entries:
        version = use.version
        if version.is_input:
            continue
        entry = (sweep, version)
        yield entry, ("name", sweep, version.slot, version.name)
        yield entry, ("code", sweep, version.slot, version.class_name, version.code)
        location, _, class_name = (use.definition or version.name).rpartition(":")
        if not location:
            continue
        scope = sweep if use.is_object else None
        definition = ("definition", scope, version.slot, class_name, location.removesuffix(".py"))
        yield entry, definition
        if use.definition:
            yield entry, ("origin", version.slot, use.resolve(use.definition))
        if ":" in version.name:
            expansions["name", sweep, version.slot, class_name].add(definition)
    for short_name, definitions in expansions.items():
        if len(definitions) == 1:
            yield short_name, definitions.pop()
