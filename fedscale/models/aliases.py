"""Keep an attribute's public name working while the code uses a more descriptive one."""

from __future__ import annotations

from operator import attrgetter
from typing import Any


def alias(target: str) -> Any:
    """Return a property that reads and writes the instance's attribute `target`."""

    def write(instance: object, value: object) -> None:
        setattr(instance, target, value)

    return property(attrgetter(target), write, doc=f"The public name of `{target}`.")
