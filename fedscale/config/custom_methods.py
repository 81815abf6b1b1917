"""Recognize a user's `Algorithm` where a method is expected."""

from __future__ import annotations

import ast
import re
from pathlib import Path
from typing import Any

from fedscale.algorithms.runtime.base import Algorithm
from fedscale.config.methods import METHODS
from fedscale.config.run import METHOD_NAME, RunConfig
from fedscale.config.settings import ConfigError, find_component_class


def custom_method(method: Any) -> tuple[str, dict[str, Any]] | None:
    """Return a custom method's name and settings, or None if `method` names other methods.

    A custom method is an `Algorithm`: a class, an instance, FILE.py:Class or package.module:Class.
    It runs with the preset of FedAvg, to which the returned settings add the algorithm.
    """
    # A text without a colon is a built-in name, and one with a comma is a list of methods.
    if isinstance(method, str) and (":" not in method or "," in method):
        return None
    is_class = isinstance(method, type) and issubclass(method, Algorithm)
    if not (is_class or isinstance(method, str | Algorithm)):
        raise ConfigError(
            f"method={method!r:.60}: this is not a method; pass a name such as fedavg, or a "
            "subclass of fs.Algorithm"
        )
    is_instance = isinstance(method, Algorithm)
    cls = type(method) if is_instance else find_component_class(Algorithm, method)
    if cls.__name__ in METHODS or not re.fullmatch(METHOD_NAME, cls.__name__):
        raise ConfigError(
            f"method={cls.__name__}: a custom method is named after its class, and this name is "
            "taken or invalid; rename the class, using ASCII letters and digits"
        )
    overrides: dict[str, Any] = {"algorithm": method} if is_instance else {"algorithm.name": cls}
    return cls.__name__, overrides


def missing_class(file: str) -> str:
    """Explain that a method needs its class after the file's name, and suggest the file's classes.

    The file is not executed, because it may be a script that starts a sweep.
    """
    try:
        tree = ast.parse(Path(file).expanduser().read_bytes())
    except OSError, SyntaxError, ValueError:
        tree = ast.parse("")
    classes = [node for node in tree.body if isinstance(node, ast.ClassDef) and node.bases]
    algorithms = [node for node in classes if "Algorithm" in ast.unparse(node.bases[0])]
    # Without a direct subclass of `Algorithm`, suggest any subclass, or else a placeholder.
    examples = [f"{file}:{node.name}" for node in algorithms or classes] or [f"{file}:CLASS"]
    return f"a file alone names no method; add its fs.Algorithm, as in {' or '.join(examples[:3])}"


def preset_source(config: RunConfig) -> Any:
    """Return the `method` to pass to `preset` for a run: a built-in name, or a custom class."""
    return config.method if config.method in METHODS else type(config.algorithm)
