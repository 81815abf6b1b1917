"""Wrap a user's loss or batch transform, in any of its three forms, as a component.

    nn.CrossEntropyLoss(label_smoothing=0.1)    an object, which has no settings
    nn.CrossEntropyLoss                         a class or a function that returns the object
    F.cross_entropy                             a function with the same arguments as the object

The optional parameters of the last two forms become settings.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from copy import deepcopy
from functools import lru_cache, partial
from types import FunctionType
from typing import Any, ClassVar

from fedscale.core.factories import (
    CallableComponent,
    component_from_callable,
    make_component_class,
    parameters,
)
from fedscale.core.part import ConfigError, Part

NUM_CLASSES = "num_classes"
"""The parameter of a class or function that fedscale fills in."""


class WrappedCallable(CallableComponent):
    """A component whose `build` returns the user's callable."""

    _is_factory: ClassVar[bool] = False

    def build(self, num_classes: int) -> Callable[..., Any]:
        """Return the callable, with this component's settings."""
        (source,) = self.source
        if not _has_settings(source):
            # Moving the copy to a device must not change the object that the run ID covers.
            copy: Callable[..., Any] = deepcopy(source)
            return copy
        options = self.options
        is_bound = NUM_CLASSES in getattr(source, "keywords", ())
        if NUM_CLASSES in parameters(source) and not is_bound:
            options[NUM_CLASSES] = num_classes
        if not self._is_factory:
            return partial(source, **options)
        created: Callable[..., Any] = source(**options)
        return created


def wrap(kind: type[WrappedCallable], found: Any) -> type[Part] | None:
    """Return a subclass of `kind` for the user's `found`, or None if that is not callable."""
    if _has_settings(found):
        return _with_settings(kind, found)
    if not callable(found):
        return None
    # The copy keeps later changes by the user from affecting this run.
    return make_component_class(kind, deepcopy(found), _name(found), type(found).__module__)


def required_parameters(function: Callable[..., Any]) -> list[str]:
    """Return the names of the parameters without a default, other than `num_classes`."""
    variadic = inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD
    return [
        name
        for name, parameter in parameters(function).items()
        if parameter.default is parameter.empty and parameter.kind not in variadic
        if name != NUM_CLASSES
    ]


def _has_settings(source: Any) -> bool:
    return isinstance(source, type | FunctionType | partial)


@lru_cache(maxsize=256)
def _with_settings(kind: type[WrappedCallable], function: Any) -> type[Part]:
    required = required_parameters(function)
    if required and isinstance(function, type):
        raise ConfigError(
            f"{function.__name__} needs the argument {required[0]}; create the object yourself, "
            f"and pass it as {kind.slot}= or {kind.slot}.name=FILE.py:NAME"
        )
    arguments = parameters(function).values()
    takes_any = any(argument.kind is argument.VAR_POSITIONAL for argument in arguments)
    is_factory = isinstance(function, type) or not (required or takes_any)
    return component_from_callable(kind, function, filled=(NUM_CLASSES,), _is_factory=is_factory)


def _name(value: Any) -> str:
    """Return a name such as `RandomChoice(MixUp(alpha=0.2), CutMix)`, with the changed numbers."""
    if isinstance(value, FunctionType):
        return value.__name__
    kind = type(value)
    if not kind.__module__.startswith(("torch.nn.", "torchvision.")):
        return kind.__name__
    arguments = [_name(step) for step in getattr(value, "transforms", ())]
    for name, parameter in parameters(kind).items():
        current = getattr(value, name, None)
        if type(current) in (int, float) and current != parameter.default and name != NUM_CLASSES:
            arguments.append(f"{name}={current}")
    return f"{kind.__name__}({', '.join(arguments)})" if arguments else kind.__name__
