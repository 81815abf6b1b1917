"""Wraps a user's function or class as a component whose settings are its keyword arguments.

For example, the backbone `def make(num_classes, width=16)` gets the setting `backbone.width`. Other
components that accept functions work the same way.

A component is a subclass of `Part`, a Pydantic model whose fields are its settings. The functions
here create such a subclass at run time. `component_from_callable` is the main one: it reads the
function's signature, chooses the parameters that can be settings, and creates the class.
"""

from __future__ import annotations

import inspect
import math
import types
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Annotated, Any, ClassVar, Literal, Union, get_args, get_origin

from pydantic import Field, PlainSerializer, TypeAdapter, ValidationError, WrapValidator

from fedscale.core.introspection import signatures
from fedscale.core.part import Part
from fedscale.core.reserved_names import reserved_names

SETTING_TYPES: dict[str, Any] = {
    "bool": bool,
    "int": int,
    "float": Annotated[float, Field(allow_inf_nan=False)],
    "str": str,
}
"""Maps each supported type name to the Pydantic annotation that validates its values."""
RESERVED = {"name", "code", "sha256"}
"""Setting names that have a special meaning in stored results and run IDs."""
_FUNCTION_NAME = "{}"
"""The placeholder in a `denied` reason that `unsettable_reason` replaces by the function's name."""


class CallableComponent(Part):
    """A component that calls a user-supplied function or class."""

    # The tuple keeps Python from binding a function as a method when `self.source` is read.
    source: ClassVar[tuple[Any, ...]] = ()
    """A one-element tuple with the user's function or class."""
    asks: ClassVar[tuple[str, ...]] = ()
    """Names of the settings that are passed to the function as keyword arguments."""
    loose: ClassVar[frozenset[str]] = frozenset()
    """Settings that are passed and recorded only if set explicitly, such as those of `**kwargs`."""
    denied: ClassVar[Mapping[str, str]] = {}
    """Maps each optional parameter that cannot be a setting to the reason."""

    @property
    def options(self) -> dict[str, Any]:
        """The keyword arguments to call the user's function with."""
        return {
            name: getattr(self, name) for name in self.asks if not uses_function_default(self, name)
        }


def make_component_class(
    kind: type[Any], source: Any, name: str, module: str, **more: Any
) -> type[Any]:
    """Create a component class that wraps the user's function, class or module `source`.

    The new class derives from `kind`. Keyword arguments become extra class attributes.
    """
    return _new_class(kind, source, name, module, more)


def _new_class(
    base_class: type[Any], source: Any, name: str, module: str, attributes: Mapping[str, Any]
) -> type[Any]:
    """Create the subclass `name` of a component class, with the given class attributes."""
    namespace = {
        "__module__": module,
        "__doc__": base_class.__doc__,
        "source": (source,),
        **attributes,
    }
    # The class has no source code of its own. This marker makes run IDs hash `source` instead.
    namespace["__made__"] = True
    return types.new_class(name, (base_class,), exec_body=lambda body: body.update(namespace))


def component_from_callable(
    kind: type[CallableComponent],
    make: Callable[..., Any],
    filled: tuple[str, ...],
    option_types: Mapping[str, Any] | None = None,
    *,
    candidates: Mapping[str, inspect.Parameter] | None = None,
    redeclared: Mapping[str, tuple[Any, Any]] | None = None,
    **more: Any,
) -> type[Any]:
    """Create a component class that exposes a callable's optional parameters as settings.

    Args:
        kind: the base class, which calls `make`.
        make: the user's function or class.
        filled: the parameters that fedscale supplies itself.
        option_types: the annotations of settings whose default does not tell their type. Such a
            setting may also be a required parameter, or one of the class's `derived` settings.
        candidates: the parameters to turn into settings, in place of those of `make`.
        redeclared: the (type, default) of each setting of `kind` that gets another default.
        more: extra class attributes.
    """
    # These are the further parameters that `make` accepts only through `**kwargs`.
    forwarded = _forwarded_parameters(make).keys() - parameters(make).keys()
    if candidates is None:
        candidates = parameters(make, with_forwarded=True)
    settings, denied = _choose_settings(kind, candidates, filled)
    without_default = set()
    for name, annotation in (option_types or {}).items():
        if name in settings:
            settings[name] = annotation, settings[name][1]
        elif name not in filled and not _is_reserved(kind, name):
            settings[name] = annotation, ""
            without_default.add(name)
            denied.pop(name, None)
    settings |= redeclared or {}
    inner = make.func if isinstance(make, partial) else make
    # Pydantic makes a field of each annotated name, as if the class body said `width: int = 16`.
    namespace = {
        "__annotations__": {name: annotation for name, (annotation, _) in settings.items()},
        **{name: default for name, (_, default) in settings.items()},
        "asks": tuple(name for name in settings if name not in more.get("derived", ())),
        "loose": frozenset([*forwarded, *without_default]) & settings.keys(),
        "denied": denied,
        **more,
    }
    return _new_class(kind, make, inner.__qualname__, inner.__module__, namespace)


def _choose_settings(
    base_class: type[CallableComponent],
    candidates: Mapping[str, inspect.Parameter],
    supplied_names: tuple[str, ...],
) -> tuple[dict[str, Any], dict[str, str]]:
    """Decide which optional parameters become settings, except those that fedscale supplies.

    Return {name: (type, default)} for the settings, and {name: reason} for the others.
    """
    settings: dict[str, Any] = {}
    denial_reasons: dict[str, str] = {}
    for name, parameter in candidates.items():
        is_required = parameter.default is parameter.empty
        is_positional_only = parameter.kind is parameter.POSITIONAL_ONLY
        if name in supplied_names or is_required or is_positional_only:
            continue
        if _is_reserved(base_class, name):
            denial_reasons[name] = f"is a reserved name; rename this parameter of {_FUNCTION_NAME}"
        elif (setting := _type_and_default(parameter)) is None:
            default = getattr(parameter.default, "__name__", repr(parameter.default))
            denial_reasons[name] = (
                f"defaults to {default[:60]} in {_FUNCTION_NAME}; "
                "only numbers, strings and booleans can be settings"
            )
        else:
            settings[name] = setting
    return settings, denial_reasons


def _is_reserved(base_class: type[CallableComponent], name: str) -> bool:
    """Return whether a setting of this name would hide an attribute, or has a special meaning."""
    has_pydantic_prefix = name.startswith(("_", "model_"))
    is_weights_file = name == "weights" and base_class.slot == "backbone"
    taken = {*RESERVED, *base_class.model_fields, *dir(base_class), *reserved_names(base_class)}
    return has_pydantic_prefix or is_weights_file or name in taken


def unsettable_reason(kind: type[Part], name: str) -> str:
    """Explain why the parameter `name` of a user's function cannot be set in the configuration.

    `kind` is the component class that wraps the function. Return "" if no reason is recorded.
    """
    reason = kind.denied.get(name, "") if issubclass(kind, CallableComponent) else ""
    # `origin` records where a custom class was loaded from.
    function_name = kind.origin.name if kind.origin else kind.__name__
    # Only the last "{}" is the placeholder. An earlier one belongs to a default value, as in
    # "defaults to {} in {}; ...". Splitting there and joining with the name replaces it.
    around_placeholder = reason.rsplit(_FUNCTION_NAME, 1)
    return function_name.join(around_placeholder)


def uses_function_default(part: Part, name: str) -> bool:
    """Return whether the argument `name` should be omitted when calling the user's function.

    This is the case for one of the `loose` settings that the user has not set. `part` is the
    component that wraps the function.
    """
    if not isinstance(part, CallableComponent):
        return False
    return name in part.loose and name not in part.model_fields_set


def parameters(
    make: Callable[..., Any], with_forwarded: bool = False
) -> Mapping[str, inspect.Parameter]:
    """Return the parameters of a function or class constructor by name.

    `with_forwarded` adds those that it seems to accept through `**kwargs`.
    """
    declared = _signature(make).parameters
    if not with_forwarded:
        return declared
    forwarded = _forwarded_parameters(make)
    return {**declared, **{name: forwarded[name] for name in forwarded if name not in declared}}


def _signature(factory: Callable[..., Any]) -> inspect.Signature:
    try:
        return inspect.signature(factory, eval_str=True)
    except NameError, AttributeError, TypeError, SyntaxError:  # unresolvable annotations
        return signatures.signature(factory)


def _forwarded_parameters(factory: Callable[..., Any]) -> Mapping[str, inspect.Parameter]:
    """Guess which options a function or class accepts through `**kwargs`.

    For `def resnet18(**kwargs) -> ResNet`, these are the constructor parameters of `ResNet`. For a
    class, they are the constructor parameters of its base classes.
    """
    signature = _signature(factory)
    parameter_kinds = {parameter.kind for parameter in signature.parameters.values()}
    if inspect.Parameter.VAR_KEYWORD not in parameter_kinds:
        return {}
    inner = factory.func if isinstance(factory, partial) else factory
    if isinstance(inner, type):
        parent = _next_constructor_class(inner)
        if parent is None:
            return {}
        # The parent's constructor may pass its own `**kwargs` further up.
        return {**_forwarded_parameters(parent), **parameters(parent)}
    # A function presumably passes its `**kwargs` to the class that it returns.
    returned = signature.return_annotation
    return parameters(returned) if isinstance(returned, type) else {}


def _next_constructor_class(cls: type) -> type | None:
    """Return the class that `super().__init__()` reaches from the constructor of `cls`.

    Return None if there is no such class other than `object`.
    """
    # The first of these classes provides the constructor of `cls` itself.
    with_constructor = [base for base in cls.__mro__ if "__init__" in vars(base)]
    if len(with_constructor) < 2 or with_constructor[1] is object:
        return None
    return with_constructor[1]


def _unwrap_annotation(annotation: Any) -> Any:
    """Remove `Annotated` from an annotation, and reduce a union to its first type besides None.

    For example, `Annotated[int | None, ...]` becomes `int`.
    """
    bare = get_args(annotation)[0] if get_origin(annotation) is Annotated else annotation
    if get_origin(bare) in (Union, types.UnionType):
        return next((member for member in get_args(bare) if member is not type(None)), bare)
    return bare


def _integer_or_fraction(value: Any, as_integer: Callable[[Any], int]) -> float:
    """Validate a number. A whole one becomes an integer, because it may be a size or a count."""
    with suppress(ValidationError):
        number: float = TypeAdapter(SETTING_TYPES["float"]).validate_python(value)
        if not number.is_integer():
            return number
    return as_integer(value)


_INTEGER_OR_FRACTION = Annotated[
    int, WrapValidator(_integer_or_fraction), PlainSerializer(lambda number: number)
]


def _type_and_default(parameter: inspect.Parameter) -> tuple[Any, Any] | None:
    """Return the (type, default) with which a function parameter becomes a configuration key.

    Return None unless the default is a bool, a string or a finite number of supported size.
    """
    default = parameter.default
    annotation = _unwrap_annotation(parameter.annotation)
    if get_origin(annotation) is Literal and default in get_args(annotation):
        # The setting offers those choices that have a supported type, which excludes None.
        options = tuple(
            value for value in get_args(annotation) if type(value).__name__ in SETTING_TYPES
        )
        return (Literal[options], default) if default in options else None
    if type(default) not in (bool, int, float, str):
        return None
    # Results store settings in 64-bit columns.
    if type(default) in (int, float) and not (math.isfinite(default) and abs(default) < 2**63):
        return None
    if type(default) is int and annotation in (float, "float"):  # as in `dropout: float = 0`
        default = float(default)
    if type(default) is int and annotation is parameter.empty:  # as in `dropout=0`
        return _INTEGER_OR_FRACTION, default
    return SETTING_TYPES[type(default).__name__], default
