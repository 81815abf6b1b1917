"""The protocol that lets the planning code use a `Sweep` without a circular import."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

from fedscale.config import RunConfig
from fedscale.sweep.axes import Axis
from fedscale.sweep.planning.request import Point, Request

Report = Callable[[str, str], Sequence[str]]
"""A function of (results folder, sweep name) that prints tables and returns the files it wrote."""


class SweepSpec(Protocol):
    """The attributes and methods of `fedscale.Sweep` needed to plan and execute its runs."""

    name: str
    methods: tuple[str, ...]
    axes: dict[str, Axis]
    """The values or the search range of each swept setting."""
    overrides: dict[str, Any]
    """The settings of all runs."""
    references: dict[str, tuple[str, Mapping[str, Any]]]
    """The method and overrides of each baseline, by its label."""
    search: int
    """The number of trials of a search that replaces the grid; 0 runs the grid."""
    tune: int
    """The number of validation trials per method and grid point; 0 disables tuning."""
    tune_seeds: int
    """The number of seeds that each validation trial averages."""
    tune_overrides: Mapping[str, Any]
    """Settings that apply only to the validation trials."""
    metric: str
    """The result column that tuning and searches optimize, or "" for the default."""
    mode: str
    """The direction, "max" or "min", or "" for the metric's own."""
    penalty: float | None
    """The score that a search gives a failed run; None ranks its trial last."""
    about: str
    """The description in the script's `--help`."""
    advice: str
    """A follow-up command to print at the end."""
    report: Report | None
    _algorithms: dict[str, Any]
    """The custom methods as the user gave them, by name."""
    _grid_notes: list[str]
    """Notes about the parts of the given grid that `axes` leaves out."""

    @property
    def _script(self) -> SweepSpec | None:
        """The sweep as its script defines it, if this one has a command line's changes."""

    def _at_scale(self, scale: str) -> SweepSpec:
        """Return the sweep with the `axes` that apply at `scale`."""

    def check(self, request: Request) -> None:
        """Raise ConfigError if the sweep is invalid or conflicts with the options in `request`."""

    def changes(self, request: Request, point: Point) -> dict[str, Any]:
        """Return all setting overrides for the grid point `point`.

        They combine the sweep's fixed settings, the command line and the point's swept values.
        """

    def config(self, request: Request, point: Point, spare: list[str] | None = None) -> RunConfig:
        """Return the run configuration for `point`, a method with one combination of settings.

        Keys that the method does not have are appended to `spare`, or are an error without it.
        """

    def _preset(self, request: Request, point: Point, spare: list[str] | None) -> RunConfig:
        """Like `config`, but keep the defaults of the settings that have yet to be sampled."""

    def cases_at(self, scale: str) -> Mapping[str, Mapping[str, Any]]:
        """Return the sweep's scenarios (cases), each a name with a group of setting overrides.

        `scale` names the experiment size preset; the "paper" preset can have its own scenarios.
        """

    def _overrides_at(self, scale: str) -> Mapping[str, Any]:
        """Return the overrides that apply only at `scale`."""

    def points(self, scale: str) -> list[Point]:
        """Return every combination of method and swept settings in the grid."""

    def reference_points(self) -> list[Point]:
        """Return the method, overrides and label of each baseline that the sweep compares with."""
