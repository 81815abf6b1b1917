"""Keep fedscale's warnings visible in commands that `ray exec` starts."""

from __future__ import annotations

import os
import warnings

_IGNORE_ALL = ("ignore", None, Warning, None, 0)
"""The filter that `PYTHONWARNINGS=ignore` creates. Ray sets that for every command on a node."""


def show_own_warnings() -> None:
    """Exempt fedscale's warnings from `PYTHONWARNINGS=ignore`, and leave other filters in force."""
    if os.environ.get("PYTHONWARNINGS") != "ignore" or _IGNORE_ALL not in warnings.filters:
        return
    warnings.filters = [entry for entry in warnings.filters if entry != _IGNORE_ALL]
    # The notices about renamed names are attributed to the user's code instead of fedscale's.
    warnings.filterwarnings("default", category=FutureWarning, append=True)
    warnings.filterwarnings("ignore", module=r"(?!fedscale\b)", append=True)
