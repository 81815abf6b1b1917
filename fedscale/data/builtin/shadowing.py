"""Record that a user's file or folder replaced the built-in dataset of the same name."""

from __future__ import annotations

import os

from fedscale.data.builtin import synthetic
from fedscale.data.custom import named

REPLACED = "the local file or folder is used instead of the built-in dataset of this name"


def is_shadowed(name: str) -> bool:
    """Return whether the name of a built-in dataset selects a user's file or folder."""
    if name == synthetic.NAME:
        return os.path.exists(name)
    # `NAMED` has the built-in tables and texts, and `find` gives None if a local path takes
    # priority.
    return name in named.NAMED and named.find(name) is None


def warnings(name: str) -> list[str]:
    """Return the warning that a run on the dataset `name` stores, if it is shadowed."""
    if not is_shadowed(name):
        return []
    return [f"data.name={name}: {REPLACED}; write data.name=./{name} to make that explicit"]
