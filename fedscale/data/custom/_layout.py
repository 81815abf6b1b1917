"""Patterns such as {client}/{split}/{label}/*, which give the parts of a path their roles.

The roles of a file are its split, client and class. With the pattern above, the file
north/test/cat/1.png is a test sample of the class cat at the client north. A * matches any text
within a name, a final /* also matches subfolders, and **/ matches any number of folders.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple
from unicodedata import normalize

from fedscale.data.custom._split_names import ROLES
from fedscale.data.custom.listing import File, choose_splits
from fedscale.data.custom.table import BadDataError, RawSplit, join_first

CLIENT = "{client}"
LABEL = "{label}"
SPLIT = "{split}"
_TOKEN = re.compile(r"(\{[^{}]*\}|\*\*/|\*+)")
"""Matches a field in braces or a wildcard."""
_EXTENSION = r"(?:\.[A-Za-z0-9]+(?:\.(?:gz|bz2|xz|zst))?)?"
"""A pattern may leave out the files' extension."""


class LayoutError(BadDataError):
    """The roles of a folder's names are unclear. Callers add the patterns that would fit."""


class Entry(NamedTuple):
    """A file with the split, client and class that its path names. Each may be "".

    Attributes:
        pattern: the pattern that the path follows.
        rest: the text that the pattern's last * matches.
    """

    file: File
    split: str
    client: str
    label: str
    pattern: str
    rest: str = ""


@dataclass(frozen=True)
class Assignment:
    """The roles of a dataset's files, as stated by a pattern or found automatically.

    Attributes:
        entries: each file with its roles.
        stated: whether `data.layout` gave the roles.
        revision: the number of the latest correction to the readers that affects these files, or 0.
        level: the folder level of the clients, if `data.client` can choose it.
        numeric_clients: whether clients that are all named by numbers are sorted as numbers.
        lists: the paths of the files that list the samples of each split.
        doubt: why the automatic reading may be wrong, or "".
        note: a message for the user.
        unclear: if the folders may not be clients, the error to raise unless a run asks for natural
            clients, which are those that the data itself defines.
        two_readings: whether the outer folders are clients in such a run, and classes otherwise.
        client_layouts: other values of `data.layout` that fit the files and name clients.
    """

    entries: Sequence[Entry]
    stated: bool = False
    revision: int = 0
    level: str = ""
    numeric_clients: bool = False
    lists: frozenset[str] = frozenset()
    doubt: str = ""
    note: str = ""
    unclear: str = ""
    two_readings: bool = False
    client_layouts: tuple[str, ...] = ()

    @property
    def pattern(self) -> str:
        """The value of `data.layout` that gives these roles."""
        patterns = dict.fromkeys(entry.pattern for entry in self.entries)
        return "|".join(patterns) if self.stated else join_patterns(patterns)

    def splits(self) -> tuple[list[Entry], list[Entry]]:
        """Return the training and test files. A validation set stands in for a missing test set."""
        # A name is "" if no file belongs to that split.
        train_name, test_name, _ = choose_splits({entry.split for entry in self.entries})
        return (
            [entry for entry in self.entries if entry.split == train_name],
            [entry for entry in self.entries if test_name and entry.split == test_name],
        )

    def describe(self, train: RawSplit) -> RawSplit:
        """Return a training split that records how its files were assigned."""
        return replace(
            train.with_notes(self.note),
            layout=self.pattern,
            client_layouts=self.client_layouts,
            two_readings=self.two_readings,
            unclear=self.unclear,
            client=train.client or self.level,
            revision=max(train.revision, self.revision),
            files=train.files | self.lists,
        )


class Layout:
    """A value of `data.layout`: one or more patterns, separated by |. The first match counts."""

    def __init__(self, text: str) -> None:
        """Parse the patterns.

        Raises:
            BadDataError: a pattern is malformed.
        """
        self.text = text
        self._patterns = [_Pattern(part.strip()) for part in text.split("|")]

    def has(self, field: str) -> bool:
        """Return whether some pattern has the field, such as "{client}"."""
        return any(field in pattern.fields for pattern in self._patterns)

    def match(self, files: Iterable[File]) -> list[Entry]:
        """Return the files that match, with their roles. The default split is training."""
        entries = []
        for file in files:
            name = normalize("NFC", file.name)
            for pattern in self._patterns:
                if entry := pattern.match(file, name):
                    entries.append(entry)
                    break
        return entries

    def missing_splits(self, files: Iterable[File]) -> list[str]:
        """Return the names that a field such as {split:test=NAME} states, but that no file has."""
        missing = {name for pattern in self._patterns for name in pattern.stated_splits}
        for file in files:
            if not missing:
                break
            path = normalize("NFC", file.name)
            missing -= {pattern.split_name(path) for pattern in self._patterns}
        return sorted(missing)


class _Pattern:
    """One pattern, as a regular expression with a group for each field and wildcard."""

    def __init__(self, text: str) -> None:
        self.text = text
        # What each group of the expression captures: `CLIENT`, `LABEL`, `SPLIT` or "*".
        self.fields: list[str] = []
        # Both map a name in a path to "train", "test" or "val": first the names that the pattern
        # states, as in {split:test=fold5}, and then all names, including the usual ones.
        self.stated_splits: dict[str, str] = {}
        self._splits: dict[str, str] = {}
        path = normalize("NFC", text).replace("\\", "/").removeprefix("./")
        if path.endswith("/"):
            path += "*"
        # Literal texts are at the even positions, and fields and wildcards at the odd ones:
        # "a/{label}/*" gives ["a/", "{label}", "/", "*", ""].
        tokens = _TOKEN.split(path)
        if not path or re.search("[{}]", "".join(tokens[::2])):
            raise BadDataError(
                f"data.layout has the empty or unbalanced pattern {text!r}; write one such as "
                "{client}/{split}/{label}/*"
            )
        expression = re.escape(tokens[0])
        for index in range(1, len(tokens), 2):
            before, token, after = tokens[index - 1 : index + 2]
            is_first = index == 1 and not before
            is_last = index == len(tokens) - 2 and not after
            is_file_name = is_last and (is_first or before.endswith("/"))
            expression += self._group(token, after, is_file_name) + re.escape(after)
        self._expression = re.compile(expression + _EXTENSION, re.S)

    def _group(self, token: str, after: str, is_file_name: bool) -> str:
        """Return the expression for a field or wildcard, and add any group of it to `fields`.

        `after` is the literal text that follows the token. `is_file_name` says that the token is
        the whole last name of the pattern, where a * also matches subfolders.
        """
        if token == "**/":
            return "(?:[^/]+/)*?"
        if token.startswith("*"):
            self.fields.append("*")
            return "(.+?)" if is_file_name else "([^/]*?)"
        if token in (CLIENT, LABEL):
            self.fields.append(token)
            return "([^/]+?)"
        return self._split_group(token, after)

    def _split_group(self, token: str, after: str) -> str:
        """Return the expression for a field such as {split:test=fold5}, and record its names."""
        field_name, *statements = token[1:-1].split(":")
        if field_name != "split" or SPLIT in self.fields:
            raise BadDataError(
                f"data.layout has the unknown or repeated field {token}; use {CLIENT}, {LABEL} and "
                f"one {SPLIT}, and * for any other text"
            )
        self.fields.append(SPLIT)
        self.stated_splits = _split_names(token, statements)
        # `ROLES` has the usual names of each split, which apply unless the pattern states others.
        unstated = ROLES.keys() - self.stated_splits.values()
        defaults = {word: split for split in unstated for word in ROLES[split]}
        self._splits = defaults | self.stated_splits
        names = "|".join(map(re.escape, sorted(self._splits, key=len, reverse=True)))
        boundary = "" if after[:1].isalpha() else "(?![a-z])"  # "val" must not match in "valley".
        return f"((?i:{names})){boundary}"

    def split_name(self, path: str) -> str:
        """Return the text of a path that {split} matches, in lower case, or ""."""
        found = self._expression.fullmatch(path)
        if found is None or SPLIT not in self.fields:
            return ""
        return found.groups()[self.fields.index(SPLIT)].casefold()

    def match(self, file: File, name: str) -> Entry | None:
        """Return a file with its roles if its normalized path `name` matches, or else None."""
        found = self._expression.fullmatch(name)
        if found is None:
            return None
        split = "train"
        rest = ""
        # A repeated field joins its distinct texts: {label}/{label}/* can give "animal/cat".
        parts: dict[str, list[str]] = {CLIENT: [], LABEL: []}
        for field, text in zip(self.fields, found.groups(), strict=True):
            if field == SPLIT:
                split = self._splits[text.casefold()]
            elif field == "*":
                rest = text
            elif text not in parts[field]:
                parts[field].append(text)
        return Entry(file, split, "/".join(parts[CLIENT]), "/".join(parts[LABEL]), self.text, rest)


def _split_names(token: str, statements: Sequence[str]) -> dict[str, str]:
    """Return the split that each name means, given statements such as "test=fold5+holdout"."""
    stated: dict[str, str] = {}
    for statement in statements:
        split, _, names = statement.partition("=")
        split = "val" if split == "validation" else split
        for name in names.casefold().split("+"):
            has_other_meaning = stated.setdefault(name, split) != split
            if split not in ROLES or not name or has_other_meaning:
                raise BadDataError(
                    f"data.layout has the malformed field {token}; give each name one meaning, as "
                    "in {split:train=fold1+fold2:val=fold3:test=holdout}"
                )
    return stated


def literal(name: str) -> str:
    """Return the pattern for a fixed name. Characters with a meaning in patterns become *."""
    return re.sub(r"[{}|*\\,]+", "*", name)


def join_patterns(patterns: Iterable[str]) -> str:
    """Join patterns so that the more specific ones are tried first."""

    def generality(pattern: str) -> tuple[bool, int, int, str]:
        # A pattern is more specific if it has a split, then more folders, then more literal text.
        return SPLIT not in pattern, -pattern.count("/"), -len(_TOKEN.sub("", pattern)), pattern

    return "|".join(sorted(set(patterns), key=generality))


def as_settings(patterns: Iterable[str]) -> str:
    """Format values of `data.layout` as alternatives that can be pasted into a shell."""
    return " or ".join(f"data.layout={shlex.quote(pattern)}" for pattern in patterns)


def check_complete(entries: Sequence[Entry], field: str) -> None:
    """Raise `LayoutError` if only some files of a split have a client or a label."""
    values = [entry.client if field == CLIENT else entry.label for entry in entries]
    if any(values) and not all(values):
        strays = [
            entry.file.name for entry, value in zip(entries, values, strict=True) if not value
        ]
        raise LayoutError(
            f"the pattern of {join_first(strays)} has no {field}, unlike that of other files of "
            "the same split; add the field in data.layout"
        )
