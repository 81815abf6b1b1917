"""Read what an `Algorithm` class declares: its settings, hooks, exchanges and protocol.

The first part of this file lets a class declare a setting without a type annotation. The functions
of the second part inspect a subclass of `Algorithm`.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import lru_cache
from itertools import pairwise
from types import CodeType
from typing import TYPE_CHECKING, Any, cast

from pydantic import BaseModel

from fedscale.core.introspection import bytecode, signatures
from fedscale.core.introspection.classes import is_builtin_class
from fedscale.core.introspection.instructions import disassemble, unknown_instruction

if TYPE_CHECKING:
    from pydantic._internal._model_construction import ModelMetaclass
else:
    ModelMetaclass = type(BaseModel)

PROTOCOLS = {"server": "fedavg", "gossip": "dpsgd", "push_sum": "sgp", "fedbuff": "fedbuff"}
"""For each `protocol` that a class may declare, the built-in method that gives its defaults."""


def cached[Function: Callable[..., Any]](function: Function) -> Function:
    """Apply `lru_cache`, but keep the function's signature for type checkers."""
    return cast(Function, lru_cache(64)(function))


class _ClassBody(dict[str, Any]):
    """The namespace in which a class body runs. It turns `mu = 0.1` into `mu: float = 0.1`.

    pydantic needs the annotation to make `mu` a setting. An explicit annotation wins.
    """

    def __init__(self, bases: tuple[type, ...]) -> None:
        super().__init__()
        self.inherited_class_vars: set[str] = set()
        self.inherited_fields: dict[str, Any] = {}
        for base in bases:
            self.inherited_class_vars.update(getattr(base, "__class_vars__", ()))
            self.inherited_fields.update(getattr(base, "model_fields", {}))

    def __setitem__(self, name: str, value: Any) -> None:
        super().__setitem__(name, value)
        is_scalar = type(value) in (bool, int, float, str)
        is_setting = (
            is_scalar and not name.startswith("_") and name not in self.inherited_class_vars
        )
        if not is_setting:
            return
        # A new default for an inherited setting keeps that setting's type and bounds, which
        # pydantic's `rebuild_annotation` returns. A new setting gets the type of its value.
        annotation = (
            self.inherited_fields[name].rebuild_annotation()
            if name in self.inherited_fields
            else type(value)
        )
        annotations = self.setdefault("__annotations__", {})
        annotations.setdefault(name, annotation)


class AlgorithmClass(ModelMetaclass):
    """The metaclass of `Algorithm`, under which a setting needs no annotation."""

    # A run's ID includes a hash of its custom classes. That hash uses pydantic's metaclass in place
    # of this one, so that run IDs do not depend on this code.
    _hashed_as = ModelMetaclass

    def __new__(
        cls, name: str, bases: tuple[type, ...], namespace: dict[str, Any], **kwargs: Any
    ) -> type:
        """Create the class, with the annotations of all its settings."""
        # pydantic ignores deferred annotations once `_ClassBody` has added any of its own.
        if deferred := signatures.deferred_annotations(namespace):
            annotations = namespace.get("__annotations__", {}) | deferred
            in_order = {key: annotations[key] for key in namespace if key in annotations}
            namespace["__annotations__"] = in_order | annotations
        return super().__new__(cls, name, bases, namespace, **kwargs)

    @classmethod
    def __prepare__(cls, *args: Any, **kwargs: Any) -> dict[str, Any]:
        # Python passes a new class's name and bases, and then runs the class body in the result.
        bases = args[1]
        return _ClassBody(bases)


def own_classes(algorithm_class: type) -> list[type]:
    """Return an algorithm's class and its bases, except for `Algorithm` and what that inherits."""
    # `Algorithm` cannot be imported here, because its module imports this one. It sets the class
    # attribute `slot = "algorithm"`, which its subclasses only inherit. It is therefore the first
    # class in the method resolution order that has `slot` in its own namespace.
    algorithm_base = next(cls for cls in algorithm_class.__mro__ if "slot" in vars(cls))
    return [cls for cls in algorithm_class.__mro__ if cls not in algorithm_base.__mro__]


@cached
def referenced_names(algorithm_class: type, skip: str = "") -> frozenset[str]:
    """Return the attribute and global names in an algorithm's methods and the functions they call.

    For example, a method that contains `torch.zeros(client.exchange)` contributes "torch", "zeros"
    and "exchange". The names of arguments and local variables, such as `client`, are not included.
    The methods named `skip` are left out.
    """
    namespaces = [vars(cls) for cls in own_classes(algorithm_class)]
    members = [member for names in namespaces for name, member in names.items() if name != skip]
    codes = [function.__code__ for function in bytecode.reachable_functions(members, classes=())]
    return frozenset(name for code in codes for name in bytecode.referenced_names(code))


@cached
def has_own_loop(algorithm_class: type) -> bool:
    """Return whether `client_update` computes gradients, and certainly never calls `client.train`.

    If this is unclear, the result is False, and the engine finds out when the hook runs.
    """
    classes = own_classes(algorithm_class)
    hooks = [vars(cls)["client_update"] for cls in classes if "client_update" in vars(cls)]
    codes = [function.__code__ for function in bytecode.reachable_functions(hooks[:1], classes)]
    names = {name for code in codes for name in bytecode.referenced_names(code)}
    computes_gradients = not names.isdisjoint({"backward", "grad"})
    may_delegate = "client_update" in names or any(map(_may_call_train, codes))
    return computes_gradients and not may_delegate


def _may_call_train(code: CodeType) -> bool:
    """Return whether code uses the name "train" other than in a module's `train()`."""
    for current, following in pairwise(disassemble(code)):
        if isinstance(current.argval, CodeType) and _may_call_train(current.argval):
            return True
        is_call_without_arguments = following.opname == "CALL" and not following.arg
        if current.argval == "train" and not is_call_without_arguments:
            return True
    return bool(unknown_instruction(code))


def ignores_message(algorithm_class: type, name: str) -> bool:
    """Return whether the client's hook `name` certainly never changes its `message` argument.

    The engine can then pass the hook the model's tensors without copying them. The test is
    conservative: an overridden hook passes only if its code ignores that argument entirely.
    """
    hook = getattr(algorithm_class, name)
    is_overridden = any(name in vars(cls) for cls in own_classes(algorithm_class))
    if not is_overridden:
        return True  # The default hooks never change it.
    if not inspect.isfunction(hook):
        return False
    code = hook.__code__
    if code.co_argcount != 3:  # (self, client, message)
        return False
    if unknown_instruction(code):
        return False
    message_name = code.co_varnames[2]
    used_names = {item.argval for item in disassemble(code) if isinstance(item.argval, str)}
    # The hook must use neither the argument nor a built-in function that can reach it indirectly.
    return used_names.isdisjoint({message_name, "locals", "vars", "eval", "breakpoint"})


def protocol(algorithm_class: type) -> Any:
    """Return the protocol that a class declares, such as "gossip", or "" if it declares none."""
    # pydantic turns `protocol: str = "gossip"` into a field, and removes the class attribute.
    field = getattr(algorithm_class, "model_fields", {}).get("protocol")
    return field.default if field else getattr(algorithm_class, "protocol", "")


def exchanges(algorithm: Any) -> Any:
    """Return how often the engine repeats the hooks of `algorithm` in each round.

    A run without an algorithm passes None, and has one exchange per round.
    """
    return getattr(algorithm, "exchanges", 1)


def warnings(algorithm_class: type, run: Any) -> list[str]:
    """Return a warning for each declaration that is not applied."""
    if not _has_unapplied_preset(algorithm_class, run):
        return []
    class_name = algorithm_class.__name__
    return [f'{class_name}.preset is not applied; also declare protocol = "server" or "gossip"']


def _has_unapplied_preset(algorithm_class: type, run: Any) -> bool:
    """Return whether a user's class has a `preset` that is ignored, although it would matter.

    A preset is a dict of default settings, such as {"graph.name": "ring"}. That of a user's class
    is ignored unless the class also declares a protocol. This matters only if the run has another
    value for one of these settings.
    """
    preset = _user_preset(algorithm_class)
    if not isinstance(preset, dict) or protocol(algorithm_class):
        return False
    settings = run.flat()  # This dict has the same dotted keys as a preset.
    return any(
        key in settings and str(settings[key]) != str(value) for key, value in preset.items()
    )


def _user_preset(algorithm_class: type) -> Any:
    """Return the `preset` that a user's class defines or inherits from another one, or None."""
    for cls in own_classes(algorithm_class):
        if not is_builtin_class(cls) and "preset" in vars(cls):
            return vars(cls)["preset"]
    return None
