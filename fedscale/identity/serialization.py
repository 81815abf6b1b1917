"""Send configurations with custom components to worker processes.

User code is pickled by value, so other machines need none of the source files. Modules that are
imported inside functions are sent too, and registered in the worker's `sys.modules`.

A component's `Identity` is the result of analysing its code, and lists the modules that it uses.
"""

from __future__ import annotations

import io
import os
import pickle
import sys
import weakref
from collections.abc import Mapping, Sequence
from functools import lru_cache
from types import ModuleType
from typing import Any

from fedscale.identity import modules
from fedscale.identity.fingerprint import Identity, identify
from fedscale.identity.walk import PROCESS
from fedscale.part import ConfigError, Part

_SENT_SPECIAL_ATTRIBUTES = {"__doc__", "__file__", "__name__", "__package__", "__path__"}
"""The only special attributes that are sent with a user's module."""
_instances: weakref.WeakValueDictionary[str, Any] = weakref.WeakValueDictionary()
"""Objects that this process has sent or received, by their unique ID."""


def reduce_by_value(value: Any, ticket: str, identities: Sequence[Identity]) -> tuple[Any, ...]:
    """Pickle a configuration together with its custom components' code, for sending to workers.

    Return the (function, arguments) pair that pickle expects from `__reduce__`.

    Args:
        value: an object with `__getstate__` and `__setstate__`.
        ticket: its unique ID.
        identities: the fingerprints of its custom components.
    """
    _instances[ticket] = value
    # `identity.late` has the modules that the code imports inside functions, by name.
    late_imports = {
        name: module for identity in identities for name, module in identity.late.items()
    }
    content = _dumps((late_imports, type(value), value.__getstate__()), identities)
    folders = [os.path.abspath(folder) for folder in sys.path]
    # `PROCESS` is a random ID of the current process.
    return restore_by_value, (ticket, PROCESS, folders, content)


def restore_by_value(ticket: str, process: str, folders: Sequence[str], content: bytes) -> Any:
    """Unpickle a configuration that was serialized together with its custom components' code.

    If this process already has the configuration with the unique ID `ticket`, it is reused.
    """
    if ticket in _instances:
        return _instances[ticket]
    # `folders` is the sender's `sys.path`. On the sender's machine, it lets this process import the
    # modules that were not pickled, such as compiled and dynamically imported ones.
    sys.path += [folder for folder in folders if folder not in sys.path and os.path.isdir(folder)]
    late_imports, cls, state = pickle.loads(content)
    if process != PROCESS:  # The sending process keeps its original modules.
        sys.modules.update(late_imports)
    value = cls.__new__(cls)
    value.__setstate__(state)
    _instances[ticket] = value
    return value


def check_serializable(parts: Sequence[Part], far: bool) -> None:
    """Check that custom components can be serialized for workers.

    Args:
        parts: the components of a run.
        far: whether workers may run on other machines.

    Raises:
        ConfigError: names the component that cannot be serialized, and why.
    """
    for part in parts:
        # Skipping built-in and installed components also avoids importing Ray for them.
        is_built_in_or_installed = part.origin is None or part.origin.installed
        if is_built_in_or_installed:
            continue
        identity = identify(type(part))
        setting = part.as_setting  # For example, "merge.name=file.py:Rule".
        if far and identity.compiled:
            raise ConfigError(
                f"{setting}: this component cannot be sent to workers: {min(identity.compiled)} is "
                "compiled, and extension modules cannot be pickled; install that module on all "
                "machines as a package"
            )
        try:
            _dumps((identity.late, part), [identity])
        except Exception as error:
            reason = _pickling_failure_reason(error, identity)
            raise ConfigError(
                f"{setting}: this component cannot be sent to workers: {reason}; create "
                "unpicklable objects, such as open files, inside the component's methods"
            ) from None


def _pickling_failure_reason(error: Exception, identity: Identity) -> str:
    """Name the variable that probably cannot be pickled, or else quote pickle's error."""
    first_line = (str(error) or repr(error)).splitlines()[0]
    # `identity.strange` describes the values that could not be hashed, by their variable.
    unhashable = list(identity.strange.items())
    if not unhashable:
        return first_line
    variable, description = unhashable[-1]
    return f"in {variable}, {description}"


def _dumps(value: Any, identities: Sequence[Identity]) -> bytes:
    """Pickle `value`, including the code of the user modules that `identities` depend on."""
    from ray import cloudpickle

    # The attributes that any component uses, by module name; "*" stands for all of them.
    used_attributes: dict[str, set[str]] = {}
    for identity in identities:
        for name, attributes in identity.read.items():
            used_attributes[name] = used_attributes.get(name, set()) | attributes
        # `identity.homes` names the modules that define the functions and classes in use.
        # Cloudpickle already pickles those of `__main__` by value.
        for name in identity.homes:
            module = sys.modules.get(name)
            if module and name != "__main__" and not modules.is_installed_module(vars(module)):
                cloudpickle.register_pickle_by_value(module)
    stream = io.BytesIO()
    pickler = _pickler_class()(stream, used_attributes)
    pickler.dump(value)
    return stream.getvalue()


@lru_cache(maxsize=1)
def _pickler_class() -> Any:
    """Define the pickler on first use, because its base class requires importing Ray."""
    from ray import cloudpickle

    class ModulePickler(cloudpickle.Pickler):
        """A pickler that serializes a user's module as only the attributes that custom code uses.

        Modules that import each other are supported.
        """

        def __init__(self, stream: io.BytesIO, read: Mapping[str, set[str]]) -> None:
            super().__init__(stream)
            self.read = read  # The attributes to send, by module name

        def reducer_override(self, value: Any) -> Any:
            # Only the user's own Python modules need special treatment.
            if (
                not isinstance(value, ModuleType)
                or modules.is_installed_module(vars(value))
                or modules.compiled_module_hash(value)
            ):
                return super().reducer_override(value)
            used_names = self.read.get(value.__name__, {"*"})
            if "*" in used_names:
                used_names = set(vars(value))
            state = {
                name: attribute
                for name, attribute in vars(value).items()
                if name in _SENT_SPECIAL_ATTRIBUTES
                or (name in used_names and not name.startswith("__"))
            }
            # Pickle creates the empty module first and fills it later, which allows import cycles.
            # The tuple is (constructor, arguments, state, list items, dict items, state setter).
            return ModuleType, (value.__name__,), state, None, None, _fill

    return ModulePickler


def _fill(module: ModuleType, names: Mapping[str, Any]) -> None:
    vars(module).update(names)
