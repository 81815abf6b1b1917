"""Send configurations with custom components to worker processes.

User code is pickled by value, so other machines need none of the source files. Modules that are
imported inside functions are sent too, and registered in the worker's `sys.modules`.

`reduce_by_value` runs in the sending process, and `restore_by_value` in the receiving one. The code
to send is known from each custom component's `Identity`, which is the result of analysing its code.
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

from fedscale.core.part import ConfigError, Part
from fedscale.identity import modules
from fedscale.identity.fingerprint import Identity, identify
from fedscale.identity.walk import PROCESS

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
    # `PROCESS` is a random ID of the current process. It tells the receiver who sent the pickle.
    return restore_by_value, (ticket, PROCESS, folders, content)


def restore_by_value(ticket: str, process: str, folders: Sequence[str], content: bytes) -> Any:
    """Unpickle a configuration that was serialized together with its custom components' code.

    If this process already has the configuration with the unique ID `ticket`, it is reused.
    `process` is the ID of the sender, `folders` its `sys.path`, and `content` the pickle.
    """
    if ticket in _instances:
        return _instances[ticket]
    # If this process is on the sender's machine, the sender's folders let it import the modules
    # that were not pickled, such as compiled and dynamically imported ones.
    sys.path += [folder for folder in folders if folder not in sys.path and os.path.isdir(folder)]
    late_imports, cls, state = pickle.loads(content)
    # A process may also load a pickle that it wrote itself, and then keeps its original modules.
    if process != PROCESS:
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
        # Workers can import built-in components, whose `origin` is None, and those of installed
        # packages. Skipping them also avoids importing Ray.
        is_built_in_or_installed = part.origin is None or part.origin.installed
        if is_built_in_or_installed:
            continue
        identity = identify(type(part))
        setting = part.as_setting  # For example, "merge.name=file.py:Rule".
        # `identity.compiled` names the user's extension modules that the component needs.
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
    # A value that the code analysis could not hash, such as an open file, is the likely cause.
    # `identity.strange` maps the name of each variable with such a value to a description of it.
    unhashable = list(identity.strange.items())
    if not unhashable:
        return first_line
    variable, description = unhashable[-1]
    return f"in {variable}, {description}"


def _dumps(value: Any, identities: Sequence[Identity]) -> bytes:
    """Pickle `value`, including the code of the user modules that `identities` depend on."""
    _register_modules_by_value(identities)
    stream = io.BytesIO()
    pickler = _pickler_class()(stream, _used_attributes(identities))
    pickler.dump(value)
    return stream.getvalue()


def _register_modules_by_value(identities: Sequence[Identity]) -> None:
    """Make cloudpickle store the code of the user's functions and classes, not just their names."""
    from ray import cloudpickle

    for identity in identities:
        # `identity.homes` names the modules that define the functions and classes in use.
        for name in identity.homes:
            if name == "__main__":  # Cloudpickle always stores the code of this module.
                continue
            module = sys.modules.get(name)
            if module and not modules.is_installed_module(vars(module)):
                cloudpickle.register_pickle_by_value(module)


def _used_attributes(identities: Sequence[Identity]) -> dict[str, set[str]]:
    """Return the names of the attributes that any of the components reads, by module name.

    The name "*" stands for all attributes of a module.
    """
    used: dict[str, set[str]] = {}
    for identity in identities:
        for module_name, attributes in identity.read.items():
            used[module_name] = used.get(module_name, set()) | attributes
    return used


_SENT_SPECIAL_ATTRIBUTES = {"__doc__", "__file__", "__name__", "__package__", "__path__"}
"""The only special attributes that are sent with a user's module."""


@lru_cache(maxsize=1)
def _pickler_class() -> Any:
    """Define the pickler on first use, because its base class requires importing Ray."""
    from ray import cloudpickle

    class ModulePickler(cloudpickle.Pickler):
        """A pickler that serializes a user's module as only the attributes that custom code uses.

        Modules that import each other are supported.
        """

        def __init__(self, stream: io.BytesIO, used_attributes: Mapping[str, set[str]]) -> None:
            super().__init__(stream)
            self.used_attributes = used_attributes

        def reducer_override(self, value: Any) -> Any:
            is_user_python_module = (
                isinstance(value, ModuleType)
                and not modules.is_installed_module(vars(value))
                and not modules.compiled_module_hash(value)  # It is None unless compiled.
            )
            if not is_user_python_module:
                return super().reducer_override(value)
            # A module for which the analysis has recorded nothing is sent whole.
            used_names = self.used_attributes.get(value.__name__, {"*"})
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
