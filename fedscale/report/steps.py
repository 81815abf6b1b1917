"""Announce the slow steps of a large sweep's report."""

from __future__ import annotations

import sys

LARGE = 1000
"""The number of runs from which a report takes several seconds."""


def announce(step: str, num_runs: int) -> None:
    """Print a line such as "report: drawing the figures of 10,000 runs ..." for a large sweep."""
    if num_runs >= LARGE:
        print(f"report: {step} of {num_runs:,} runs ...", file=sys.stderr, flush=True)
