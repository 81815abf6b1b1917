"""Make a sweep with `data.folds` test every fold, unless the user has chosen some."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from fedscale.config import ConfigError
from fedscale.core.folds import FOLD, FOLDS
from fedscale.sweep.axes import Axis
from fedscale.sweep.planning import sources
from fedscale.sweep.planning.request import Point, Request
from fedscale.sweep.planning.spec import SweepSpec


def on_all_folds(sweep: SweepSpec, request: Request, points: Sequence[Point]) -> list[Point]:
    """Repeat each point for the folds of its cross-validation, and add their axis to `sweep`."""
    counts = [_unchosen_folds(sweep, request, point) for point in points]
    if not any(counts):
        return [*points]
    sweep.axes = {**sweep.axes, FOLD: Axis(tuple(range(max(counts))))}
    repeated = []
    for point, count in zip(points, counts, strict=True):
        by_fold = [{**point.overrides, FOLD: fold} for fold in range(count)]
        repeated += [Point(point.method, each, point.label) for each in by_fold] or [point]
    return repeated


def check_search(sweep: SweepSpec, request: Request) -> None:
    """Refuse a search with folds, whose trials can have only one of them."""
    if count := _unchosen_folds(sweep, request, Point(sweep.methods[0], {})):
        raise ConfigError(
            f"{FOLDS}={count}: a search would use only one fold; replace --search by --tune 16 to "
            f"search within each fold, or choose one with {FOLD}=0"
        )


def _unchosen_folds(sweep: SweepSpec, request: Request, point: Point) -> int:
    """Return the number of folds that the user has set for a point without choosing one, or 0."""
    stated: dict[str, Any] = {}
    for entry in sources.resolve(sweep, request, point).entries.values():
        if entry.key.partition(".")[0] == "data":
            stated |= entry.stated
    if FOLDS not in stated or FOLD in stated or FOLD in sweep.axes:
        return 0
    # With `--from`, the fold selects the winner. A custom partition may have its own `folds`.
    first_fold = Point(point.method, {**point.overrides, FOLD: 0}, point.label)
    return sweep.config(request, first_fold, spare=[]).data._fold.folds
