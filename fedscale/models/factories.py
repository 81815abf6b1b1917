"""Parts that are made of a user's function or class; its options are settings.

`def make(num_classes, width=16)` in the place of a network has the key `backbone.width`. It is the
same in every slot that takes functions.
"""

from __future__ import annotations

import inspect
import math
import types
from collections.abc import Callable, Mapping
from functools import partial
from typing import Annotated, Any, ClassVar, Literal, Union, get_args, get_origin

from pydantic import Field

from fedscale.part import Part

KINDS: dict[str, Any] = {
    "bool": bool,
    "int": int,
    "float": Annotated[float, Field(allow_inf_nan=False)],
    "str": str,
}
"""Name of a type → what the values of a setting are checked by."""
RESERVED = {"name", "code", "weights", "sha256"}
"""Settings of other parts, which records and names of runs read in their own way."""


class Called(Part):
    """A part that calls what a user gave."""

    source: ClassVar[tuple[Any, ...]] = ()
    """What the user gave, alone in a tuple."""
    asks: ClassVar[tuple[str, ...]] = ()
    """The settings that it is called with."""
    loose: ClassVar[frozenset[str]] = frozenset()
    """Those that a run has only where they were set: what they are else, the function decides."""
    denied: ClassVar[Mapping[str, str]] = {}
    """Its other parameters with a default, each with the reason why it is no setting."""

    @property
    def options(self) -> dict[str, Any]:
        """What it is called with, by name; what it passes on to others only where it was set."""
        return {name: getattr(self, name) for name in self.asks if not is_open(self, name)}


def class_for(kind: type[Any], source: Any, name: str, module: str, **more: Any) -> type[Any]:
    """Return a class of parts for an object that a user gave; more: what else it has."""
    space = {"__module__": module, "__doc__": kind.__doc__, "source": (source,), **more}
    space["__made__"] = True  # all else follows from the source
    return types.new_class(name, (kind,), exec_body=lambda own: own.update(space))


def class_calling(
    kind: type[Called], make: Callable[..., Any], filled: tuple[str, ...], **more: Any
) -> type[Any]:
    """Return a class of parts for a function or class whose parameters with a default are settings.

    Args:
        kind: what calls it.
        make: what a user gave.
        filled: its parameters that the package fills.
        more: what else the class has.
    """
    own = parameters(make)
    passed = {k: v for k, v in _passed_on(make).items() if k not in own}
    settings: dict[str, Any] = {}
    denied: dict[str, str] = {}
    for name, asked in {**own, **passed}.items():
        if name in filled or asked.default is asked.empty or asked.kind is asked.POSITIONAL_ONLY:
            continue
        known = {*RESERVED, *kind.model_fields, *dir(kind)}
        if name in known or name.startswith(("_", "model_")):
            denied[name] = "means something else here; give the parameter of {} another name"
        elif (setting := _setting(asked)) is None:
            default = getattr(asked.default, "__name__", repr(asked.default))
            denied[name] = f"is {default[:60]} in {{}}; settings are numbers, words, True or False"
        else:
            settings[name] = setting
    inner = make.func if isinstance(make, partial) else make
    space = {
        "__annotations__": {name: kind for name, (kind, _) in settings.items()},
        **{name: default for name, (_, default) in settings.items()},
        "asks": tuple(settings),
        "loose": frozenset(passed) & settings.keys(),
        "denied": denied,
        **more,
    }
    return class_for(kind, make, inner.__qualname__, inner.__module__, **space)


def denial(kind: type[Part], name: str) -> str:
    """Return why a parameter of a user's function cannot be set; "" = it can, or there is none."""
    reason = kind.denied.get(name, "") if issubclass(kind, Called) else ""
    return reason.format(kind.origin.name if kind.origin else kind.__name__)


def is_open(part: Part, name: str) -> bool:
    """Whether a setting is not decided by the run, but by a user's function."""
    return isinstance(part, Called) and name in part.loose - part.model_fields_set


def parameters(make: Callable[..., Any]) -> Mapping[str, inspect.Parameter]:
    """Return what a function or class asks for, by name."""
    return _signature(make).parameters


def _signature(make: Callable[..., Any]) -> inspect.Signature:
    try:
        return inspect.signature(make, eval_str=True)
    except (NameError, AttributeError, TypeError, SyntaxError):  # types that are not imported
        return inspect.signature(make)


def _passed_on(make: Callable[..., Any]) -> Mapping[str, inspect.Parameter]:
    """Return what stands behind `**options`: the parameters of the class that is made, or a base.

    The function may have other defaults for them than that class.
    """
    signature = _signature(make)
    if not any(each.kind is each.VAR_KEYWORD for each in signature.parameters.values()):
        return {}
    inner = make.func if isinstance(make, partial) else make
    if not isinstance(inner, type):
        target = signature.return_annotation
        return parameters(target) if isinstance(target, type) and target is not inner else {}
    bases = [each for each in inner.__mro__ if "__init__" in vars(each)]
    if len(bases) < 2 or bases[1] is object:
        return {}
    inherited = dict([*parameters(bases[1]).items()])
    return {**_passed_on(bases[1]), **inherited}


def _setting(asked: inspect.Parameter) -> tuple[Any, Any] | None:
    """Return the type and the default of a parameter as a setting; None = it can be none."""
    default, kind = asked.default, asked.annotation
    if get_origin(kind) is Annotated:
        kind = get_args(kind)[0]
    if get_origin(kind) in (Union, types.UnionType):  # int | None
        kind = next((each for each in get_args(kind) if each is not type(None)), kind)
    if get_origin(kind) is Literal and default in get_args(kind):
        options = tuple(each for each in get_args(kind) if type(each).__name__ in KINDS)
        return (Literal[options], default) if default in options else None
    if type(default).__name__ not in KINDS or type(default) not in (bool, int, float, str):
        return None
    if type(default) in (int, float) and not (math.isfinite(default) and abs(default) < 2**63):
        return None
    if type(default) is int and kind in (float, "float"):
        default = float(default)
    return KINDS[type(default).__name__], default
