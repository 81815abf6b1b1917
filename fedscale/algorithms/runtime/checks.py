"""Reject the methods of an `Algorithm` class that are meant as hooks but would never work.

A hook is a method that fedscale calls, such as `client_update`. `check_hooks` runs when a subclass
is defined, and finds misspelled names, names from other frameworks and wrong signatures.
"""

from __future__ import annotations

import difflib
import inspect
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from fedscale.algorithms.runtime import declarations
from fedscale.algorithms.runtime.declarations import LATER_HOOKS, PROTOCOLS, own_classes
from fedscale.core.introspection import signatures
from fedscale.core.part import ConfigError, Part

HOOKS = "check_model", "initialize", "broadcast", "client_update", "aggregate", "eval_model"
OTHER_NAMES = {
    **dict.fromkeys(("fit", "train", "local_update", "local_train"), "client_update"),
    **dict.fromkeys(
        ("aggregate_fit", "aggregate_parameters", "server_update", "merge"), "aggregate"
    ),
    **dict.fromkeys(("configure_fit", "send_models"), "broadcast"),
    **dict.fromkeys(("evaluate", "deploy"), "eval_model"),
    **dict.fromkeys(("init", "initial", "setup"), "initialize"),
}
"""Maps method names from other frameworks, and from fedscale's other components, to the hooks."""


def check_hooks(kind: type[Part], base: type[Part]) -> None:
    """Raise a ConfigError for a method that is meant as a hook but would not work.

    `kind` is the user's class, and `base` is `Algorithm`, which defines the default hooks.
    """
    # A class may declare its communication protocol, as in `protocol = "gossip"`.
    protocol = declarations.protocol(kind)
    if protocol and protocol not in PROTOCOLS:
        raise ConfigError(
            f"{kind.__name__}.protocol={protocol!r} is unknown; choose from {', '.join(PROTOCOLS)}"
        )
    # `own_classes` returns the class and its bases, without `Algorithm` and the bases of that.
    methods = {
        name: member
        for cls in reversed(own_classes(kind))  # Subclasses come last, and override their bases.
        for name, member in vars(cls).items()
        if inspect.isfunction(member)
    }
    for name, method in methods.items():
        where = f"{source_line(method)}: {kind.__name__}.{name}()"
        if name in HOOKS:
            _check_signature(name, method, base, where)
        elif not name.startswith("_"):
            _check_select_or_metrics(kind, name, method, where)
            _check_hook_name(name, base, where, is_helper=_is_helper(kind, name, methods))


def source_line(function: Callable[..., Any]) -> str:
    """Return "FILE:LINE" of a function's definition."""
    code = inspect.unwrap(function).__code__
    name = "notebook" if "ipykernel" in code.co_filename else Path(code.co_filename).name
    return f"{name}:{code.co_firstlineno}"


def _is_helper(kind: type, name: str, methods: Mapping[str, Any]) -> bool:
    """Return whether the class, which has these `methods`, appears to call its method `name`."""
    if name == "train":
        # Calls such as `model.train()` mention this name too, so a mention proves nothing. Without
        # a `client_update`, the method was probably meant to be that hook.
        return "client_update" in methods
    return name in declarations.referenced_names(kind)


def _check_signature(name: str, method: Callable[..., Any], base: type[Part], where: str) -> None:
    """Reject a hook that cannot be called with the arguments that it has in `base`."""
    expected = list(signatures.signature(getattr(base, name)).parameters)
    try:
        signatures.signature(method).bind(*expected)
    except TypeError:
        raise ConfigError(
            f"{where} has the wrong arguments; define it as {name}({', '.join(expected)})"
        ) from None


def _check_hook_name(name: str, base: type[Part], where: str, is_helper: bool) -> None:
    """Reject a public method that is meant as a hook but has another name."""
    intended = _intended_hook(name, base)
    if not intended:
        return
    # `Algorithm` inherits some methods from `Part`, such as `initial`, that are hooks of other
    # components only. Overriding one of them is a mistake even if the class calls it itself.
    overrides_inherited_method = hasattr(base, name)
    if overrides_inherited_method or not is_helper:
        raise ConfigError(f"{where} is never called; did you mean {intended}()?")


def _intended_hook(name: str, base: type[Part]) -> str:
    """Return the hook of which `name` is another name or a misspelling, or ""."""
    if name in OTHER_NAMES:
        return OTHER_NAMES[name]
    if hasattr(base, name):  # The method overrides one that exists, so it is not misspelled.
        return ""
    # `check_model` is left out, because helpers are often called `check_...`.
    hooks = [hook for hook in HOOKS if hook != "check_model"]
    hooks.append("search_space")  # Every component has this hook, which returns ranges for tuning.
    matches = difflib.get_close_matches(name, hooks, n=1, cutoff=0.7)
    return matches[0] if matches else ""


def _check_select_or_metrics(kind: type, name: str, method: Callable[..., Any], where: str) -> None:
    """Reject a method that is meant as `select` or `metrics` but has the wrong name or arguments.

    These two hooks are not in `HOOKS`. They were added in later releases, so an older class may use
    their names for its own helpers.
    """
    # The class calls the method itself, so it is a helper.
    if name in declarations.referenced_names(kind):
        return
    arguments = tuple(signatures.signature(method).parameters)[1:]  # without `self`
    # One of the two items is ("select", ("server", "candidates")).
    for hook, expected in LATER_HOOKS.items():
        # The method `choose(self, server, candidates)` has the right arguments but a wrong name.
        has_same_arguments = arguments == expected
        # The method `select(self, server)` has the right name but lacks an argument.
        has_name_and_first_argument = name == hook and arguments[:1] == expected[:1]
        is_meant_as_hook = has_same_arguments or has_name_and_first_argument
        # Nothing is wrong if the class has a working hook, whether it is this method or another.
        if is_meant_as_hook and not declarations.has_hook(kind, hook):
            signature = f"{hook}(self, {', '.join(expected)})"
            raise ConfigError(f"{where} is never called; define it as {signature}")
