"""Everything about a sweep that changes while it runs."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from fedscale.config import RunConfig


@dataclass
class Progress:
    """Which of a sweep's runs are known, reused or started, and what the summary will say.

    Suppose that a grid has the runs A, B and C, and that an earlier invocation has completed A:

        after the call of      full_grid, run_ids    grid     done    started
        Plan.make              A B C                 A B C
        Plan.skip_completed    A B C                 B C      A
        Plan.clear             A B C                 B C      A       B C
    """

    grid: list[tuple[RunConfig, str]]
    """The grid and reference runs that are still to be executed, as (configuration, label)."""
    full_grid: tuple[tuple[RunConfig, str], ...] = ()
    """The initial value of `grid`, before completed runs were removed."""
    run_ids: set[str] = field(default_factory=set)
    """IDs of the runs known so far, including reused ones and those of a search's trials."""
    labels: dict[str, str] = field(default_factory=dict)
    """Labels of reference runs, by run ID."""
    swept_references: dict[str, str] = field(default_factory=dict)
    """For each reference that is also a grid point, that point's case by the reference's label."""
    planned: int = 0
    """Number of grid and reference runs, including reused ones."""
    done: frozenset[str] = frozenset()
    """IDs of completed runs, which are reused."""
    started: set[str] = field(default_factory=set)
    """IDs of the runs that have been prepared to start."""
    reasons: dict[str, str] = field(default_factory=dict)
    """Failure reasons by run ID, for failures that may be missing from the saved results. A failure
    of the whole sweep has a key such as `ABORTED` instead."""
    findings: list[str] = field(default_factory=list)
    """Summary lines of a finished search."""
    untested: list[str] = field(default_factory=list)
    """A message for each grid point at which tuning found no working configuration."""
    other_rounds: set[str] = field(default_factory=set)
    """IDs of the stored runs that the command leaves out for their number of rounds."""
    outdated_versions: set[str] = field(default_factory=set)
    """IDs of the stored runs that `--fresh` has yet to mark as outdated, before any run starts."""
    has_winners: bool = False
    """Whether tuning has ended, and has replaced the grid with the runs of its winners."""

    def set_grid(self, grid: list[tuple[RunConfig, str]]) -> None:
        """Replace the known runs with the (configuration, label) pairs in `grid`."""
        self.grid = grid
        self.full_grid = tuple(grid)
        self.run_ids = {config.run_id for config, _ in grid}
        self.planned = len(self.run_ids)
        self.labels = {config.run_id: label for config, label in grid if label}

    def add_seeds(self, runs: Iterable[RunConfig]) -> None:
        """Count runs that repeat configurations of the grid with further seeds."""
        self.run_ids.update(run.run_id for run in runs)
        self.planned = len(self.run_ids)
