"""Read what an `Algorithm` class declares: its settings, hooks, exchanges and protocol.

Classes from earlier releases may use `select`, `metrics`, `exchanges` and `protocol` for members of
their own, which keep their meaning.

In the functions here, `kind` is a subclass of `Algorithm`. Its hooks are the methods that fedscale
calls, and its exchanges are the repetitions of these calls within a round. To tell a declaration
from an unrelated member of the same name, the functions inspect the bytecode of the class's
methods: a class that reads `self.protocol`, for example, uses that name for its own purposes.
"""

from __future__ import annotations

import dis
import inspect
import sys
from collections.abc import Callable
from functools import lru_cache
from itertools import pairwise
from typing import TYPE_CHECKING, Any, TypeVar, cast

from pydantic import BaseModel

from fedscale._bytecode import code_objects
from fedscale.compat.decorators import package_of
from fedscale.compat.members import is_builtin_class, names_used

if TYPE_CHECKING:
    from pydantic._internal._model_construction import ModelMetaclass
else:
    ModelMetaclass = type(BaseModel)

LATER_HOOKS = {"select": ("server", "candidates"), "metrics": ("client", "model", "loader")}
"""The hooks that were added in later releases, with their arguments. An older class may use their
names for a helper or a setting."""
PROTOCOLS = {"server": "fedavg", "gossip": "dpsgd", "push_sum": "sgp", "fedbuff": "fedbuff"}
"""For each `protocol` that a class may declare, the built-in method that gives its defaults."""
Function = TypeVar("Function", bound=Callable[..., Any])


def _cached(function: Function) -> Function:
    """Apply `lru_cache`, but keep the function's signature for type checkers."""
    return cast(Function, lru_cache(64)(function))


class _ClassBody(dict[str, Any]):
    """The namespace in which a class body runs. It turns `mu = 0.1` into `mu: float = 0.1`.

    pydantic needs the annotation to make `mu` a setting. An explicit annotation wins.
    """

    def __init__(self, bases: tuple[type, ...]) -> None:
        super().__init__()
        self.constants: set[str] = set()  # the inherited `ClassVar` names, such as "key"
        self.fields: dict[str, Any] = {}  # the inherited settings
        for base in bases:
            self.constants.update(getattr(base, "__class_vars__", ()))
            self.fields.update(getattr(base, "model_fields", {}))

    def __setitem__(self, name: str, value: Any) -> None:
        super().__setitem__(name, value)
        is_setting = type(value) in (bool, int, float, str) and not name.startswith("_")
        if not is_setting or name in self.constants:
            return
        # A new default for an inherited setting keeps that setting's type and bounds.
        annotation = self.fields[name].rebuild_annotation() if name in self.fields else type(value)
        annotations = self.setdefault("__annotations__", {})
        annotations.setdefault(name, annotation)


class AlgorithmClass(ModelMetaclass):
    """The metaclass of `Algorithm`, under which a setting needs no annotation."""

    _hashed_as = ModelMetaclass  # Run IDs do not depend on this metaclass.

    @classmethod
    def __prepare__(cls, *args: Any, **kwargs: Any) -> dict[str, Any]:
        bases = args[1]  # Python passes the new class's name and its bases.
        return _ClassBody(bases)


class LaterHook:
    """A default hook that is hidden from pydantic, so that a setting may have the same name.

    pydantic looks up each new setting on the base classes, and would warn that one named `metrics`
    shadows `Algorithm.metrics`. That lookup is the same as in `fs.Algorithm.metrics(self, ...)`,
    which must keep working, so `__get__` tells the two apart by the calling package.
    """

    def __init__(self, function: Any) -> None:
        self.__func__ = function

    def __get__(self, instance: Any, kind: type) -> Any:
        if package_of(sys._getframe(1)) == "pydantic":
            raise AttributeError(self.__func__.__name__)
        return self.__func__.__get__(instance, kind)


def own_classes(kind: type) -> list[type]:
    """Return an algorithm's class and its bases, without `Algorithm` and the bases of that."""
    # `Algorithm` cannot be imported here, but it is the class that declares `slot`.
    algorithm = next(cls for cls in kind.__mro__ if "slot" in vars(cls))
    return [cls for cls in kind.__mro__ if cls not in algorithm.__mro__]


@_cached
def names(kind: type) -> frozenset[str]:
    """Return the attribute and global names that an algorithm's methods refer to."""
    return frozenset(name for cls in own_classes(kind) for name in names_used(cls))


@_cached
def attributes_read(kind: type) -> frozenset[str]:
    """Return expressions such as "server.client" that occur in an algorithm's methods."""
    expressions = set()
    codes = (code for cls in own_classes(kind) for code in code_objects(cls))
    for code in codes:
        # In bytecode, `a.b` is an instruction that loads `a`, followed by one that looks up `b`.
        for load, lookup in pairwise(dis.get_instructions(code)):
            loads_value = load.opname.startswith("LOAD_") and load.argval
            if loads_value and lookup.opname in ("LOAD_ATTR", "LOAD_METHOD"):
                owner = _operands(load)[-1]
                expressions.add(f"{owner}.{lookup.argval}")
    return frozenset(expressions)


def _operands(instruction: dis.Instruction) -> tuple[Any, ...]:
    """Return an instruction's operands. From Python 3.13, one instruction may load two names."""
    operand = instruction.argval
    return operand if isinstance(operand, tuple) else (operand,)


@_cached
def has_hook(kind: type, name: str) -> bool:
    """Return whether a class defines one of the `LATER_HOOKS`, and not a helper of that name."""
    definitions = (vars(cls)[name] for cls in own_classes(kind) if name in vars(cls))
    method = next(definitions, None)
    if not inspect.isfunction(method):
        return False
    arguments = tuple(inspect.signature(method).parameters)[1:]  # without `self`
    expected = LATER_HOOKS[name]
    if arguments == expected:
        return True
    if len(arguments) != len(expected):
        return False
    # A hook may name its arguments differently, but only a helper is called by the class itself.
    is_helper = f"self.{name}" in attributes_read(kind)
    return not is_helper


def ignores_message(kind: type, name: str) -> bool:
    """Return whether a client's hook certainly never changes the tensors of its message."""
    hook = getattr(kind, name)
    is_overridden = any(name in vars(cls) for cls in own_classes(kind))
    if not is_overridden:
        return True  # The default hooks never change it.
    if not inspect.isfunction(hook):
        return False
    code = hook.__code__
    if code.co_argcount != 3:  # (self, client, message)
        return False
    message_name = code.co_varnames[2]
    used_names = {
        operand
        for instruction in dis.get_instructions(code)
        for operand in _operands(instruction)
        if isinstance(operand, str)
    }
    # The hook must use neither the argument nor a built-in function that can reach it indirectly.
    return used_names.isdisjoint({message_name, "locals", "vars", "eval", "breakpoint"})


def reads_own_exchanges(kind: type) -> bool:
    """Return whether a class uses `self.exchanges` itself, so that the engine must ignore it."""
    # A class that reads `client.exchange`, the number of the current exchange, or that declares a
    # protocol relies on the engine to repeat its hooks. Any other class runs a loop of its own.
    expects_repeated_hooks = "exchange" in names(kind) or bool(protocol(kind))
    return "self.exchanges" in attributes_read(kind) and not expects_repeated_hooks


def exchanges(algorithm: Any) -> Any:
    """Return the number of exchanges per round that an algorithm declares; 1 if it is None."""
    if algorithm is None or reads_own_exchanges(type(algorithm)):
        return 1
    return getattr(algorithm, "exchanges", 1)


def warnings(kind: type, run: Any) -> list[str]:
    """Return a warning for each declaration that is not applied."""
    texts = []
    if reads_own_exchanges(kind):
        texts.append(
            f"{kind.__name__} reads self.exchanges but not client.exchange, so a round has one "
            "exchange; declare its protocol to repeat the hooks, or rename the setting"
        )
    # A user's `preset` of default settings applies only together with a declared protocol.
    namespaces = (vars(cls) for cls in own_classes(kind) if not is_builtin_class(cls))
    preset = next((namespace["preset"] for namespace in namespaces if "preset" in namespace), None)
    if isinstance(preset, dict) and not protocol(kind):
        settings = run.flat()  # by dotted key, such as "graph.name"
        run_differs = any(
            key in settings and str(settings[key]) != str(value) for key, value in preset.items()
        )
        if run_differs:
            texts.append(
                f"{kind.__name__}.preset is not applied; also declare "
                'protocol = "server" or "gossip"'
            )
    return texts


def protocol(kind: type) -> str:
    """Return the protocol that a class declares, or ""."""
    declared = getattr(kind, "protocol", "")
    # With an annotation, `protocol: str = "gossip"` is a pydantic field and no class attribute.
    field = getattr(kind, "model_fields", {}).get("protocol")
    if field is not None and field.default in [*PROTOCOLS]:
        declared = field.default
    if "self.protocol" in attributes_read(kind) or not isinstance(declared, str):
        return ""  # The class uses the name for a member of its own.
    return declared
