"""Patterns such as {client}/{split}/{label}/*, which give the parts of a path their roles.

The roles of a file are its split, client and class. With the pattern above, the file
north/test/cat/1.png is a test sample of the class cat at the client north. A * matches any text
within a name, a final /* also matches subfolders, and **/ matches any number of folders.

A pattern consists of literal text and tokens. A token is a wildcard, or a field in braces. The
field {split} accepts the usual names of splits, or states others, as in {split:test=fold5}. If a
name can be divided in several ways, {client:longest} or {label:shortest} says which one is meant.

`Layout` parses the patterns of the setting `data.layout` and matches files against them. Each match
is an `Entry`, and an `Assignment` holds the entries of a whole dataset. Without that setting, other
modules guess the roles from the folders' names, and build the `Assignment` themselves.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import NamedTuple
from unicodedata import normalize

from fedscale.data.custom.folders.listing import File, choose_splits
from fedscale.data.custom.folders.split_names import ROLES, validation_name
from fedscale.data.custom.table import BadDataError, RawSplit, ValidationSet, join_first

CLIENT = "{client}"
LABEL = "{label}"
SPLIT = "{split}"
GROUP = "{group}"
_NAME_FIELDS = (CLIENT, LABEL, GROUP)
_TOKEN = re.compile(r"(\{[^{}]*\}|\*\*/|\*+)")
"""Matches a field in braces or a wildcard."""
_STATED_LENGTH = re.compile(r"\{(client|label|group):(longest|shortest)\}")
_EXTENSION = r"(?:\.[A-Za-z0-9]+(?:\.(?:gz|bz2|xz|zst))?)?"
"""Matches an optional extension, such as .png or .csv.gz, which a pattern may leave out."""


class LayoutError(BadDataError):
    """The roles of the files are unclear. Callers add suitable patterns to the message."""


class Entry(NamedTuple):
    """A file with the split, client and class that its path names. Each may be "".

    Attributes:
        pattern: the pattern that the path follows.
        rest: the text that the pattern's last * matches, such as "x" for the file north_x.npy and
            the pattern {client}_*.npy.
        group: the name of the samples that stay together with this one, such as a patient's.
    """

    file: File
    split: str
    client: str
    label: str
    pattern: str
    rest: str = ""
    group: str = ""


class Doubt(NamedTuple):
    """A sign that the guessed roles of the files may be wrong."""

    reason: str
    """A clause for the warning, such as "the folders A are read as clients, and B as classes"."""
    is_about_file_names: bool = False
    """Whether the files' own names seem to state splits, as in cat/test_1.png."""


@dataclass(frozen=True)
class OuterFolders:
    """How a run treats the folder A of the path A/B/1.png, if A may be a client or a class.

    That depends on whether the run asks for natural clients: those that the dataset itself defines,
    as opposed to those of a simulated partition.
    """

    role_depends_on_run: bool = False
    """Whether A is a client in a run with natural clients, and a class in any other run.

    The dataset is then read and cached separately for the two kinds of run.
    """
    error_without_natural_clients: str = ""
    """The message with which a run without natural clients is refused, or "" to accept that run."""


@dataclass(frozen=True)
class Assignment:
    """The roles of a dataset's files, as stated by `data.layout` or as guessed from their paths."""

    entries: Sequence[Entry]
    stated: bool = False
    """Whether `data.layout` gave the roles. Otherwise, they are a guess."""
    revision: int = 0
    """The number with which this layout marks the dataset's hash, or 0."""
    level: str = ""
    """The value of `data.client` that selects the same folders as clients, or "".

    It is the depth of those folders, such as "1" for north in north/cat/1.png.
    """
    numeric_clients: bool = False
    """Whether to sort the clients as numbers (2 before 10) if all of their names are numbers."""
    lists: frozenset[str] = frozenset()
    """The paths of files such as train.txt, which only list the samples' splits or labels."""
    note: str = ""
    """The message that tells the user how the files were read, including any warning."""

    # Only a guess has the remaining fields.
    doubt: Doubt | None = None
    """What the code that made the guess has noticed against it. `review_guess` warns about it."""
    outer_folders: OuterFolders = OuterFolders()
    """What a run does if the outer folders may be either clients or classes."""
    client_layouts: tuple[str, ...] = ()
    """Other values of `data.layout` that fit the files and have a {client} field.

    An error message suggests them if the run needs clients that the guess has not found.
    """

    @property
    def pattern(self) -> str:
        """The value of `data.layout` that gives these roles."""
        patterns = dict.fromkeys(entry.pattern for entry in self.entries)
        if self.stated:
            return "|".join(patterns)
        return join_patterns(patterns)  # Guessed patterns are sorted, the most specific first.

    def splits(self) -> tuple[list[Entry], list[Entry]]:
        """Return the training and test files. A validation set stands in for a missing test set."""
        # `choose_splits` picks the two splits among those that occur, with "" for a missing one.
        # Its third result is a message about the unused splits.
        train_name, test_name, _ = choose_splits({entry.split for entry in self.entries})
        return (
            [entry for entry in self.entries if entry.split == train_name],
            [entry for entry in self.entries if test_name and entry.split == test_name],
        )

    def with_validation(
        self, train: RawSplit, read: Callable[[list[Entry]], RawSplit], unused_note: str = ""
    ) -> RawSplit:
        """Attach the validation files that exist beside test files, which `read` parses."""
        name = validation_name({entry.split for entry in self.entries})
        if not name:
            return train
        entries = [entry for entry in self.entries if entry.split == name]
        is_stated = self.stated and any(has_field(entry.pattern, SPLIT) for entry in entries)
        paths = frozenset(entry.file.path for entry in entries)
        validation = ValidationSet(lambda: read(entries), unused_note, is_stated, paths)
        return replace(train, _validation=validation)

    def describe(self, train: RawSplit) -> RawSplit:
        """Return a copy of the parsed training set `train` that also records this assignment."""
        # Only the `RawSplit` reaches the dataset's metadata, so the fields are copied to it.
        return replace(
            train.with_notes(self.note),
            layout=self.pattern,
            client_layouts=self.client_layouts,
            two_readings=self.outer_folders.role_depends_on_run,
            unclear=self.outer_folders.error_without_natural_clients,
            client=train.client or self.level,  # A table's client column takes precedence.
            revision=max(train.revision, self.revision),
            files=train.files | self.lists,  # the paths of all files that were read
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
            # `file.name` is the path within the dataset's folder. Paths and patterns are both
            # normalized, because Unicode has several encodings of an accented letter.
            path = normalize("NFC", file.name)
            for pattern in self._patterns:
                if entry := pattern.match(file, path):
                    entries.append(entry)
                    break
        return entries

    def ambiguity_warning(self, entries: Iterable[Entry]) -> str:
        """Return a warning if a pattern can give one of the matched files other roles, or ""."""
        patterns = {pattern.text: pattern for pattern in self._patterns}
        for entry in entries:
            other = patterns[entry.pattern].opposite_match(entry.file)
            for role in ("client", "label", "group", "split"):
                chosen = getattr(entry, role)
                alternative = getattr(other, role)
                if chosen == alternative:
                    continue
                remedy = "make the pattern more specific"
                if role != "split":
                    remedy = f"write {{{role}:longest}} or {{{role}:shortest}}, or {remedy}"
                return (
                    f"the pattern {entry.pattern} in data.layout is ambiguous: {entry.file.name} "
                    f"gets the {role} {chosen!r}, but {alternative!r} also fits; {remedy}"
                )
        return ""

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
        # This lists what each group of the expression captures: a field such as `CLIENT`, or "*".
        self.fields: list[str] = []
        # A pattern may state which names mean which split. For example, the field
        # {split:test=fold5} gives {"fold5": "test"}. The splits are "train", "test" and "val".
        self.stated_splits: dict[str, str] = {}
        # This has all names that the {split} field accepts. In the same example, they are "fold5"
        # and the usual names of the other two splits, such as "train" and "validation".
        self._split_by_name: dict[str, str] = {}

        self._literals, tokens = _tokenize(text)
        self._stated_greed = _stated_greed(self._literals, tokens)
        self._tokens = [_STATED_LENGTH.sub(r"{\1}", token) for token in tokens]
        for token in self._tokens:
            self._record_field(token)
        self._expression = self._compile(greedy=False)

    @cached_property
    def _opposite_expression(self) -> re.Pattern[str]:
        return self._compile(greedy=True)

    def _record_field(self, token: str) -> None:
        """Append to `fields` what a token captures."""
        if token == "**/":  # This wildcard captures nothing.
            return
        if token.startswith("*"):
            self.fields.append("*")
        elif token in _NAME_FIELDS:
            self.fields.append(token)
        else:
            self._record_split_field(token)

    def _record_split_field(self, token: str) -> None:
        """Record a field such as {split} or {split:test=fold5}, and the names that it accepts."""
        field_name, *statements = token[1:-1].split(":")
        if field_name != "split" or SPLIT in self.fields:
            raise BadDataError(
                f"data.layout has the unknown or repeated field {token}; use {CLIENT}, {LABEL}, "
                f"{GROUP} and one {SPLIT}, and * for any other text"
            )
        self.fields.append(SPLIT)
        self.stated_splits = _parse_stated_splits(token, statements)
        # `ROLES` maps each split to its usual names, which apply unless the field states others.
        unstated_splits = ROLES.keys() - self.stated_splits.values()
        usual_names = {name: split for split in unstated_splits for name in ROLES[split]}
        self._split_by_name = usual_names | self.stated_splits

    def _compile(self, greedy: bool) -> re.Pattern[str]:
        """Return the regular expression; `greedy` applies to tokens without a stated length."""
        literals = self._literals
        expression = re.escape(literals[0])
        for index, token in enumerate(self._tokens):
            after = literals[index + 1]
            ends_pattern = index == len(self._tokens) - 1 and not after
            is_file_name = ends_pattern and _is_last_token_alone(literals)
            # A greedy token at the end would take the optional extension.
            is_greedy = self._stated_greed.get(index, greedy) and not ends_pattern
            expression += self._group(token, after, is_file_name, is_greedy) + re.escape(after)
        return re.compile(expression + _EXTENSION, re.S)

    def _group(self, token: str, after: str, is_file_name: bool, is_greedy: bool) -> str:
        """Return the regular expression for a token.

        `after` is the literal text that follows the token. `is_file_name` says that the token is
        the whole last component of the pattern. There, a * also matches subfolders.
        """
        lazy = "" if is_greedy else "?"
        if token == "**/":  # It matches any number of folders.
            return f"(?:[^/]+/)*{lazy}"
        if token.startswith("*"):
            return "(.+?)" if is_file_name else f"([^/]*{lazy})"
        if token in _NAME_FIELDS:
            return f"([^/]+{lazy})"
        return self._split_group(after)

    def _split_group(self, after: str) -> str:
        """Return the expression for the {split} field, which the literal text `after` follows."""
        # Longer names are tried first, so that "validation" is not read as "val".
        names = "|".join(map(re.escape, sorted(self._split_by_name, key=len, reverse=True)))
        any_name = f"((?i:{names}))"  # The flag i ignores case.
        if after[:1].isalpha():  # The pattern itself continues with a letter, as in "{split}set".
            return any_name
        # Otherwise, no lower-case letter may follow, so that "val" does not match in "valley".
        return f"{any_name}(?![a-z])"

    def split_name(self, path: str) -> str:
        """Return the text of a path that {split} matches, in lower case, or ""."""
        found = self._expression.fullmatch(path)
        if found is None or SPLIT not in self.fields:
            return ""
        return found.groups()[self.fields.index(SPLIT)].casefold()

    def match(self, file: File, name: str) -> Entry | None:
        """Return a file with its roles if `name`, its normalized path, matches; or else None."""
        found = self._expression.fullmatch(name)
        return None if found is None else self._entry(file, found)

    def opposite_match(self, file: File) -> Entry:
        """Return a matching file's roles if the first tokens take the most text, not the least."""
        found = self._opposite_expression.fullmatch(normalize("NFC", file.name))
        assert found is not None
        return self._entry(file, found)

    def _entry(self, file: File, found: re.Match[str]) -> Entry:
        split = "train"
        rest = ""
        # A repeated field joins its distinct texts: {label}/{label}/* can give "animal/cat".
        parts: dict[str, list[str]] = {field: [] for field in _NAME_FIELDS}
        for field, text in zip(self.fields, found.groups(), strict=True):
            if field == SPLIT:
                split = self._split_by_name[text.casefold()]
            elif field == "*":
                rest = text
            elif text not in parts[field]:
                parts[field].append(text)
        client, label, group = map("/".join, parts.values())
        return Entry(file, split, client, label, self.text, rest, group)


def has_field(pattern: str, field: str) -> bool:
    """Return whether a pattern has a field such as "{split}", with or without statements."""
    return field in pattern or field.replace("}", ":") in pattern


def _stated_greed(literals: Sequence[str], tokens: Sequence[str]) -> dict[int, bool]:
    """Return whether a token is greedy, by index, where a field such as {label:longest} decides."""
    is_greedy: dict[int, bool] = {}
    name_start = 0
    for index, token in enumerate(tokens):
        if "/" in literals[index]:
            name_start = index
        if token == "**/":
            name_start = index + 1
        if stated := _STATED_LENGTH.fullmatch(token):
            is_greedy[index] = stated[2] == "longest"
            # The earlier tokens of the same name must give way, or take the rest.
            for earlier in range(name_start, index):
                is_greedy.setdefault(earlier, not is_greedy[index])
    return is_greedy


def _tokenize(text: str) -> tuple[list[str], list[str]]:
    """Divide a pattern into literal texts and tokens, which are its fields and wildcards.

    Every token lies between two literal texts, which may be empty. For example, "a/{label}/*" has
    the literals ["a/", "/", ""] and the tokens ["{label}", "*"].
    """
    path = normalize("NFC", text).replace("\\", "/").removeprefix("./")
    if path.endswith("/"):
        path += "*"
    parts = _TOKEN.split(path)  # Literals and tokens alternate in this list.
    literals = parts[::2]
    tokens = parts[1::2]
    has_stray_brace = re.search("[{}]", "".join(literals))
    if not path or has_stray_brace:
        raise BadDataError(
            f"data.layout has the empty or unbalanced pattern {text!r}; write one such as "
            "{client}/{split}/{label}/*"
        )
    return literals, tokens


def _is_last_token_alone(literals: Sequence[str]) -> bool:
    """Return whether the token that ends a pattern is a whole name, as in "a/*" but not "a/b*"."""
    before_last_token = literals[-2]
    is_whole_pattern = len(literals) == 2 and not before_last_token
    return is_whole_pattern or before_last_token.endswith("/")


def _parse_stated_splits(token: str, statements: Sequence[str]) -> dict[str, str]:
    """Return the split that each name means; `token` is the whole field, for the error message.

    For example, the statement "test=fold5+holdout" gives {"fold5": "test", "holdout": "test"}.
    """
    split_by_name: dict[str, str] = {}
    for statement in statements:
        split, _, names = statement.partition("=")
        split = "val" if split == "validation" else split
        for name in names.casefold().split("+"):
            has_other_meaning = name in split_by_name and split_by_name[name] != split
            if split not in ROLES or not name or has_other_meaning:
                raise BadDataError(
                    f"data.layout has the malformed field {token}; give each name one meaning, as "
                    "in {split:train=fold1+fold2:val=fold3:test=holdout}"
                )
            split_by_name[name] = split
    return split_by_name


def literal(name: str) -> str:
    """Return the pattern for a fixed name. Characters with a meaning in patterns become *."""
    return re.sub(r"[{}|*\\,]+", "*", name)


def join_patterns(patterns: Iterable[str]) -> str:
    """Join patterns so that the more specific ones are tried first."""

    def generality(pattern: str) -> tuple[bool, int, int, str]:
        # Patterns with a split come first. Ties go to more folders, and then to more literal text.
        lacks_split = SPLIT not in pattern
        literal_text = _TOKEN.sub("", pattern)
        return lacks_split, -pattern.count("/"), -len(literal_text), pattern

    return "|".join(sorted(set(patterns), key=generality))


def as_settings(patterns: Iterable[str]) -> str:
    """Format values of `data.layout` as alternatives that can be pasted into a shell."""
    return " or ".join(f"data.layout={shlex.quote(pattern)}" for pattern in patterns)


def check_complete(entries: Sequence[Entry], field: str) -> None:
    """Raise `LayoutError` if only some files of a split have a value for `field`.

    The field is `CLIENT`, `LABEL` or `GROUP`.
    """
    role = field.strip("{}")
    strays = [entry.file.name for entry in entries if not getattr(entry, role)]
    if 0 < len(strays) < len(entries):
        raise LayoutError(
            f"the pattern of {join_first(strays)} has no {field}, unlike that of other files of "
            "the same split; add the field in data.layout"
        )
