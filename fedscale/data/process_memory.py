"""The memory that one process can allocate, which a limit on address space may reduce."""

from __future__ import annotations

import math
import resource
from pathlib import Path

from fedscale.core import machine


def address_space() -> float:
    """Return the bytes that this process can still map under `ulimit -v`, or infinity."""
    limit = resource.getrlimit(resource.RLIMIT_AS)[0]
    if limit == resource.RLIM_INFINITY:
        return math.inf
    try:
        pages = int(Path("/proc/self/statm").read_text("ascii").split()[0])
    except OSError:  # Only Linux has this file.
        return limit
    return max(0, limit - pages * resource.getpagesize())


def process_memory() -> int:
    """Return the most bytes that this process could allocate."""
    return int(min(machine.total_memory(), address_space()))
