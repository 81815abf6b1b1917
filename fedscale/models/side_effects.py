"""What a user's code keeps from call to call outside of parameters, buffers and payloads.

Every worker has its own copy of it, and a resumed run begins without: results depend on both. What
is worked out once and stays (a mask, a table by size) changes nothing and is no state.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

LIBRARIES = {"builtins", "fedscale", "pydantic", "timm", "torch", "torchvision", "typing"}
"""Packages whose classes keep nothing that matters."""
MOST = 1_000
"""Items of a list or dictionary, and numbers of an array, that are compared at most."""
DEEP = 4
"""How far values inside of values are compared."""
OF_TORCH = {*vars(nn.Module())}
CODE = type | FunctionType | MethodType | ModuleType | nn.Module | nn.Parameter | property
Kept = dict[str, Any]


def of_network(module: nn.Module) -> Kept:
    """Return what a network keeps beside its parameters and buffers, by name."""
    kept: Kept = {}
    kinds: dict[type, None] = {}
    for name, each in module.named_modules():
        kinds |= dict.fromkeys(type(each).__mro__)
        start = f"self.{name}." if name else "self."
        attributes = {k: v for k, v in vars(each).items() if k not in OF_TORCH}
        kept |= {f"{start}{key}": _copied(value) for key, value in attributes.items()}
    return kept | _of_classes(kinds)


def unheld(module: nn.Module) -> list[str]:
    """Return the names of what has weights to train that are no parameters of the network.

    Such are layers in a plain list, and tensors that are no `nn.Parameter`.
    """
    known = {id(value) for value in module.parameters()}
    names = []
    for name, each in module.named_modules():
        start = f"self.{name}." if name else "self."
        for key, value in vars(each).items():
            if key not in OF_TORCH and any(id(w) not in known for w in _weights(value)):
                names.append(f"{start}{key}")
    return names


def _weights(value: Any, deep: int = 0) -> Iterator[Tensor]:
    """Yield the tensors in a value, or in what it holds, that were made to be trained."""
    if isinstance(value, nn.Module):
        value = [*value.parameters()]
    if isinstance(value, Tensor):
        if value.is_leaf and value.requires_grad:
            yield value
    elif isinstance(value, Mapping | list | tuple) and deep < DEEP:
        items = [*(value.values() if isinstance(value, Mapping) else value)][:MOST]
        for each in items:
            yield from _weights(each, deep + 1)


def of_part(part: Any) -> Kept:
    """Return what a part keeps, its classes and the globals of its methods, by name."""
    attributes = {**vars(part), **(part.__pydantic_private__ or {})}
    own = {f"self.{key}": _copied(value) for key, value in attributes.items()}
    return own | _of_classes(type(part).__mro__)


def _of_classes(kinds: Any) -> Kept:
    """Return what classes and the global names in their methods hold."""
    kept: Kept = {}
    for kind in kinds:
        if kind.__module__.partition(".")[0] in LIBRARIES:
            continue
        for key, value in vars(kind).items():
            inner = getattr(value, "__func__", value)
            if isinstance(inner, FunctionType):
                for name in _names(inner.__code__):
                    used = inner.__globals__.get(name)
                    if not isinstance(used, CODE) and used is not None:
                        kept[name] = _copied(used)
            elif not key.startswith(("__", "model_", "_abc")) and not isinstance(value, CODE):
                kept[f"{kind.__name__}.{key}"] = _copied(value)
    return kept


def _names(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names(constant)


def _copied(value: Any, deep: int = 0) -> Any:
    """Return a value for `differs`, which later changes do not reach."""
    if isinstance(value, bool | int | float | str | bytes | complex | None):
        return value
    if isinstance(value, CODE) or deep == DEEP:
        return None
    if isinstance(value, Tensor | np.ndarray | np.generic):
        return _numbers(value)
    if isinstance(value, np.random.Generator):
        return _copied(value.bit_generator.state, deep)
    if isinstance(value, random.Random | np.random.RandomState | torch.Generator):
        get = getattr(value, "getstate", None) or value.get_state  # type: ignore[union-attr]
        return repr(get())
    if isinstance(value, Mapping):
        items = [*value.items()][:MOST]
        return {_key(key): _copied(each, deep + 1) for key, each in items}
    if isinstance(value, Sequence | set | frozenset) or hasattr(value, "popleft"):
        last = [*value][-MOST:]
        some = [] if isinstance(value, set | frozenset) else last
        return [len(value), *(_copied(each, deep + 1) for each in some)]
    if type(value).__module__ == "itertools":
        return repr(value)
    return {k: _copied(v, deep + 1) for k, v in getattr(value, "__dict__", {}).items()}


def _key(key: Any) -> Any:
    return key if isinstance(key, bool | int | float | str | tuple) else repr(key)


def _numbers(value: Any) -> Any:
    """Return the shape of an array and some of its numbers."""
    try:
        if isinstance(value, Tensor):
            value = value.detach().cpu().float().numpy()
        flat = np.asarray(value).reshape(-1)
        some = flat[:: max(1, len(flat) // MOST)].astype(np.float64)
        return np.append(some, flat.sum(dtype=np.float64)), np.shape(value)
    except (TypeError, ValueError, RuntimeError):  # no numbers, or of many clients at once
        return None


def differs(old: Any, new: Any) -> bool:
    """Whether something has changed: not where it is new, or of another size."""
    if old is None or new is None or type(old) is not type(new):
        return False
    if isinstance(old, dict):
        return any(differs(value, new[key]) for key, value in old.items() if key in new)
    if isinstance(old, list):
        return len(old) != len(new) or old[0] != new[0] or any(map(differs, old[1:], new[1:]))
    if isinstance(old, tuple):
        (a, before), (b, after) = old, new
        return before == after and bool(np.linalg.norm(a - b) > 1e-4 * np.linalg.norm(a))
    return bool(old != new) and not (old != old and new != new)


def changed(before: Kept, after: Kept) -> list[str]:
    """Return the names of what has changed."""
    return [name for name, old in before.items() if differs(old, after.get(name))]


def remembers(module: nn.Module, call: Callable[[Tensor], Tensor], x: Tensor) -> list[str]:
    """Return the names of what a network keeps and what its results may depend on.

    Args:
        module: the network.
        call: computes the same for the same samples, if the network keeps nothing.
        x: samples (B, …).
    """
    first, before = call(x), of_network(module)
    call(x)
    after = of_network(module)
    if counted := changed(before, after):
        return counted
    call(x.flip(0))
    last = changed(after, of_network(module))
    return last if last and not torch.allclose(first, call(x), rtol=1e-3, atol=1e-5) else []


class Watch:
    """Notes what parts of a user's keep from call to call."""

    def __init__(self) -> None:
        """Begin without having seen any."""
        self.before: dict[type, Kept] = {}
        self.times: Counter[tuple[type, str]] = Counter()

    def look(self, part: Any) -> None:
        """Compare a part with how it was when it was looked at before."""
        if part.origin is None:
            return
        kind, now = type(part), of_part(part)
        for name in changed(self.before.get(kind, {}), now):
            # A flag or a first value changes once; an entry of a memo never does.
            self.times[kind, name] += 1 + isinstance(now[name], dict)
        self.before[kind] = now

    def remarks(self, parts: Iterable[Any]) -> list[str]:
        """Return what a run's warnings say of its parts."""
        texts = []
        for part in parts:
            self.look(part)
            names = [k for (kind, k), n in self.times.items() if kind is type(part) and n > 1]
            texts += [
                f"{part.as_setting}: {name} changes from call to call, so "
                "results depend on the number of workers; keep it in the payload, as kept.NAME"
                for name in names
            ]
        return texts
