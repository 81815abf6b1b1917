"""Read plain text files, optionally grouped into class or client folders.

An `Entry` is a file with the split, client and class (`label`) that its path names, and an
`Assignment` has all entries. They come from a `Layout`, the user's pattern such as
{client}/{label}/*, or else are guessed. Each split is returned as a `RawSplit`. For unlabelled
texts, its `lacks` is the error to raise if labels turn out to be needed.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence

import numpy as np

from fedscale.data import utf8
from fedscale.data.custom.folders.guess_samples import guess_samples
from fedscale.data.custom.folders.layout import Assignment, Entry, Layout, LayoutError
from fedscale.data.custom.folders.listing import File, is_documentation, paths_of
from fedscale.data.custom.folders.roles import assign_roles, read_samples
from fedscale.data.custom.table import RawSplit, join_first
from fedscale.data.custom.tables import delimited
from fedscale.data.custom.text.texts import Texts

EXTENSION = ".txt"
NO_LABELS = "the texts are not in class folders; use CLASS/FILE.txt"
_MIN_COLUMNS = {"\t": 2, ";": 2, r"\|": 2, ",": 2, r"\s+": 3}
"""The fewest fields that a table's row has, by the regular expression of its separator."""
_TWO_WORDS = re.compile(r"[^\W\d]{2,} [^\W\d]{2,}")


def is_prose(place: str) -> bool:
    """Return whether a .txt file contains prose rather than a delimited table."""
    text = utf8.read_text(place)
    start = text[: delimited.SNIFF_LENGTH]
    lines = _stripped(start.split("\n"))
    # In a table, at least half of the lines have the same number of fields.
    for separator, min_columns in _MIN_COLUMNS.items():
        widths = Counter(len(re.split(separator, line)) for line in lines)
        for width, count in widths.items():
            if width >= min_columns and count >= len(lines) / 2:
                return False
    return bool(_TWO_WORDS.search(start))


def read(
    files: Sequence[File], client: str = "", layout: Layout | None = None, natural: bool = False
) -> tuple[RawSplit, RawSplit | None]:
    """Read labelled texts from CLASS/FILE.txt, or unlabelled texts from FILE.txt.

    Paths may start with `train/` or `test/`, followed by `clients/CLIENT/`. In an unlabelled file,
    each paragraph is one sample. Return the training set, and the test set if there is one.

    Args:
        files: the files of a folder, or a single file.
        client: the value of `data.client`: the folder level of the clients; empty to detect it.
        layout: the user's pattern, or None to guess the roles of the folders.
        natural: whether the run asks for natural clients, which favours reading A/B/FILE.txt as
            CLIENT/CLASS/FILE.txt.

    Raises:
        BadDataError: only some of the files are in class or client folders.
    """
    text_files = [file for file in files if file.name.lower().endswith(EXTENSION)]
    if not text_files:  # A file that is given alone, without a folder, has an empty `name`.
        entries = [Entry(file, "", "", "", "") for file in files]  # without split, client or class
        split, _ = _read_split(entries)
        return split, None
    has_folders = any("/" in file.name for file in text_files)
    if has_folders:  # A README.txt beside the folders is no sample.
        text_files = [file for file in text_files if "/" in file.name or not is_documentation(file)]

    def guess() -> Assignment:
        found, _ = guess_samples(text_files, (), client, natural, texts=True)
        for entries in found.splits():
            _check_folders(entries)
        return found

    assignment = assign_roles(text_files, "texts", layout, guess)  # It guesses without a `layout`.
    return read_samples(assignment, _read_split)


def _check_folders(entries: Sequence[Entry]) -> None:
    """Raise `LayoutError` if only some texts of a split are in class folders or client folders."""
    for role, strays in (
        ("class", [entry.file.name for entry in entries if not entry.label]),
        ("client", [entry.file.name for entry in entries if not entry.client]),
    ):
        if 0 < len(strays) < len(entries):
            raise LayoutError(
                f"some texts are in no {role} folder although others are ({join_first(strays)}); "
                f"move their files into a {role} folder or remove them"
            )


def _read_split(entries: Sequence[Entry]) -> tuple[RawSplit, list[int]]:
    """Return the texts in the files, and the index of each one's file."""
    origins: list[int] = []
    texts: list[str] = []
    for index, entry in enumerate(entries):
        text = utf8.read_text(entry.file.path)
        samples = [text.strip()] if entry.label else _paragraphs(text)
        texts += samples
        origins += [index] * len(samples)
    classes = [entries[index].label for index in origins]
    split = RawSplit(
        Texts.of(texts),
        np.array(classes, dtype=object),
        lacks="" if any(classes) else NO_LABELS,
        files=paths_of(entry.file for entry in entries),
    )
    return split, origins


def _paragraphs(text: str) -> list[str]:
    """Split a text into paragraphs, or into lines if it has no blank lines."""
    paragraphs = _stripped(re.split(r"\n[ \t]*\n", text))
    if len(paragraphs) > 1:
        return paragraphs
    return _stripped(text.split("\n"))


def _stripped(pieces: Sequence[str]) -> list[str]:
    """Strip each piece of text, and drop the blank ones."""
    return [piece.strip() for piece in pieces if piece.strip()]
