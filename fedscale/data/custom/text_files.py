"""Text files: folders of them, by class or client, and files of running text."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence

import numpy as np

from fedscale.data.custom import delimited
from fedscale.data.custom.listing import CLIENTS_FOLDER, File, halves, unwrapped
from fedscale.data.custom.table import BadData, Table, few
from fedscale.data.custom.texts import Texts

ENDING = ".txt"
NO_LABELS = "has texts in no class folders; allowed: CLASS/FILE.txt"


def is_prose(place: str) -> bool:
    """Whether a file holds running text: its lines have no columns."""
    start = delimited.text_of(place)[0][: delimited.LOOKED_AT]
    lines = [line for line in start.split("\n") if line.strip()]
    for separator, least in (("\t", 2), (";", 2), (r"\|", 2), (",", 2), (r"\s+", 3)):
        widths = np.array([len(re.split(separator, line.strip())) for line in lines])
        if len(widths) and np.bincount(widths)[least:].max(initial=0) >= len(lines) / 2:
            return False
    return bool(re.search(r"[^\W\d]{2,} [^\W\d]{2,}", start))


def read(files: Sequence[File]) -> tuple[Table, Table | None]:
    """Read text files: CLASS/FILE.txt, or FILE.txt without classes, maybe of clients.

    Before them there may be `train/` and `test/`, then `clients/CLIENT/`. Where there are no
    classes, every paragraph of a file is a text.

    Raises:
        BadData: some lie in class folders, and others in none.
    """
    texts = unwrapped([file for file in files if file.name.lower().endswith(ENDING)] or files)
    train, test = halves(texts)
    return _table(train), None if test is None else _table(test)


def _table(files: Sequence[File]) -> Table:
    texts: list[str] = []
    clients: list[str] = []
    classes: list[str] = []
    notes: list[str] = []
    for file in files:
        client, name = _owner_and_class(file.name)
        text, remarks = delimited.text_of(file.path)
        own = [text.strip()] if name else _paragraphs(text)
        texts += own
        clients += [client] * len(own)
        classes += [name] * len(own)
        notes += [f"{os.path.basename(file.path)} {remark}" for remark in remarks]
    for what, names in (("class", classes), ("client", clients)):
        if any(names) and not all(names):
            row = texts[names.index("")]
            raise BadData(f"has texts of no {what} beside others, as {row[:40]!r}")
    return Table(
        Texts.of(texts),
        np.array(classes, dtype=object),
        np.array(clients, dtype=object) if any(clients) else None,
        few(notes),
        lacks="" if any(classes) else NO_LABELS,
    )


def _owner_and_class(name: str) -> tuple[str, str]:
    """Return the client and the class of a file by its folders, "" = none."""
    first, *folders = [*name.split("/")[:-1], ""]
    if f"{first.lower()}/" != CLIENTS_FOLDER:
        return "", first
    if len(folders) < 2:
        raise BadData(f"{name}: allowed: {CLIENTS_FOLDER}CLIENT/FILE{ENDING}")
    return folders[0], folders[1]


def _paragraphs(text: str) -> list[str]:
    """Return the paragraphs of a text, or its lines where no line is empty."""
    paragraphs = [each.strip() for each in re.split(r"\n[ \t]*\n", text) if each.strip()]
    return (
        paragraphs
        if len(paragraphs) > 1
        else [line.strip() for line in text.split("\n") if line.strip()]
    )
