"""Find the files that a benchmark names, also from another working folder.

A benchmark's settings may name datasets, weights and code by relative paths. In the functions here,
`folder` is the folder of the file that defines the benchmark. It is searched after the working
folder.
"""

from __future__ import annotations

import os
import warnings
from pathlib import Path
from typing import Any

from fedscale.data import catalogue
from fedscale.data.builtin import synthetic
from fedscale.data.custom.named import NAMED

_DATASET_KEYS = ("data", "data.name", "data.public")


def locate_setting(key: str, value: Any, folder: Path) -> Any:
    """Return a setting's value with its path located as in `locate`, if the value is a path."""
    if not isinstance(value, str) or ".py:" in value:
        return locate_code(value, folder)
    if key in _DATASET_KEYS:
        # Any name other than those of the built-in datasets is a path.
        is_path = value not in (*catalogue.CATALOGUE, *NAMED, synthetic.NAME)
        is_path &= not value.isdecimal()  # A number of public samples
    elif key == "backbone.weights":
        is_path = value not in ("pretrained", "random")
    else:
        is_path = key.endswith(".file")
    return locate(value, folder) if is_path else value


def locate_code(reference: Any, folder: Path) -> Any:
    """Return FILE.py:NAME with its file located as in `locate`, and any other value unchanged."""
    if not isinstance(reference, str):
        return reference
    file, _, name = reference.rpartition(":")
    return f"{locate(file, folder)}:{name}" if file.endswith(".py") else reference


def locate(path: str, folder: Path) -> str:
    """Return `path` if the working folder has it, and otherwise its place in `folder`, if any."""
    beside = folder / path
    if not path or not os.path.exists(beside):
        return path
    if not os.path.exists(path):
        return str(beside.absolute())
    if not beside.samefile(path):
        warnings.warn(
            f"a benchmark's {path} is read from the working folder, although {beside} exists too; "
            "to use that one, run the command in its folder",
            stacklevel=1,
        )
    return path
