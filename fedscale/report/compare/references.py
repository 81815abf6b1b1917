"""Choose the roles in which a table shows a reference that is also a point of its sweep's grid.

Such a run is loaded twice: under the reference's label, and as a grid point under its method. The
table shows only the reference, unless that would leave a hole in the grid.
"""

from __future__ import annotations

from collections.abc import Sequence

from fedscale.config.matching import matches
from fedscale.report.compare.run import Run


def in_shown_roles(runs: Sequence[Run], keys: Sequence[str], versus: str) -> list[Run]:
    """Return the `runs` without the roles that a table with these row and column `keys` omits."""
    references = {_identity(run) for run in runs if run.row["label"]}
    omitted_points = set()
    omitted_references = set()
    for point in (run for run in runs if run.reference_label):
        others = _other_points(point, runs)
        if _fills_hole(point, others, keys):
            if "method" not in keys:  # Nothing would tell the two roles apart.
                omitted_references.add(_identity(point))
        elif not others and _is_requested(point, runs, references, versus):
            omitted_references.add(_identity(point))
        else:
            omitted_points.add(_identity(point))
    return [
        run
        for run in runs
        if _identity(run) not in (omitted_points if run.reference_label else omitted_references)
    ]


def _identity(run: Run) -> tuple[str, str]:
    """Several sweeps may share a run, and give it different roles."""
    return run.settings["sweep"], run.id


def _other_points(point: Run, runs: Sequence[Run]) -> list[Run]:
    """Return the runs of the other configurations of the same method in the same grid."""
    return [
        run
        for run in runs
        if not run.row["label"]
        and run.reference_label != point.reference_label
        and run.settings["method"] == point.settings["method"]
        and run.settings["sweep"] == point.settings["sweep"]
    ]


def _fills_hole(point: Run, others: Sequence[Run], keys: Sequence[str]) -> bool:
    """Return whether the table's keys tell a grid point from the other ones of its method."""

    def position(run: Run) -> list[object]:
        return [run.settings.get(key) for key in keys]

    has_named_case = "case" in keys and bool(point.settings["case"])
    return (bool(others) or has_named_case) and position(point) not in map(position, others)


def _is_requested(
    point: Run, runs: Sequence[Run], references: set[tuple[str, str]], versus: str
) -> bool:
    """Return whether `where` or `versus` names the grid point's method instead of the label."""
    if _identity(point) not in references:
        return True
    labels = {run.settings["method"] for run in runs if run.row["label"]}
    return versus not in labels and matches(point.settings["method"], versus)
