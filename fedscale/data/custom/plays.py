"""Plays by speaking role: every speaker is a client, and every speech a text."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

import numpy as np

from fedscale.data.custom import delimited
from fedscale.data.custom.listing import File
from fedscale.data.custom.table import Table
from fedscale.data.custom.texts import Texts

NAMES = ("shakespeare",)
"""Values of `data.name` → files of this kind, see `data.layouts`."""
LEAST = 2_000
"""Characters that a speaker has at least; of others too little is left to test on."""


def read(files: Sequence[File]) -> tuple[Table, None]:
    """Read speeches: `NAME:` in a line, what is said below it, and an empty line."""
    speeches: list[tuple[str, str]] = []
    for file in files:
        for part in delimited.text_of(file.path)[0].split("\n\n"):
            name, colon, text = part.strip().partition(":\n")
            if colon and text.strip():
                speeches.append((name, text.strip()))
    spoken: Counter[str] = Counter()
    for name, text in speeches:
        spoken[name] += len(text)
    kept = [(name, text) for name, text in speeches if spoken[name] >= LEAST]
    names = np.array([name for name, _ in kept], dtype=object)
    note = f"{len(spoken):,} speakers, of whom {len({*names}):,} have {LEAST:,} characters or more"
    texts = Texts.of(text for _, text in kept)
    return Table(texts, np.zeros(len(kept), np.int64), names, note, lacks="has no labels"), None
