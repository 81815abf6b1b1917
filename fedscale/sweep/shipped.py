"""Find and load the built-in sweep scripts.

`scripts()` maps the name of each built-in sweep to the path of its script.
"""

from __future__ import annotations

import ast
import difflib
import runpy
import shlex
from collections.abc import Collection
from pathlib import Path

from fedscale.config import ConfigError
from fedscale.config.methods import METHODS
from fedscale.core.install import shipped_scripts as scripts
from fedscale.sweep.execution.interrupt import qualify_commands
from fedscale.sweep.sweep import Sweep

_GENERAL = "Baselines, benchmarks and features"
_PAPERS = {"dfrost": "D-FROST", "ssdfl": "SSD-FL", "fedopal": "FedOPAL"}
"""The heading of the sweeps whose names start with each prefix."""
_MAIN = ("dfrost_eps", "dfrost_lambda", "fedopal_mu", "ssdfl_periods", "ssdfl_taua", "ssdfl_taur")


def format_list() -> str:
    """Return one line per built-in sweep, with its name and summary, grouped by subject."""
    summaries = {name: _summary(path) for name, path in scripts().items()}
    width = max(map(len, summaries), default=0)
    groups: dict[str, list[str]] = {"The papers' main hyperparameters (ε, λ, μ, τa, τr)": [*_MAIN]}
    groups |= {title: [] for title in (_GENERAL, *_PAPERS.values())}
    for name in summaries:
        if name not in _MAIN:
            groups[_PAPERS.get(name.partition("_")[0], _GENERAL)].append(name)
    sections = []
    for title, names in groups.items():
        if rows := [f"{name:<{width}}  {summaries[name]}" for name in names if name in summaries]:
            sections.append("\n".join([f"{title}:", *rows]))
    return "\n\n".join(sections)


def _summary(path: Path) -> str:
    docstring = ast.get_docstring(ast.parse(path.read_text(encoding="utf-8"))) or ""
    return docstring.partition("\n")[0]


def find(word: str) -> Path | None:
    """Return the script path of the built-in sweep that the command-line argument `word` names.

    Return None if the argument should be interpreted as method names instead.

    Raises:
        ConfigError: `word` is a script path or a misspelled sweep name.
    """
    paths = scripts()
    if word in METHODS and word in paths:
        command = qualify_commands(shlex.join(["python", str(paths[word])]))
        print(f"{word}: using the method of this name; for the sweep, run: {command}")
    names_methods = word in METHODS or "," in word
    if names_methods:
        return None
    if word in paths:
        return paths[word]

    if word.endswith(".py"):
        _reject_script(word, paths)
    else:
        _reject_misspelled_sweep(word, paths)
    return None  # It may be a custom method; the later check of the methods reports it otherwise.


def _reject_script(file: str, sweep_names: Collection[str]) -> None:
    """Raise a ConfigError that says how to run a script, unless the file only defines classes."""
    name = Path(file).stem
    is_built_in = name in sweep_names
    if not is_built_in and _defines_only_classes(Path(file)):
        return  # The user probably means FILE.py:Class, which the check of the methods suggests.
    correct_command = f"fedscale sweep {name}" if is_built_in else shlex.join(["python", file])
    raise ConfigError(
        f"{file}: `fedscale sweep` expected a name of a method or built-in sweep, not a "
        f"script; run: {correct_command}"
    )


def _reject_misspelled_sweep(word: str, sweep_names: Collection[str]) -> None:
    """Raise a ConfigError if the known name that is closest to `word` is that of a sweep."""
    matches = difflib.get_close_matches(word, [*METHODS, *sweep_names], n=1)
    if matches and matches[0] in sweep_names:
        raise ConfigError(f"{word}: unknown method or sweep; did you mean {matches[0]}?")


def load(path: Path) -> Sweep:
    """Execute a sweep script and return the `Sweep` that it assigns to the variable `SWEEP`."""
    sweep = runpy.run_path(str(path))["SWEEP"]
    assert isinstance(sweep, Sweep)
    return sweep


def _defines_only_classes(path: Path) -> bool:
    """Return whether a Python file has a class and no sweep, so that running it would not help."""
    try:
        source = path.expanduser().read_text(encoding="utf-8", errors="replace")
    except OSError:
        return False
    return "class " in source and "Sweep(" not in source
