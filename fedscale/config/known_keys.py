"""List the keys of all built-in settings, to recognize a misspelled one."""

from __future__ import annotations

from functools import cache

from pydantic import BaseModel

from fedscale.config.settings import choices
from fedscale.config.slots import BASES


@cache
def known_keys(run_class: type[BaseModel]) -> tuple[str, ...]:
    """Return the keys of `run_class`, which is `RunConfig`, and of all built-in components."""
    # `overridden` is maintained automatically, so users cannot set it.
    keys = [key for key in run_class.model_fields if key not in (*BASES, "overridden")]
    for slot, base in BASES.items():
        # `choices` returns the slot's built-in classes by name.
        names = [name for cls in choices(base).values() for name in cls.model_fields]
        keys += [f"{slot}.{name}" for name in dict.fromkeys([base.selector, *names])]
    return tuple(keys)
