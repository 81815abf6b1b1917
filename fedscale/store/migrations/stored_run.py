"""What a run has stored about itself, in the form in which the corrections examine it.

Nothing here builds a configuration or runs the user's code. Stored source is only searched as text.
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache
from typing import Any

from fedscale.core.install import DISTRIBUTION
from fedscale.core.keys import selector_key
from fedscale.core.version import __version__
from fedscale.store.history.provenance import OTHER_VERSIONS
from fedscale.store.history.versions import is_code_hash

Release = tuple[int, ...]
"""The major and minor number, such as (0, 9). An unknown release is (), which sorts first."""

_RESUMED_RELEASE = re.compile(rf"{DISTRIBUTION} (\d[\d.]*|not installed)")
_RESUMED_PYTHON = re.compile(r"\bpython (\d[\d.]*)")
_IMPORTED_PACKAGE = re.compile(r"^\s*(?:from|import)\s+(\w+)", re.MULTILINE)
_PACKAGES_WITHOUT_MODELS = {
    "fedscale",
    "matplotlib",
    "numpy",
    "pandas",
    "scipy",
    "sklearn",
    "torch",
    *sys.stdlib_module_names,
}
_LOADS_MODEL = re.compile(r"torch\.(hub|load|jit\.load)|import_module|__import__")


@lru_cache(maxsize=256)
def releases(versions: str, warnings: str) -> tuple[Release, Release]:
    """Return the first and the last release that trained a run, given these two of its columns.

    If a later release has resumed the run, only a warning names the one that started it.
    """
    last = json.loads(versions or "{}").get(DISTRIBUTION, __version__)  # All releases state it.
    used = [_parse_release(text) for text in (last, *_RESUMED_RELEASE.findall(warnings))]
    return min(used), max(used)


def _parse_release(version: str) -> Release:
    return tuple(int(number) for number in re.findall(r"\d+", version)[:2])


@dataclass(frozen=True)
class StoredRun:
    """A row of the table `runs`, with access to the few other facts that corrections need."""

    row: Mapping[str, Any]
    """The columns that are not null, which include the settings by dotted key."""
    read_source: Callable[[str], Mapping[str, str]]
    """Returns the text of a component's files by path, given its hash; {} if any is unknown."""
    read_client_sizes: Callable[[], Sequence[int]]
    """Returns the number of training samples of each client that was evaluated."""

    def get(self, key: str, default: Any = "") -> Any:
        """Return a setting or another column."""
        return self.row.get(key, default)

    @cached_property
    def releases(self) -> tuple[Release, Release]:
        """The first and the last release that trained the run."""
        return releases(self.get("versions"), self.get("warnings"))

    def pythons_before(self, release: Release) -> set[str]:
        """Return the versions of Python with which releases before `release` trained the run."""
        versions = json.loads(self.get("versions", "{}"))
        python, trained_by = versions.get("python", ""), versions.get(DISTRIBUTION, __version__)
        sessions = [(python, trained_by)]
        # Each of these warnings names what differed in the session before a resumption.
        for warning in reversed(self.get("warnings").split(OTHER_VERSIONS)[1:]):
            python = next(iter(_RESUMED_PYTHON.findall(warning)), python)
            trained_by = next(iter(_RESUMED_RELEASE.findall(warning)), trained_by)
            sessions.append((python, trained_by))
        return {python for python, text in sessions if _parse_release(text) < release}

    def name(self, slot: str) -> str:
        """Return the name of the run's component of a kind such as "merge", or "" for none."""
        return str(self.get(selector_key(slot)))

    def is_custom(self, *slots: str) -> bool:
        """Return whether any of these components is the user's."""
        return any(is_code_hash(self.get(f"{slot}.code")) for slot in slots)

    def is_uncorrected(self, slot: str, *names: str) -> bool:
        """Return whether a component has one of the `names`, but no label of a correction."""
        return self.name(slot) in names and not self.get(f"{slot}.code")

    def has_warning(self, pattern: str) -> bool:
        """Return whether the run's warnings match a regular expression."""
        return re.search(pattern, self.get("warnings")) is not None

    def may_mention(self, slot: str, pattern: str) -> bool:
        """Return whether a component is custom, and its source matches `pattern` or is unknown."""
        if not self.is_custom(slot):
            return False
        source = self.read_source(self.get(f"{slot}.code"))
        return not source or any(re.search(pattern, text) for text in source.values())

    def model_may_mention(self, pattern: str) -> bool:
        """Like `may_mention` for the model, whose layers may also come from a library or a file."""
        if self.may_mention("backbone", f"{pattern}|{_LOADS_MODEL.pattern}"):
            return True
        if not self.is_custom("backbone"):
            return False
        source = self.read_source(self.get("backbone.code"))
        own_modules = {word for path in source for word in path.removesuffix(".py").split("/")}
        imported = {name for text in source.values() for name in _IMPORTED_PACKAGE.findall(text)}
        return not imported <= own_modules | _PACKAGES_WITHOUT_MODELS
