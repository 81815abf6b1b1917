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
from fedscale.algorithms.runtime.declarations import PROTOCOLS, own_classes
from fedscale.algorithms.runtime.loss_hook import LOSS_HOOK
from fedscale.core.introspection import signatures
from fedscale.core.part import ConfigError, Part

HOOKS = (
    "check_model",
    "initialize",
    "select",
    "broadcast",
    "client_update",
    "client_loss",
    "aggregate",
    "eval_model",
    "metrics",
)
_COMMON_WORDS = ("select", "metrics")
"""The hooks whose names a helper could have too. Their arguments identify them."""
_MODEL_ARGUMENTS = {"model", "net", "network", "loader"}
"""The arguments of a loss that runs the model itself, which `client_loss` does not."""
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
    _check_protocol(kind)
    _check_hooks_are_methods(kind)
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
            _check_signature(kind, name, base, where)
        elif not name.startswith("_"):
            is_helper = _is_helper(kind, name, methods)
            _check_hook_name(name, base, where, is_helper=is_helper)
            if not is_helper:
                _check_hook_arguments(kind, method, base, where)


def _check_protocol(kind: type[Part]) -> None:
    """Reject an unknown value in a declaration such as `protocol = "gossip"`."""
    protocol = declarations.protocol(kind)
    if protocol not in ("", None, *PROTOCOLS):
        raise ConfigError(
            f"{kind.__name__}.protocol={protocol!r} is unknown; choose from "
            f"{', '.join(PROTOCOLS)}, or rename this attribute"
        )


def _check_hooks_are_methods(kind: type[Part]) -> None:
    """Reject a mixin's hook that the default hides, and another member with a hook's name."""
    for name in HOOKS:
        owner = next((cls for cls in own_classes(kind) if name in vars(cls)), None)
        if owner is None:
            continue
        member = vars(owner)[name]
        if inspect.getattr_static(kind, name) is not member:
            raise ConfigError(
                f"{owner.__name__}.{name} is never called, because the default hook hides it; list "
                f"{owner.__name__} before fs.Algorithm among the bases of {kind.__name__}"
            )
        if name in (*_COMMON_WORDS, LOSS_HOOK) and not inspect.isfunction(member):
            raise ConfigError(
                f"{owner.__name__}.{name} has the name of a hook, but is not an ordinary method; "
                "rename it"
            )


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


def _arguments(method: Callable[..., Any]) -> list[str]:
    return list(signatures.signature(method).parameters)


def _check_signature(kind: type, name: str, base: type[Part], where: str) -> None:
    """Reject a hook that does not take the arguments that it has in `base`."""
    expected = _arguments(getattr(base, name))
    if not _takes_arguments(kind, name, expected):
        raise ConfigError(
            f"{where} has the wrong arguments; define it as {name}({', '.join(expected)}), or "
            "rename it if it is a helper"
        )


def _takes_arguments(kind: type, name: str, expected: list[str]) -> bool:
    """Return whether the method `name` takes the hook's arguments, possibly under other names."""
    method = getattr(kind, name)
    try:
        signatures.signature(method).bind(*expected)
    except TypeError:
        return False
    arguments = _arguments(method)
    if name == LOSS_HOOK:
        return _MODEL_ARGUMENTS.isdisjoint(arguments)
    if name in _COMMON_WORDS and arguments[1:] != expected[1:]:
        is_helper = name in declarations.referenced_names(kind, skip=name)
        return len(arguments) == len(expected) and not is_helper
    return True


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
    # Helpers often have names that resemble the other hooks, such as `check_...` or `..._loss`.
    hooks = ["initialize", "broadcast", "client_update", "aggregate", "eval_model"]
    hooks.append("search_space")  # Every component has this hook, which returns ranges for tuning.
    matches = difflib.get_close_matches(name, hooks, n=1, cutoff=0.7)
    return matches[0] if matches else ""


def _check_hook_arguments(
    kind: type, method: Callable[..., Any], base: type[Part], where: str
) -> None:
    """Reject a method such as `choose(self, server, candidates)` in a class without `select`."""
    for hook in _COMMON_WORDS:
        default = getattr(base, hook)
        expected = _arguments(default)
        if _arguments(method) == expected and getattr(kind, hook) is default:
            raise ConfigError(
                f"{where} is never called; define it as {hook}({', '.join(expected)})"
            )
