"""Decide whether a component gives each client its own model."""

from __future__ import annotations

from fedscale.part import Part, has_custom_hook


def is_personalized(part: Part) -> bool:
    """Return whether a component declares `personalized`, or implies it by a custom hook."""
    custom = (base for base in type(part).__mro__ if not base.__module__.startswith("fedscale."))
    if part.personalized or any("personalized" in vars(base) for base in custom):
        return bool(part.personalized)
    hook = "eval_model" if part.slot == "algorithm" else "eval_parameters"
    deploys = has_custom_hook(part, hook) and part.slot != "head"  # All clients share a head.
    return deploys or has_custom_hook(part, "not_sent")
