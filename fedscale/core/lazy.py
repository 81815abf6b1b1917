"""Lazy imports of PyTorch, networkx and SciPy, so that planning a sweep loads none of them.

Component definitions and the orchestrator import `torch`, `F` and `nx` from here. Modules that only
workers use import those libraries directly. Reports import `special` from here.
"""

from __future__ import annotations

import atexit
import gc
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import wraps
from importlib import import_module
from typing import TYPE_CHECKING, Any


@contextmanager
def quick_imports() -> Iterator[None]:
    """Pause the garbage collector while the `with` block imports large packages.

    This shortens a run's start-up by a fifth. If anything was imported, `gc.freeze()` then excludes
    the existing objects from later collections.
    """
    was_enabled = gc.isenabled()
    module_count = len(sys.modules)
    gc.disable()
    try:
        yield
    finally:
        if len(sys.modules) > module_count:  # freezing on every call would leak garbage
            gc.freeze()
        if was_enabled:
            gc.enable()


@atexit.register
def _unfreeze_for_triton() -> None:
    """Let Python free Triton's frozen objects at exit, or Triton prints a report of their leaks."""
    if "triton" in sys.modules:
        gc.unfreeze()


class _Lazy:
    """Proxy that imports a module on first attribute access."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        with quick_imports():
            module = import_module(self._name)
        value = getattr(module, name)
        self.__dict__[name] = value  # later accesses bypass `__getattr__`
        return value


if TYPE_CHECKING:
    import networkx as nx
    import torch
    import torch.nn.functional as F
    from scipy import special
else:
    torch = _Lazy("torch")
    F = _Lazy("torch.nn.functional")
    nx = _Lazy("networkx")
    special = _Lazy("scipy.special")


def no_grad[Function: Callable[..., Any]](function: Function) -> Function:
    """Decorate a function with `torch.no_grad`, without importing PyTorch until it is called."""

    @wraps(function)
    def inner(*args: Any, **options: Any) -> Any:
        with torch.no_grad():
            return function(*args, **options)

    return inner  # type: ignore[return-value]


def with_float32_default[Function: Callable[..., Any]](function: Function) -> Function:
    """Decorate a function to run in PyTorch's default modes, whatever its caller has set.

    The default dtype is float32, the default device is the CPU, gradients are enabled, and
    inference mode and autocast are off.
    """

    @wraps(function)
    def inner(*args: Any, **options: Any) -> Any:
        if "torch" not in sys.modules:  # the caller cannot have changed any mode
            return function(*args, **options)
        previous_dtype = torch.get_default_dtype()
        torch.set_default_dtype(torch.float32)
        try:
            with torch.inference_mode(mode=False), torch.enable_grad(), ExitStack() as modes:
                for device in filter(torch.is_autocast_enabled, ("cpu", "cuda")):
                    modes.enter_context(torch.autocast(device, enabled=False))
                if torch.get_default_device().type != "cpu":
                    modes.enter_context(torch.device("cpu"))
                return function(*args, **options)
        finally:
            torch.set_default_dtype(previous_dtype)

    return inner  # type: ignore[return-value]
