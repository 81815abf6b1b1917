"""Build the command that runs one configuration alone, for debugging.

The command names a method and a scale, which is a preset of the dataset and model ("offline" by
default). `_overrides` finds the settings that must be added to them. If the run needs objects that
a shell command cannot name, a Python call is given instead.
"""

from __future__ import annotations

import linecache
import os
import shlex
import sys
from contextlib import suppress
from types import ModuleType
from typing import Any

from fedscale.config import benchmarks, loading
from fedscale.config.custom_methods import preset_source
from fedscale.config.presets import preset, scales
from fedscale.config.run import RunConfig
from fedscale.core.containers.mappings import without
from fedscale.core.keys import LAYOUT_KEYS, OPTIONAL_SLOTS
from fedscale.core.part import Part
from fedscale.data.custom.loading import held
from fedscale.identity.modules import is_users_file


def rerun_advice(config: RunConfig) -> str:
    """Return a sentence with the command that reruns `config` in the user's own process.

    Components and data that exist only in memory have no command, so they get a Python call.
    """
    if command := command_for(config):
        return f"to debug this run alone: {command}"
    return "to debug this run, pass its settings to fs.run(fs.preset(…), workers=0)"


def command_for(config: RunConfig, verb: str = "run") -> str:
    """Return `fedscale VERB` with a run's settings, or else a call of `fs.run`, or else ""."""
    # `config.scale` may also name a benchmark. The file that defines a custom one is not recorded,
    # so its settings are given as overrides of the default scale.
    scale = config.scale if config.scale in (*scales(), *benchmarks.names()) else "offline"
    overrides = _overrides(config, scale)
    if overrides is None:
        return ""

    # These are the user's own components, by the key that selects each, such as "merge.name".
    custom_parts = {f"{part.slot}.{part.selector}": part for part in config.own_parts}
    # `overrides` gives them as classes, but a shell command needs references such as FILE.py:Name.
    # A reference is "" if the component cannot be loaded in that way.
    references = {key: _reference(part) for key, part in custom_parts.items() if key in overrides}
    # `preset_source` returns a built-in method's name, or else the class of the user's algorithm.
    is_built_in_method = isinstance(preset_source(config), str)
    if is_built_in_method:
        method_in_shell = config.method
        method_in_python = repr(config.method)
    else:
        method_in_shell = _reference(custom_parts["algorithm.name"])
        method_in_python = config.method  # A custom method is named after its class.
    # `held` has the datasets that were passed as Python objects, by content hash.
    data_in_memory = config.data.sha256 in held

    has_all_references = bool(method_in_shell) and all(references.values())
    if has_all_references and not data_in_memory:
        return _shell_command(verb, method_in_shell, scale, overrides | references)
    class_names = {key: type(custom_parts[key]).__name__ for key in references}
    return _python_call(method_in_python, scale, overrides, class_names, data_in_memory)


def _shell_command(verb: str, method: str, scale: str, overrides: dict[str, Any]) -> str:
    """Return a command such as `fedscale run fedavg local.lr=0.1 --scale paper`."""
    words = [f"{key}={value}" for key, value in overrides.items()]
    if scale != "offline":
        words += ["--scale" if scale in scales() else "--benchmark", scale]
    return shlex.join(["fedscale", verb, method, *words])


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
    method = preset_source(config)

    def reproduces(overrides: dict[str, Any]) -> bool:
        # `preset` appends to this list the overrides that do not apply, instead of rejecting them.
        inapplicable: list[str] = []
        try:
            run = preset(method, scale, overrides, inapplicable)
        except ValueError:
            return False
        # `privacy.noise=0` does not change the run ID, but the run is refused without it.
        lacks_noise = run.privacy is not None and not run.privacy._is_noise_stated
        return run.run_id == config.run_id and not lacks_noise

    # Prefer the settings that differ from the preset, and fall back on all of them.
    settings = _all_settings(config)
    defaults = {}
    with suppress(ValueError):  # The preset may be valid only with the overrides.
        defaults = preset(method, scale).flat()
    changed = {key: value for key, value in settings.items() if defaults.get(key) != value}
    if reproduces(changed):
        settings = changed
    elif not reproduces(settings):
        return None
    # Then drop each setting without which the run ID stays the same.
    for key in reversed(list(settings)):  # A component's settings are dropped before its name.
        fewer = without(settings, key)
        if reproduces(fewer):
            settings = fewer
    return settings


def _all_settings(config: RunConfig) -> dict[str, Any]:
    """Return overrides that state every setting of `config`, by keys such as "local.lr"."""
    # `LAYOUT_KEYS`, such as `workers`, do not affect results, and `merge.code`, for example, is a
    # computed hash.
    skipped = ("method", "scale", *LAYOUT_KEYS)
    settings: dict[str, Any] = {
        key: value
        for key, value in config.flat().items()
        if key not in skipped and not key.endswith(".code")
    }
    settings |= {f"{part.slot}.{part.selector}": type(part) for part in config.own_parts}
    # The name "none" removes an optional component that the preset has but this run lacks.
    settings |= {f"{slot}.name": "none" for slot in OPTIONAL_SLOTS if not getattr(config, slot)}
    return settings


def _reference(part: Part) -> str:
    """Return the FILE.py:Name that selects a custom component, or "" if no file can provide it."""
    if part.origin is None or part.origin.installed:  # It is built in or comes from a package.
        return part.display_name
    # The user has defined either the component's class or an object that a generated class wraps.
    # A generated class stores that object in its attribute `source`, a one-element tuple.
    cls = type(part)
    user_object = vars(cls)["source"][0] if "source" in vars(cls) else cls
    # Find a module that has this object under some name. `loaded_modules` returns those that were
    # loaded from FILE.py references, which `sys.modules` lacks.
    for module in (*loading.loaded_modules(), sys.modules.get(user_object.__module__)):
        members = vars(module) if module else {}
        file = members.get("__file__")
        names = [name for name, member in members.items() if member is user_object]
        if module and file and names:
            return _reference_in_module(module, file, names[0])
    return ""


def _reference_in_module(module: ModuleType, file: str, name: str) -> str:
    """Return FILE.py:name or module:name, or "" if the module's file is not safe to load."""
    if module.__name__ == "__main__":
        # Without a main guard, loading the script would start its sweep again.
        has_main_guard = "__main__" in "".join(linecache.getlines(file))
        return f"{os.path.relpath(file)}:{name}" if has_main_guard else ""
    is_imported_by_name = module.__package__ or not is_users_file(file)
    if is_imported_by_name:
        return f"{module.__name__}:{name}"
    return f"{os.path.relpath(file)}:{name}"
