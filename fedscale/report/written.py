"""Name the files that a report has written."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence

from fedscale.store.io.files import display_path


def one_line(paths: Sequence[str]) -> str:
    """Return a text such as "results/figures/main* (csv, tex, png)", with one part per folder."""
    by_folder: dict[str, list[str]] = {}
    for path in map(display_path, paths):
        without_query = path.partition("?")[0] if "://" in path else path
        by_folder.setdefault(os.path.dirname(without_query), []).append(without_query)
    return ", ".join(map(_pattern, by_folder.values()))


def _pattern(paths: Sequence[str]) -> str:
    if len(paths) == 1:
        return paths[0]
    extensions = dict.fromkeys(os.path.splitext(path)[1].removeprefix(".") for path in paths)
    start = min((os.path.splitext(path)[0] for path in paths), key=len)
    if not all(path.startswith(start) for path in paths):
        start = os.path.join(os.path.dirname(start), "")
    return f"{start}* ({', '.join(filter(None, extensions))})"


def print_paths(paths: Sequence[str]) -> None:
    """Print one line in a terminal. A program that reads the output gets one line per file."""
    if paths and sys.stdout.isatty():
        print(f"wrote: {one_line(paths)}")
        return
    for path in paths:
        print(display_path(path))
