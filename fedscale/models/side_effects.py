"""Detects hidden state, such as counters or globals, that custom code keeps between calls.

Each worker has its own copy of such state and checkpoints omit it, so results would depend on the
number of workers and on resuming. Values that are computed once and cached are not reported.

The detection copies the variables into a snapshot after each call, and compares the snapshots.
`find_hidden_state` does this for a model, and `StateWatcher` for components such as optimizers.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from types import FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fedscale.core.introspection.bytecode import referenced_names

LIBRARIES = {"builtins", "fedscale", "pydantic", "timm", "torch", "torchvision", "typing"}
"""Packages whose classes are not inspected for hidden state."""
MAX_ITEMS = 1_000
"""Limit on the number of items compared per container or array."""
MAX_DEPTH = 4
"""Maximum nesting depth to which values are compared."""
MODULE_ATTRIBUTES = {*vars(nn.Module())}
"""The attributes that PyTorch gives every module."""
CODE = type | FunctionType | MethodType | ModuleType | nn.Module | nn.Parameter | property
"""Types that define a model or component, and so do not count as hidden state."""
Snapshot = dict[str, Any]
"""Size-limited copies of variables, by name."""
_TOLERANCE = 1e-4
"""Relative change of an array that is attributed to rounding."""
_CHANGES_TO_WARN = 2
"""The number of changes at which a component's variable is reported."""


def snapshot_model(module: nn.Module) -> Snapshot:
    """Copy a model's variables other than parameters and buffers, to detect later changes."""
    classes = dict.fromkeys(base for layer in module.modules() for base in type(layer).__mro__)
    snapshot = {name: _snapshot(value) for name, value in _plain_attributes(module)}
    return snapshot | _snapshot_classes(classes)


def _plain_attributes(module: nn.Module) -> Iterator[tuple[str, Any]]:
    """Yield each layer's own Python attributes, with names such as "self.encoder.counter"."""
    for path, layer in module.named_modules(prefix="self"):
        for name, value in vars(layer).items():
            if name not in MODULE_ATTRIBUTES:
                yield f"{path}.{name}", value


def find_unregistered_weights(module: nn.Module) -> list[str]:
    """Return the attributes that hold trainable tensors missing from `module.parameters()`.

    Examples are layers in a plain list and tensors that are not wrapped in `nn.Parameter`.
    """
    registered = {id(value) for value in module.parameters()}
    return [
        name
        for name, value in _plain_attributes(module)
        if any(id(tensor) not in registered for tensor in _trainable_tensors(value))
    ]


def _trainable_tensors(value: Any, depth: int = 0) -> Iterator[Tensor]:
    """Yield the leaf tensors that require gradients in a possibly nested value."""
    if isinstance(value, nn.Module):
        value = [*value.parameters()]
    if isinstance(value, Tensor):
        if value.is_leaf and value.requires_grad:
            yield value
    elif isinstance(value, Mapping | list | tuple) and depth < MAX_DEPTH:
        items = value.values() if isinstance(value, Mapping) else value
        for item in list(items)[:MAX_ITEMS]:
            yield from _trainable_tensors(item, depth + 1)


def snapshot_component(part: Any) -> Snapshot:
    """Copy the variables of a user's component, such as an optimizer, to detect later changes.

    This covers its instance and class attributes and the global variables that its methods use.
    """
    # A component is a Pydantic model, which stores its private attributes separately.
    attributes = {**vars(part), **(part.__pydantic_private__ or {})}
    snapshot = {f"self.{key}": _snapshot(value) for key, value in attributes.items()}
    return snapshot | _snapshot_classes(type(part).__mro__)


def _snapshot_classes(classes: Iterable[type]) -> Snapshot:
    """Copy class attributes and the globals that methods use, to detect later changes to them."""
    snapshot: Snapshot = {}
    for cls in classes:
        if cls.__module__.partition(".")[0] in LIBRARIES:
            continue
        for name, value in vars(cls).items():
            # `classmethod` and `staticmethod` keep the function that they wrap in `__func__`.
            unwrapped = getattr(value, "__func__", value)
            if isinstance(unwrapped, FunctionType):
                snapshot.update(_snapshot_globals(unwrapped))
                continue
            # These prefixes belong to Python, Pydantic and `abc`.
            is_internal = name.startswith(("__", "model_", "_abc"))
            if not is_internal and not isinstance(value, CODE):
                snapshot[f"{cls.__name__}.{name}"] = _snapshot(value)
    return snapshot


def _snapshot_globals(function: FunctionType) -> Snapshot:
    """Copy the global variables that a function uses."""
    snapshot: Snapshot = {}
    # `referenced_names` also yields the names of attributes, for which `get` returns None.
    for name in referenced_names(function.__code__):
        value = function.__globals__.get(name)
        if not isinstance(value, CODE) and value is not None:
            snapshot[name] = _snapshot(value)
    return snapshot


def _snapshot(value: Any, depth: int = 0) -> Any:
    """Return a size-limited copy of a value, so that a later change to it can be detected.

    The type of the copy tells `differs` how to compare it:

    - A number or string is copied as it is, and the state of a generator may become a string.
    - A mapping or an object becomes a dict with the copies of its items or attributes.
    - A sequence becomes the list [length, copies of its last items…], and a set becomes [length].
    - An array becomes the tuple (summary of its values, shape).
    - A value that is not compared becomes None.
    """
    if isinstance(value, bool | int | float | str | bytes | complex | None):
        return value
    if isinstance(value, CODE) or depth == MAX_DEPTH:
        return None
    if isinstance(value, Tensor | np.ndarray | np.generic):
        return _summarize_array(value)
    if isinstance(value, np.random.Generator):
        return _snapshot(value.bit_generator.state, depth)
    if isinstance(value, random.Random | np.random.RandomState | torch.Generator):
        # Python's generator has `getstate`, and those of NumPy and PyTorch have `get_state`.
        get = getattr(value, "getstate", None) or value.get_state  # type: ignore[union-attr]
        return repr(get())
    if isinstance(value, Mapping):
        items = [*value.items()][:MAX_ITEMS]
        return {_key(key): _snapshot(item, depth + 1) for key, item in items}
    if isinstance(value, set | frozenset):  # without an order, only the size can be compared
        return [len(value)]
    if isinstance(value, Sequence) or hasattr(value, "popleft"):  # `popleft` marks a deque
        last_items = list(value)[-MAX_ITEMS:]
        return [len(value), *(_snapshot(item, depth + 1) for item in last_items)]
    if type(value).__module__ == "itertools":  # the repr of `itertools.count` shows its position
        return repr(value)
    attributes = getattr(value, "__dict__", {})
    return {name: _snapshot(attribute, depth + 1) for name, attribute in attributes.items()}


def _key(key: Any) -> Any:
    """Return a mapping's key as it is stored in a snapshot, where objects become their repr."""
    return key if isinstance(key, bool | int | float | str | tuple) else repr(key)


def _summarize_array(value: Any) -> Any:
    """Return (summary, shape), where the summary is a subsample of the values and their sum."""
    try:
        if isinstance(value, Tensor):
            value = value.detach().cpu().float().numpy()
        flat = np.asarray(value).reshape(-1)
        stride = max(1, len(flat) // MAX_ITEMS)
        sample = flat[::stride].astype(np.float64)
        return np.append(sample, flat.sum(dtype=np.float64)), np.shape(value)
    except TypeError, ValueError, RuntimeError:  # not numeric, or a tensor inside vmap
        return None


def differs(old: Any, new: Any) -> bool:
    """Return whether a variable's value changed between two snapshots taken by `_snapshot`.

    Lazy initialization and caching must not be reported. Therefore, replacing None, changing a
    value's type, adding a dictionary key and resizing an array do not count as changes.
    """
    if old is None or new is None or type(old) is not type(new):
        return False
    if isinstance(old, dict):  # a mapping or an object
        return any(differs(value, new[key]) for key, value in old.items() if key in new)
    if isinstance(old, list):  # a container's length, followed by its last items
        is_resized = len(old) != len(new) or old[0] != new[0]
        return is_resized or any(map(differs, old[1:], new[1:]))
    if isinstance(old, tuple):  # an array's summary
        old_values, old_shape = old
        new_values, new_shape = new
        if old_shape != new_shape:
            return False
        change = np.linalg.norm(old_values - new_values)
        return bool(change > _TOLERANCE * np.linalg.norm(old_values))
    both_nan = old != old and new != new  # Only NaN differs from itself.
    return bool(old != new) and not both_nan


def changed_names(before: Snapshot, after: Snapshot) -> list[str]:
    """Return the names of the variables that differ between two snapshots."""
    return [name for name, old in before.items() if differs(old, after.get(name))]


def find_hidden_state(module: nn.Module, call: Callable[[Tensor], Tensor], x: Tensor) -> list[str]:
    """Return the names of variables that change between forward passes and may affect the output.

    Args:
        module: the model.
        call: a forward pass that is deterministic unless the model keeps state.
        x: a batch of samples.
    """
    first_output = call(x)  # this pass may fill caches
    before = snapshot_model(module)
    call(x)
    after = snapshot_model(module)
    if changed := changed_names(before, after):
        return changed
    # Repeating the same batch does not change a variable that depends only on the input, such as a
    # stored activation. The reversed batch serves as another input, which does change it. Such a
    # variable is reported only if the output for the original batch is different afterwards.
    call(x.flip(0))
    changed = changed_names(after, snapshot_model(module))
    if changed and not torch.allclose(first_output, call(x), rtol=1e-3, atol=1e-5):
        return changed
    return []


class StateWatcher:
    """Tracks the variables that custom components modify between calls."""

    def __init__(self) -> None:
        """Create a watcher that has not yet recorded the variables of any custom component."""
        self.before: dict[type, Snapshot] = {}
        """The latest snapshot of each component, by its class."""
        self.times: Counter[tuple[type, str]] = Counter()
        """The number of changes of each variable, by (component class, variable name)."""

    def look(self, part: Any) -> None:
        """Record which variables of the custom component `part` changed since the last call."""
        if part.origin is None:  # a built-in component
            return
        component_class = type(part)
        now = snapshot_component(part)
        for name in changed_names(self.before.get(component_class, {}), now):
            if isinstance(now[name], dict):
                # The variable is a mapping or an object. Initializing it only adds keys, which
                # `differs` ignores, so its first change is already enough for a warning.
                self.times[component_class, name] += _CHANGES_TO_WARN
            else:
                # Any other variable may change once, when it is initialized lazily.
                self.times[component_class, name] += 1
        self.before[component_class] = now

    def remarks(self, parts: Iterable[Any]) -> list[str]:
        """Return a warning for each variable that a custom component modifies between calls.

        Such state is neither shared between workers nor saved in checkpoints.
        """
        texts = []
        for part in parts:
            self.look(part)
            names = [
                name
                for (component_class, name), changes in self.times.items()
                if component_class is type(part) and changes >= _CHANGES_TO_WARN
            ]
            # `as_setting` names the component as a setting. The payload is the dict of a client's
            # tensors, which checkpoints save. Its entries named `kept.*` are not sent to others.
            texts += [
                f"{part.as_setting}: {name} changes from call to call, so "
                "results depend on the number of workers; store it in the payload as kept.NAME"
                for name in names
            ]
        return texts
