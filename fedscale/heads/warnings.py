"""Pass a solver's warnings to the run, which stores them and prints each one once."""

from __future__ import annotations

from contextlib import AbstractContextManager
from contextvars import ContextVar

from fedscale.core.containers.context import set_temporarily

run_warnings: ContextVar[set[str] | None] = ContextVar("run_warnings", default=None)
"""The warnings of the run whose head is being solved, or None outside a run."""


def collect_warnings(warnings: set[str]) -> AbstractContextManager[None]:
    """Add the solvers' warnings to `warnings` during a `with` block."""
    return set_temporarily(run_warnings, warnings)
