"""The warnings of a table's runs, which its author must know and a paper does not print."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

from fedscale.report.compare.arrangement import Arrangement
from fedscale.report.compare.run import Run
from fedscale.report.table import markup

_CONTINUATION = re.compile(r"(^|; )rounds 1 to \d+ are those of [^;]+")
"""An extended run equals a fresh one, so this record of its origin warns of nothing."""
_SEPARATOR = re.compile(r"; (?=[\w.]+(?:=[^\s;]+)?: )")
"""A run stores its warnings as one text, such as "local.lr=10: cause; remedy; rounds: cause". A
semicolon starts a new warning only if "KEY: " or "KEY=VALUE: " follows it."""


def of_runs(runs: Iterable[Run]) -> list[str]:
    """Return the distinct warnings of runs, such as those of one configuration's seeds."""
    stored = (text for run in runs if isinstance(text := run.row.get("warnings"), str))
    texts = (_CONTINUATION.sub("", text).removeprefix("; ") for text in stored)
    parts = (part for text in texts for part in _SEPARATOR.split(text) if part)
    return [*dict.fromkeys(map(markup.plain, parts))]


def sentences(grid: Arrangement) -> Iterator[str]:
    """Yield each warning once, with the configurations whose runs gave it."""
    for text, titles in grid.titles_by_note(of_runs).items():
        yield f"Warning for {grid.subject(titles)}: {text.rstrip('.')}."
