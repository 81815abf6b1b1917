"""Read theatre plays as federated text data: each speaker is a client and each speech a sample."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

import numpy as np

from fedscale.data import utf8
from fedscale.data.custom.folders.listing import File
from fedscale.data.custom.table import Info, RawSplit
from fedscale.data.custom.text.texts import Texts

NAMES = ("shakespeare",)
"""The values of `data.name` that are read as plays; `data.layouts` lists their files."""
MIN_CHARACTERS = 2_000
"""Minimum number of characters per speaker, so that enough text remains for testing."""


def read(files: Sequence[File]) -> tuple[RawSplit, None]:
    """Read plays as a training split with one text per speech and one client per speaker.

    A speech starts with a `NAME:` line and ends at a blank line. There is no test split.
    """
    speeches: list[tuple[str, str]] = []
    for file in files:
        for part in utf8.read_text(file.path).split("\n\n"):
            name, colon, text = part.strip().partition(":\n")
            if colon and text.strip():
                speeches.append((name, text.strip()))
    lengths: Counter[str] = Counter()  # each speaker's total number of characters
    for name, text in speeches:
        lengths[name] += len(text)
    kept = [(name, text) for name, text in speeches if lengths[name] >= MIN_CHARACTERS]
    names = np.array([name for name, _ in kept], dtype=object)
    note = Info(
        f"only the {len({*names}):,} of {len(lengths):,} speakers whose speeches total at least "
        f"{MIN_CHARACTERS:,} characters are used"
    )
    texts = Texts.of(text for _, text in kept)
    labels = np.zeros(len(kept), np.int64)
    # The labels are placeholders, and `lacks` is the error to raise if real ones are needed.
    return RawSplit(texts, labels, clients=names, note=note, lacks="the plays have no labels"), None
