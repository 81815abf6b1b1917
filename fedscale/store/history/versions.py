"""The versions of custom components' code and of input files, and the commands' uses of them.

A command adds a file to `<sweep>/_versions` for each of its versions, unless that would repeat the
previous one. For results without these files, the uses come from `_code.json` and the runs.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from fedscale.core.keys import selector_key
from fedscale.store.history.ancestry import Step
from fedscale.store.io import files
from fedscale.store.io.documents import Documents

if TYPE_CHECKING:
    import pandas as pd

SHORT_HASH = 8
"""The number of digits of a code hash that messages show."""


class Version(NamedTuple):
    """A custom component as a run stores it, such as ("merge", "rule.py:Rule", "3f2a…").

    The module `_inputs` describes a run's files in the same form.
    """

    slot: str
    name: str
    code: str

    @property
    def class_name(self) -> str:
        """The name without its file or module."""
        return self.name.rpartition(":")[2]

    @property
    def is_input(self) -> bool:
        """Whether this is the version of a file that the run reads, and not of code."""
        return "." in self.slot

    @property
    def hash_key(self) -> str:
        """The setting that holds `code`."""
        return self.slot if self.is_input else f"{self.slot}.code"

    @property
    def location(self) -> str:
        """The value of the setting that names the component or file."""
        return self.name.partition("\n")[0]

    @property
    def options(self) -> str:
        """The settings with which a file is read."""
        return self.name.partition("\n")[2]


class Definition(NamedTuple):
    """Two hashes of a named class or function, of which an edit changes both."""

    form: str
    """Either "text" or, if the source is unknown, the interpreter whose bytecode stands for it."""
    text: str
    value: str
    """The hash of its code and of the values that it uses."""


class Architecture(NamedTuple):
    """A model instance apart from the values of its initial weights."""

    code: str
    scales: list[tuple[int, float]]
    """The size and the root mean square of each tensor of weights."""
    script: str = ""
    """The program that has built the instance, and that may have trained or loaded its weights."""
    script_code: str = ""
    """A hash of that program's classes and functions."""


@dataclass(frozen=True)
class Use:
    """A command's use of a version in one sweep."""

    version: Version
    time: str
    definition: str = ""
    """Either "folder.module:Name", or a file's path from the working directory; "" if unknown."""
    used_with: list[str] = field(default_factory=list)
    """The code hashes in the same command. Versions that it compared do not replace each other."""
    defaults: dict[str, bool | int | float | str] = field(default_factory=dict)
    """The default value of each of the component's settings, or what a dataset implies."""
    is_object: bool = False
    """Whether it is a model instance or a lambda, whose name identifies nothing in other sweeps."""
    dependencies: dict[str, str] = field(default_factory=dict)
    """The hash of each top-level class and function that the code reaches, by its definition."""
    file_digests: dict[str, str] = field(default_factory=dict)
    """The SHA-256 of each source file, by path."""
    steps: dict[str, Step] = field(default_factory=dict)
    """The place of each of the `hashes` in its history. It may be empty."""
    project: str = ""
    """A hash of the working directory. It may be unknown."""
    directory: str = ""
    """A hash of that directory's path from the parent of the results folder; "" outside it."""
    sources: list[str] = field(default_factory=list)
    """For a warm start, the IDs of the runs whose weights it reads."""
    source_digests: list[str] = field(default_factory=list)
    """A hash of each of these runs' weights. It may be empty."""
    continues: list[str] = field(default_factory=list)
    """For a warm start, the hashes of the weights from which the saved runs have started."""
    definitions: dict[str, Definition] | None = None
    """The user's classes and functions, by "module:Name"; None if they were not stored."""
    compiled: dict[str, Definition] = field(default_factory=dict)
    """The bytecode of the user's functions, to compare with a use whose text is unknown."""
    origins: dict[str, str] = field(default_factory=dict)
    """A hash of the resolved path of each module in `definitions`."""
    architecture: Architecture | None = None
    """None unless it is a model that holds its initial weights."""
    arguments: str = ""
    """A hash of the values that set it apart from its variants. An edit leaves it unchanged."""
    python: str = ""
    """The version, such as "3.11", whose bytecode gives the hash; "" if it is unknown."""
    portable_code: str = ""
    """A hash of the code that is the same in every Python, or "" if its source is unknown."""
    is_recorded: bool = True
    """False if it was inferred from the `runs` table."""

    @property
    def hashes(self) -> dict[str, str]:
        """The version's own hash under the key "", and its `dependencies`."""
        return {"": self.version.code, **self.dependencies}

    def resolve(self, definition: str) -> str:
        """Return a form of "module:Name" that does not depend on the working directory."""
        module, _, name = definition.rpartition(":")
        return f"{self.origins.get(module, module)}:{name}"


USES = Documents("_versions", Use)


def write(folder: files.Place, use: Use) -> None:
    """Record that a command uses a version now."""
    digest = hashlib.sha256(json.dumps(asdict(use)).encode()).hexdigest()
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
    recorded: Sequence[Use],
    runs: pd.DataFrame,
    versions_by_row: Sequence[tuple[Version, ...]],
    preferred: Sequence[str],
) -> list[Use]:
    """Add the uses that only a sweep's `runs` and its list of `preferred` versions reveal."""
    known = {use.version for use in recorded}
    starts: dict[Version, str] = {}
    for start, versions in sorted(
        {*zip(runs["start"].fillna("").tolist(), versions_by_row, strict=True)}
    ):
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
        time = last_start if version.code in ranks else starts[version]
        uses.append(Use(version, time, is_recorded=False))
    return [*uses, *recorded]


def in_other_sweeps(root: str, own_name: str) -> dict[str, list[Use]]:
    """Return the recorded uses in a results folder by sweep, skipping unreadable folders."""
    try:
        names = set(files.subfolders(root)) - {own_name}
    except files.StoreError:
        return {}
    uses = {}
    for name in sorted(name for name in names if not name.startswith((".", "_"))):
        with suppress(files.StoreError):
            uses[name] = USES.read(files.join(root, name))
    return uses
