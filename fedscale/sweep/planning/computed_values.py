"""Treat a computed grid value, such as 0.30000000000000004, and the typed 0.3 as one value.

Run IDs hash the exact number, so rounding would change those of stored runs. A sweep instead takes
the spelling that its folder already has, or else the first one in its grid.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace

from fedscale.config import ConfigError
from fedscale.config.bounds import is_rounded
from fedscale.core.rounding import cleaned
from fedscale.store.io import files
from fedscale.store.parquet import reading
from fedscale.sweep.axes import Axis
from fedscale.sweep.planning.request import Point, Request
from fedscale.sweep.planning.script_axes import example_points
from fedscale.sweep.planning.spec import SweepSpec

_NEGLIGIBLE = 1e-12


def as_stored(sweep: SweepSpec, request: Request, folder: str) -> dict[str, Axis]:
    """Return the sweep's axes with one spelling of each number: that of the stored runs, if any.

    Raises:
        StoreError: The folder cannot be listed.
    """
    axes = dict(sweep.axes)
    numeric = [key for key, axis in axes.items() if any(map(_fraction, axis.values))]
    stored: dict[str, list[object]] = {}
    if numeric and reading.is_sweep(folder):
        with suppress(files.StoreError):  # The sweep reports a damaged folder.
            runs = reading.load(folder, "runs")
            stored = {key: runs[key].unique().tolist() for key in numeric if key in runs}
    for key in numeric:
        computed_zero = _computed_zero(axes[key])
        if computed_zero and _needs_nonzero(sweep, request, key, computed_zero):
            computed_zero = None
        axes[key] = _respelled(axes[key], stored.get(key, []), computed_zero)
    return axes


def _respelled(axis: Axis, stored: Iterable[object], computed_zero: float | None) -> Axis:
    numbers = [value for value in stored if isinstance(value, float)]
    spellings = {cleaned(number): number for number in numbers}
    exact = set(numbers)  # The stored runs may have two spellings.
    values = []
    for value in axis.values:
        number = _fraction(value)
        if number is None or number in exact:
            values.append(value)
            continue
        if number == computed_zero:
            values.append(0.0)
            continue
        spelling = spellings.setdefault(cleaned(number), number)
        values.append(value if spelling == number else type(value)(spelling))
    return replace(axis, values=tuple(values))


def _computed_zero(axis: Axis) -> float | None:
    """Return the rounding error that stands for 0, as 0.3 - 3 * 0.1 does beside 0.1, if any."""
    numbers = [value for value in axis.values if isinstance(value, float | int) and value]
    if len(numbers) < 2:
        return None
    smallest, next_smallest, *_ = sorted(numbers, key=abs)
    is_computed = cleaned(smallest) != smallest
    is_negligible = abs(smallest) < _NEGLIGIBLE * abs(next_smallest)
    return smallest if is_computed and is_negligible and is_rounded(smallest, 0) else None


def _needs_nonzero(sweep: SweepSpec, request: Request, key: str, tiny: float) -> bool:
    """Return whether one of the sweep's components accepts the `tiny` value of `key`, but not 0."""

    def is_valid(point: Point, value: float) -> bool:
        with suppress(ConfigError):
            changed = Point(point.method, {**point.overrides, key: value})
            return bool(sweep.config(request, changed, spare=[]))
        return False

    points = example_points(sweep, request.scale)
    return any(is_valid(point, tiny) and not is_valid(point, 0.0) for point in points)


def _fraction(value: object) -> float | None:
    """Return a float, or the number in a command's text; None for any other value."""
    if isinstance(value, float | str):
        with suppress(ValueError):
            return float(value)
    return None
