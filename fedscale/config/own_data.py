"""Tell from a stored run whether a built-in dataset's name stood for the user's own data."""

from __future__ import annotations

from fedscale.data.builtin import shadowing


def is_own_data(name: str, warnings: str) -> bool:
    """Return whether a run with this `data.name` and these `warnings` may have used a local folder.

    A stored run may lack that warning, so the current folder counts as well.
    """
    # `REPLACED` is the text of that warning, and `is_shadowed` looks for such a folder.
    return shadowing.REPLACED in warnings or shadowing.is_shadowed(name)
