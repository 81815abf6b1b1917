"""Read what an `Algorithm` class declares: its settings, hooks, exchanges and protocol.

The first part of this file lets a class declare a setting without a type annotation. The functions
of the second part inspect a subclass of `Algorithm`.

Fedscale gives a meaning to the names `select`, `metrics`, `exchanges` and `protocol`. A class that
was written for an earlier release may use these names for purposes of its own, and must keep
working. The two uses can be told apart by who reads the name. In `protocol = "gossip"`, the class
normally leaves a declaration for fedscale to read. If one of its own methods reads `self.protocol`,
the value is taken for an ordinary attribute instead. The methods' bytecode shows what they read.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from functools import lru_cache
from itertools import pairwise, product
from typing import TYPE_CHECKING, Any, TypeVar, cast

from pydantic import BaseModel

from fedscale.core.introspection import bytecode, signatures
from fedscale.core.introspection.classes import bind, is_builtin_class, package_of
from fedscale.core.introspection.instructions import disassemble, unknown_instruction

if TYPE_CHECKING:
    from pydantic._internal._model_construction import ModelMetaclass
else:
    ModelMetaclass = type(BaseModel)

LATER_HOOKS = {"select": ("server", "candidates"), "metrics": ("client", "model", "loader")}
"""The hooks (methods that fedscale calls) that were added in later releases, with their arguments.
An older class may use their names for a helper or a setting."""
LOSS_HOOK = "client_loss"
"""Another such hook, which the module `loss_hook` tells from an older class's member."""
PROTOCOLS = {"server": "fedavg", "gossip": "dpsgd", "push_sum": "sgp", "fedbuff": "fedbuff"}
"""For each `protocol` that a class may declare, the built-in method that gives its defaults."""
Function = TypeVar("Function", bound=Callable[..., Any])


def cached(function: Function) -> Function:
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


class LaterHook:
    """A descriptor that wraps `Algorithm`'s default of a later hook, and hides it from pydantic.

    The module that defines `Algorithm` applies it to the `LATER_HOOKS` and the `LOSS_HOOK`.

    If a subclass has a setting named `metrics`, pydantic looks for `Algorithm.metrics` and warns
    that the setting shadows it. The method cannot be hidden from all code, because a subclass may
    call `fs.Algorithm.metrics(self, ...)`. It therefore appears to be missing only to pydantic.
    """

    def __init__(self, function: Any) -> None:
        self.__func__ = function

    def __get__(self, instance: Any, owner: type) -> Any:
        # Frame 1 is the code that is looking up the attribute.
        calling_package = package_of(sys._getframe(1))
        if calling_package == "pydantic":
            raise AttributeError(self.__func__.__name__)
        member = self.__func__
        if member.__name__ == LOSS_HOOK:
            # In `class Mine(fs.Algorithm, Mixin)`, the default must not hide the mixin's member.
            position = next(i for i, cls in enumerate(owner.__mro__) if "slot" in vars(cls))
            mixins = [cls for cls in owner.__mro__[position + 1 :] if LOSS_HOOK in vars(cls)]
            member = vars(mixins[0])[LOSS_HOOK] if mixins else member
        return bind(member, instance, owner)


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
def attributes_read(algorithm_class: type) -> frozenset[str]:
    """Return expressions such as "server.client" that occur in an algorithm's methods."""
    expressions: set[str] = set()
    # `code_objects` finds the compiled code of a class's methods.
    codes = (code for cls in own_classes(algorithm_class) for code in bytecode.code_objects(cls))
    for code in codes:
        if unknown_instruction(code):  # It may look up any name on any variable.
            variables = (*code.co_varnames, *code.co_freevars)
            expressions.update(map(".".join, product(variables, code.co_names)))
        # In bytecode, `a.b` is an instruction that loads `a`, followed by one that looks up `b`.
        for load, lookup in pairwise(disassemble(code)):
            loads_value = load.opname.startswith("LOAD_") and load.argval
            if loads_value and lookup.opname in ("LOAD_ATTR", "LOAD_METHOD"):
                expressions.add(f"{load.argval}.{lookup.argval}")
    return frozenset(expressions)


@cached
def has_hook(algorithm_class: type, name: str) -> bool:
    """Return whether a class defines one of the `LATER_HOOKS`, and not a helper of that name."""
    definitions = (vars(cls)[name] for cls in own_classes(algorithm_class) if name in vars(cls))
    method = next(definitions, None)  # The first definition overrides the others.
    if not inspect.isfunction(method):
        return False
    arguments = tuple(signatures.signature(method).parameters)[1:]  # without `self`
    expected = LATER_HOOKS[name]
    if arguments == expected:
        return True
    if len(arguments) != len(expected):
        return False
    # The method has the right number of arguments under other names, so it could be either. It is
    # taken for a helper if the class calls it itself, because a hook is called by fedscale.
    is_helper = f"self.{name}" in attributes_read(algorithm_class)
    return not is_helper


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


def protocol(algorithm_class: type) -> str:
    """Return the protocol that a class declares, such as "gossip", or "" if it declares none."""
    value = _protocol_value(algorithm_class)
    is_read_by_class = "self.protocol" in attributes_read(algorithm_class)
    is_ordinary_attribute = is_read_by_class or not isinstance(value, str)
    return "" if is_ordinary_attribute else value


def _protocol_value(algorithm_class: type) -> Any:
    """Return the value that a class assigns to `protocol`, or "" if it assigns none.

    pydantic turns an annotated assignment, such as `protocol: str = "gossip"`, into a field and
    removes the class attribute. A field's default counts only if it names a known protocol.
    """
    class_attribute = getattr(algorithm_class, "protocol", "")
    field = getattr(algorithm_class, "model_fields", {}).get("protocol")
    # The default may be unhashable, so it is looked up in a list.
    if field is not None and field.default in list(PROTOCOLS):
        return field.default
    return class_attribute


def reads_own_exchanges(algorithm_class: type) -> bool:
    """Return whether a class uses `self.exchanges` itself, so that the engine must ignore it.

    Normally, `exchanges = 3` asks the engine to repeat the hooks three times in each round. An
    older class may instead have its own loop, such as `for _ in range(self.exchanges)`.
    """
    # A class that reads `client.exchange`, the number of the current repetition, relies on the
    # engine to repeat its hooks. So does a class that declares a protocol.
    if "exchange" in referenced_names(algorithm_class) or protocol(algorithm_class):
        return False
    return "self.exchanges" in attributes_read(algorithm_class)


def exchanges(algorithm: Any) -> Any:
    """Return how often the engine repeats the hooks of `algorithm` in each round.

    A run without an algorithm passes None, and has one exchange per round.
    """
    if algorithm is None or reads_own_exchanges(type(algorithm)):
        return 1
    return getattr(algorithm, "exchanges", 1)


def warnings(algorithm_class: type, run: Any) -> list[str]:
    """Return a warning for each declaration that is not applied."""
    class_name = algorithm_class.__name__
    texts = []
    if reads_own_exchanges(algorithm_class):
        texts.append(
            f"{class_name} reads self.exchanges but not client.exchange, so a round has one "
            "exchange; declare its protocol to repeat the hooks, or rename the setting"
        )
    if _has_unapplied_preset(algorithm_class, run):
        texts.append(
            f'{class_name}.preset is not applied; also declare protocol = "server" or "gossip"'
        )
    return texts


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
