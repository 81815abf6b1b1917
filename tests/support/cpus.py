"""Confine a test to the CPU of its pytest-xdist worker."""

import os
from contextlib import contextmanager, suppress


@contextmanager
def single_cpu():
    """Run this process and its new subprocesses on one CPU inside the `with` block."""
    if not hasattr(os, "sched_setaffinity"):
        yield
        return
    allowed = sorted(os.sched_getaffinity(0))
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    os.sched_setaffinity(0, {allowed[worker % len(allowed)]})
    try:
        yield
    finally:
        for thread in os.listdir("/proc/self/task"):  # New threads have inherited the restriction.
            with suppress(ProcessLookupError):
                os.sched_setaffinity(int(thread), allowed)
