"""The options of one sweep invocation, and the limits on a sweep's size.

Most fields of `Request` are the options of `fedscale sweep` with the same names.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from numbers import Real
from typing import Any

from fedscale.benchmarks.definition.base import Benchmark
from fedscale.core.part import ConfigError
from fedscale.store.searches.baselines import Baselines
from fedscale.sweep.planning.winners import Winners

MAX_RUNS = 100_000
"""Largest number of runs in a grid, and of points in a search."""
MAX_SEARCH_RUNS = 1_000_000
"""Largest number of runs in a search, whose runs are not planned in advance."""
MAX_SEEDS = 10_000
"""Largest number of seeds in a sweep."""
_MIN_SILENCE_S = 5
"""The driver looks for silent runs only this often."""

DECIDED = "decided"
"""Value of `until` that adds seeds only until the sign of each difference is known."""


def half_width(until: Any) -> float | None:
    """Parse the `--until` option, which adds seeds until score differences are precise enough.

    Return the target half-width of their confidence intervals, in percentage points. "decided"
    gives 0, which means that only the sign of each difference is needed. None gives None.

    Raises:
        ConfigError: The value is neither of these nor a number from 0.01 to 100.
    """
    if until is None:
        return None
    if until == DECIDED:
        return 0.0
    try:
        points = float(until)
    except TypeError, ValueError:
        points = 0.0  # This value is rejected below.
    if not 0.01 <= points <= 100:
        raise ConfigError(
            f"until={until}: must be 'decided' or a number from 0.01 to 100; use 'decided' to add "
            "seeds until it is clear which method is better, or 1 to add seeds until score "
            "differences are known to ±1 percentage point"
        )
    return points


PRUNING_RULES = ("median", "hyperband", "halving")
"""Names of the pruning rules; the first is the default (compared in `benchmarks/pruning.py`)."""


@dataclass(frozen=True)
class Point:
    """One grid point of a sweep: a method and the settings to run it with, once per seed.

    `label` is a baseline's display name, and is empty for all other points.
    """

    method: str
    overrides: Mapping[str, Any]
    label: str = ""


@dataclass(frozen=True)
class Request:
    """The options of one sweep invocation, from the command line or from `Sweep.run`."""

    scale: str = "offline"
    search: str = "grid"
    """The kind of sweep: "grid" or "optuna"."""
    num_samples: int = 0
    """The number of trials in a search."""
    seeds: tuple[int, ...] = (0, 1, 2)
    workers: int = 1
    address: str = "auto"
    results: str = "results"
    fresh: bool = False
    dry_run: bool = False
    shared_path: bool = False
    prune: str = ""
    """Name of the pruning rule; empty disables pruning."""
    track: tuple[str, ...] = ()
    until: float | None = None
    """Add seeds until confidence intervals have this half-width, in percentage points. 0 waits only
    for the sign of each difference; None adds no seeds.
    """
    labels: Mapping[str, str] = field(default_factory=dict)
    """Display names of methods, components and values in tables and figures."""
    colors: Mapping[str, str] = field(default_factory=dict)
    """Colours of methods, components and values in figures."""
    overrides: Mapping[str, Any] = field(default_factory=dict)
    """The KEY=VALUE arguments, which apply to all runs."""
    typed: bool = True
    """True for command-line sweeps, which end with a report and name flags in their messages."""
    tune: int = 0
    """Validation trials per method and grid point; 0 disables tuning."""
    ranges: Mapping[str, Any] = field(default_factory=dict)
    """The `Axis` of each range that was passed to a tuned script on the command line."""
    objective: str = ""
    """The result column that ranks the runs, optionally followed by ":min" or ":max"."""
    benchmark: Benchmark | None = None
    """The benchmark that replaces the scale; `scale` is then its name."""
    baselines: str = ""
    """The value "stored" adds the benchmark's stored baselines to the tables and figures."""
    winners: Winners | None = None
    """The winners of the tuned sweep from which the runs start."""
    download: bool = False
    """Only download the datasets and models."""
    train: bool = True
    """False to report only the runs that this sweep or others in the folder have completed."""
    fresh_since: str = ""
    """In a requeued Slurm job, the time at which an earlier attempt applied `fresh`."""
    tuner: str = ""
    """The protocol of `tune`; "" stands for the default, which is `_chosen_tuner`."""
    tune_batch: int = 0
    """The number of trials that a race suggests together; 0 stands for the default."""
    tune_repeats: int = 1
    """The number of independent searches per method and grid point."""
    _first_repeat: int = 0
    """The number of the first repeat, with which a leaderboard searches a method again."""
    _baseline_selections: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    """The winners of a leaderboard that is being stored, which its further races may try."""
    max_silence: float | None = None
    """The seconds without progress after which a run's attempt fails; None ends nothing."""
    _states_seeds: bool = True
    """False if `seeds` are only the default, which those of the stored sweep replace."""
    _typed_axes: tuple[str, ...] = ()
    """The keys of the axes that the command line has given to a script."""
    _is_selection: bool = False
    """Whether the command line has selected only some of a script's methods or cases."""

    @property
    def _has_two_objectives(self) -> bool:
        return "," in str(self.objective)

    @property
    def _stated_tuner(self) -> str:
        return self.tuner or (self.benchmark.tuner if self.benchmark else "")

    @property
    def _chosen_tuner(self) -> str:
        """The stated tuner, or else the race, unless the trials are pruned.

        It is "tpe" without tuning, because the stored hashes of such commands include that name.
        """
        can_race = self.tune and not self.prune
        return self._stated_tuner or ("race" if can_race else "tpe")

    def _starting_baselines(self) -> Baselines | None:
        """Load the benchmark's stored baselines, if the methods start from their tuned values."""
        benchmark = self.benchmark
        return benchmark._stored() if benchmark and benchmark._starts_tuned else None

    def __post_init__(self) -> None:
        limit = self.max_silence
        if limit is not None and not (isinstance(limit, Real) and float(limit) >= _MIN_SILENCE_S):
            option = "--max-silence " if self.typed else "max_silence="
            raise ConfigError(
                f"{option}{limit}: must be at least {_MIN_SILENCE_S} seconds; use a number well "
                "above the duration of the slowest round or evaluation, such as 3600"
            )
        if self.fresh and not self.train:
            options = "--fresh --no-train" if self.typed else "fresh=True, train=False"
            raise ConfigError(
                f"{options}: the sweep cannot rerun everything without training; remove one of "
                "the two options"
            )
