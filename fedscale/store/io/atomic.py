"""Create a local file, folder or link so that it appears only when it is complete."""

from __future__ import annotations

import os
import re
import shutil
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

TEMPORARY_NAME = re.compile(r"\.(?P<target>.+)\.[0-9a-f]{32}\.tmp")
"""Matches the names that `atomic_path` yields."""


@contextmanager
def atomic_path(target: Path) -> Iterator[Path]:
    """Yield an unused path beside `target`, and rename it to `target` if the block succeeds.

    The block creates a file, folder or link at that path, which is deleted if the block fails.
    """
    temporary = target.with_name(f".{target.name}.{uuid.uuid4().hex}.tmp")
    try:
        yield temporary
        os.replace(temporary, target)
    except BaseException:
        _remove(temporary)
        raise


def remove_leftovers(target: Path) -> None:
    """Delete what killed processes have written for `target`. The caller must hold its lock."""
    for path in target.parent.iterdir():
        match = TEMPORARY_NAME.fullmatch(path.name)
        if match and match["target"] == target.name:
            _remove(path)


def _remove(path: Path) -> None:
    with suppress(OSError):
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink()
