"""Decide whether a component gives each client its own model."""

from __future__ import annotations

from fedscale.core.introspection.classes import is_builtin_class
from fedscale.core.part import Part, has_custom_hook


def is_personalized(part: Part) -> bool:
    """Return whether a component declares `personalized`, or implies it by a custom hook."""
    custom_bases = (base for base in type(part).__mro__ if not is_builtin_class(base))
    # A custom class that sets `personalized`, even to False, has the last word.
    if part.personalized or any("personalized" in vars(base) for base in custom_bases):
        return bool(part.personalized)
    # These hooks choose the model on which a client is evaluated, and `not_sent` names the layers
    # that stay on the clients.
    hook = "eval_model" if part.slot == "algorithm" else "eval_parameters"
    evaluates_own_model = (
        has_custom_hook(part, hook) and part.slot != "head"
    )  # All clients share a head.
    return evaluates_own_model or has_custom_hook(part, "not_sent")
