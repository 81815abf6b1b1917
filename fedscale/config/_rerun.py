"""Build the command that runs one configuration alone, for debugging.

A custom component, listed in `config.own_parts`, is selected by the key SLOT.SELECTOR, such as
`merge.name`. A scale is a preset of the dataset and model, and "offline" is the default one.
"""

from __future__ import annotations

import linecache
import os
import shlex
import sys
from contextlib import suppress
from typing import Any

from fedscale.config import _benchmarks, loading
from fedscale.config._custom_methods import preset_source
from fedscale.config.presets import preset, scales
from fedscale.config.run import RunConfig
from fedscale.data.custom.loading import held
from fedscale.identity.modules import is_users_file
from fedscale.part import Part
from fedscale.records.keys import LAYOUT_KEYS, OPTIONAL_SLOTS


def rerun_advice(config: RunConfig) -> str:
    """Return a sentence with the command that reruns `config` in the user's own process.

    Components and data that exist only in memory have no command, so they get a Python call.
    """
    # `config.scale` may also name a benchmark. The file that defines a custom one is not recorded,
    # so its settings are given as overrides of the default scale.
    scale = config.scale if config.scale in (*scales(), *_benchmarks.names()) else "offline"
    overrides = _overrides(config, scale)
    if overrides is None:
        return "to debug this run, pass its settings to fs.run(fs.preset(…), workers=0)"

    # A command can select a custom component only by a reference to the file that defines it.
    custom_parts = {f"{part.slot}.{part.selector}": part for part in config.own_parts}
    references = {key: _reference(part) for key, part in custom_parts.items() if key in overrides}
    # `preset_source` returns a built-in method's name, or else the class of the user's algorithm.
    is_custom_method = not isinstance(preset_source(config), str)
    method = _reference(custom_parts["algorithm.name"]) if is_custom_method else config.method
    # `held` has the datasets that were passed as Python objects, by content hash.
    data_in_memory = config.data.sha256 in held

    has_all_references = method and all(references.values())
    if has_all_references and not data_in_memory:
        rerun = _shell_command(method, scale, overrides | references)
    else:
        method_code = config.method if is_custom_method else repr(config.method)
        class_names = {key: type(custom_parts[key]).__name__ for key in references}
        rerun = _python_call(method_code, scale, overrides, class_names, data_in_memory)
    return f"to debug this run alone: {rerun}"


def _shell_command(method: str, scale: str, overrides: dict[str, Any]) -> str:
    """Return a command such as `fedscale run fedavg local.lr=0.1 --scale paper`."""
    words = [f"{key}={value}" for key, value in overrides.items()]
    if scale != "offline":
        words += ["--scale" if scale in scales() else "--benchmark", scale]
    return shlex.join(["fedscale", "run", method, *words])


def _python_call(
    method_code: str,
    scale: str,
    overrides: dict[str, Any],
    class_names: dict[str, str],
    data_in_memory: bool,
) -> str:
    """Return code such as `fs.run(fs.preset('fedavg', 'offline', {'merge.name': MyRule}))`.

    `class_names` has the class of each custom component, by the key that selects it.
    """
    code_by_key = {key: repr(value) for key, value in overrides.items()} | class_names
    if data_in_memory:
        code_by_key = {"data": "YOUR_DATA", **code_by_key}
        code_by_key.pop("data.name", None)
        code_by_key.pop("data.sha256", None)
    settings = ", ".join(f"{key!r}: {code}" for key, code in code_by_key.items())
    return f"fs.run(fs.preset({method_code}, {scale!r}, {{{settings}}}))"


def _overrides(config: RunConfig, scale: str) -> dict[str, Any] | None:
    """Return a minimal set of overrides with which `preset` gives the run ID of `config`.

    Return None if there is none. Custom components are given as classes, so no file is executed.
    """
    source = preset_source(config)

    def reproduces(overrides: dict[str, Any]) -> bool:
        try:
            # The list receives the overrides that do not apply, which would otherwise be errors.
            return preset(source, scale, overrides, []).run_id == config.run_id
        except ValueError:
            return False

    # Start from all settings, keep those that differ from the preset, then drop them one by one.
    # `LAYOUT_KEYS`, such as `workers`, do not affect results, and `SLOT.code` is a computed hash.
    skipped = ("method", "scale", *LAYOUT_KEYS)
    settings: dict[str, Any] = {
        key: value
        for key, value in config.flat().items()
        if key not in skipped and not key.endswith(".code")
    }
    settings |= {f"{part.slot}.{part.selector}": type(part) for part in config.own_parts}
    settings |= {f"{slot}.name": "none" for slot in OPTIONAL_SLOTS if not getattr(config, slot)}
    defaults = {}
    with suppress(ValueError):  # The preset may be valid only with the overrides.
        defaults = preset(source, scale).flat()
    changed = {key: value for key, value in settings.items() if defaults.get(key) != value}
    if reproduces(changed):
        settings = changed
    elif not reproduces(settings):
        return None
    for key in reversed(list(settings)):  # A component's settings are dropped before its name.
        fewer = {name: value for name, value in settings.items() if name != key}
        if reproduces(fewer):
            settings = fewer
    return settings


def _reference(part: Part) -> str:
    """Return the FILE.py:Name that selects a custom component, or "" if no file can provide it."""
    if part.origin is None or part.origin.installed:  # It is built in or comes from a package.
        return part.display_name
    # `source` is the user's object: the component's class, or the function or class that it wraps.
    # A wrapper stores that in its class attribute `source`, a one-element tuple.
    source = vars(type(part)).get("source", (type(part),))[0]
    # Find a module that has this object under some name.
    for module in (*loading.loaded_modules(), sys.modules.get(source.__module__)):
        members = vars(module) if module else {}
        file = members.get("__file__")
        names = [name for name, member in members.items() if member is source]
        if not (module and file and names):
            continue
        if module.__name__ == "__main__":
            has_main_guard = "__main__" in "".join(linecache.getlines(file))
            if not has_main_guard:
                return ""  # Loading this script would start its sweep again.
        elif module.__package__ or not is_users_file(file):  # The module is imported by name.
            return f"{module.__name__}:{names[0]}"
        return f"{os.path.relpath(file)}:{names[0]}"
    return ""
