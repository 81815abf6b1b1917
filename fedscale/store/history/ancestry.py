"""Order the versions of one class or file by what each command found when it started.

A command records which versions its own one replaces. Two copies of a results folder can thus be
merged without comparing their clocks, and versions that did not know of each other stay unordered.
Commands that recorded only a time are ordered by it among themselves.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import NamedTuple


@dataclass(frozen=True)
class Step:
    """A version's place in the history."""

    generation: int
    """It rises whenever a replaced version is used again, as after reverting an edit."""
    replaces: dict[str, int]
    """The generation of each directly preceding version, by hash."""


class Event(NamedTuple):
    """A sweep's use of the version with the hash `code`."""

    sweep: str
    code: str
    step: Step | None
    is_recorded: bool
    """False if only the `runs` table shows it, so that later commands could not name it."""

    @property
    def generation(self) -> int:
        """The version's generation at this event."""
        return self.step.generation if self.step else 0


def next_step(events: Sequence[Event], code: str, kept: Collection[str]) -> Step:
    """Return the step by which the version `code` replaces all others, except those in `kept`."""
    generation = max((event.generation for event in events if event.code == code), default=0)
    replaced: dict[tuple[str, str], int] = defaultdict(lambda: -1)
    for event in events:
        for other, number in event.step.replaces.items() if event.step else ():
            replaced[event.sweep, other] = max(number, replaced[event.sweep, other])
            if other == code:
                generation = max(generation, number + 1)
    # Naming the latest version of every sweep keeps the order intact if some sweeps are deleted.
    replaces: dict[str, int] = {}
    heads = Ancestry(events).heads
    for event in events:
        is_latest = event.code in heads or event.generation > replaced[event.sweep, event.code]
        if is_latest and event.code != code and event.code not in kept:
            replaces[event.code] = max(event.generation, replaces.get(event.code, 0))
    return Step(generation, replaces)


class Ancestry:
    """The partial order of the versions in a list of events, which is sorted by time."""

    def __init__(self, events: Sequence[Event]) -> None:
        # A set of events is an integer with one bit per event, because there may be thousands.
        self._events_of: dict[str, int] = defaultdict(int)
        self._later: dict[str, int] = {}
        reachable = _transitive_closure(_direct_successors(events))
        for index, event in enumerate(events):
            later = reachable[index]
            self._events_of[event.code] |= 1 << index
            if later >> index & 1:  # Two copies made opposite edits, so neither is the later one.
                cycle = (other for other, bits in enumerate(reachable) if bits >> index & 1)
                later &= ~sum(1 << other for other in cycle)
            known = self._later.get(event.code, later)
            self._later[event.code] = min(later, known, key=int.bit_count)
        self.heads = sorted(code for code, later in self._later.items() if not later)
        """The versions that no other has replaced."""

    def age(self, code: str) -> int:
        """Return the number of events that follow the last use of a version."""
        return self._later[code].bit_count()

    def follows(self, new: str, old: str) -> bool:
        """Return whether the version `new` was used after the last use of `old`."""
        return bool(self._events_of[new] & self._later[old]) and self.age(new) < self.age(old)


def _direct_successors(events: Sequence[Event]) -> list[list[int]]:
    """Return, for each event, the indices of the events that replace it."""
    successors: list[list[int]] = [[] for _ in events]
    by_code = defaultdict(list)
    for index, event in enumerate(events):
        by_code[event.code].append(index)
    only_timed = [index for index, event in enumerate(events) if not event.step]
    for earlier, index in pairwise(only_timed):
        successors[earlier].append(index)

    last_unrecorded = None
    for index, event in enumerate(events):
        if not event.is_recorded:
            last_unrecorded = index
        if not event.step:
            continue
        if last_unrecorded is not None:
            successors[last_unrecorded].append(index)
        for code, generation in event.step.replaces.items():
            for earlier in by_code[code]:
                if events[earlier].generation <= generation:
                    successors[earlier].append(index)
    return successors


def _transitive_closure(successors: Sequence[Sequence[int]]) -> list[int]:
    """Return the bit set of the nodes that each node of a directed graph can reach."""
    reachable = [0] * len(successors)
    previous = None
    while reachable != previous:
        previous = list(reachable)
        for index in reversed(range(len(successors))):  # Most edges point forward in time.
            for successor in successors[index]:
                reachable[index] |= reachable[successor] | 1 << successor
    return reachable
