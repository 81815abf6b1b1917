"""Axes: the values of a key in a sweep, and the runs that suggestions of a search stand for."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from itertools import islice
from typing import Any

from fedscale.config import BASES, LAYOUT_KEYS, ConfigError, RunConfig
from fedscale.part import Part
from fedscale.records.keys import RUNS
from fedscale.records.schemas import check_names

COUNTED = 200
"""Points that are counted before a search starts."""


@dataclass(frozen=True)
class Axis:
    """How one key is swept: the values of a grid, and the interval or choices of a search."""

    values: tuple[Any, ...] = ()
    low: float = 0.0
    high: float = 0.0
    log: bool = False

    def __post_init__(self) -> None:
        for name in ("low", "high"):
            bound = getattr(self, name)
            object.__setattr__(self, name, int(bound) if bound == int(bound) else float(bound))

    @staticmethod
    def of(values: Any) -> Axis:
        """Return the axis of one value or several, numbers of NumPy among them."""
        if isinstance(values, Axis):
            return values
        single = isinstance(values, str | Part | type) or not hasattr(values, "__iter__")
        options = (values,) if single else tuple(values)
        return Axis(tuple(v.item() if hasattr(v, "item") else v for v in options))

    def check(self, key: str, search: bool) -> None:
        """Refuse what no sweep can vary.

        Raises:
            ConfigError: says what is allowed.
        """
        if key == "seed":
            raise ConfigError(f"seed={self.text(search)}: a sweep takes seeds as --seeds 0,1,2")
        if key in LAYOUT_KEYS:
            raise ConfigError(f"{key}={self.text(search)}: changes no result; allowed: one value")
        if not self.values and not self.searched:
            raise ConfigError(f"{key}=(): allowed: one or more values")
        if not self.values and not search:
            raise ConfigError(
                f"{key}={self.text(True)}: an interval needs a search: --search optuna (in "
                "Python: search=20)"
            )

    @property
    def searched(self) -> bool:
        """Whether a search takes an interval, not the grid's values."""
        return self.low < self.high

    @property
    def choices(self) -> dict[Any, Any]:
        """The grid's values by what a search calls them: themselves, or a part's name."""
        return {label(value): value for value in self.values}

    def text(self, search: bool) -> str:
        """Return the values, or the interval of a search, for people."""
        if search and self.searched:
            return f"{self.low:g} … {self.high:g}"
        return ", ".join(str(name) for name in self.choices)


def check_name(sweep: str) -> None:
    """Refuse a name that the records cannot have, or have for single runs.

    Raises:
        ConfigError: says what is allowed.
    """
    try:
        check_names(sweep, "run")
    except ValueError as error:
        raise ConfigError(str(error)) from None
    if sweep == RUNS:
        raise ConfigError(f"sweep={sweep!r}: is where single runs are recorded; take another name")


def label(value: Any) -> Any:
    """Return a value as a search and messages name it: parts as `Trimmed(trim=1)`."""
    if isinstance(value, type):
        return value.__name__
    if not isinstance(value, Part):
        return value
    settings = ", ".join(
        f"{name}={getattr(value, name)}" for name in sorted(value.model_fields_set)
    )
    return f"{value.display_name}({settings})" if settings else value.display_name


@dataclass(frozen=True)
class Space:
    """What a search may suggest. A key is asked for only where the run has it.

    So ε belongs to runs whose merge has an ε: to some methods, or to some values of `merge.name`.
    """

    bases: Mapping[str, RunConfig]
    """Method → the run that suggestions change."""
    axes: Mapping[str, Axis]

    def check(self) -> None:
        """Refuse a space that no run or only impossible ones belong to.

        Raises:
            ConfigError: a key that no run has, or a value that is not allowed.
        """
        for key, axis in self.axes.items():
            if not any(_has(run, key) for run in self._runs(key)):
                next(iter(self.bases.values())).replace({key: _first(axis)})
                raise ConfigError(f"{key}: no run of this search has a use for it")
        distributions = self.distributions()
        for method in self.bases:
            point = {"method": method} if "method" in distributions else {}
            for key in distributions:
                if key != "method" and self.applies(point, key):
                    point[key] = _first(self.axes[key])
            self.run(point)

    def examples(self) -> list[RunConfig]:
        """Return the methods' runs, also with other parts; with the most clients of an axis."""
        runs = [run for slot in BASES for run in self._runs(slot)]
        if axis := self.axes.get("data.clients"):
            most = axis.high if axis.searched else max(axis.values, key=int)
            runs = [run.replace({"data.clients": most}) for run in runs]
        return list({run.run_id: run for run in runs}.values())

    def distributions(self) -> dict[str, Any]:
        """Return Optuna's distribution of every key; those that decide on others come first."""
        from optuna import distributions

        by_key: dict[str, Any] = {}
        if len(self.bases) > 1:
            by_key["method"] = distributions.CategoricalDistribution([*self.bases])
        for key in sorted(self.axes, key=lambda key: not _decides(key)):
            axis = self.axes[key]
            if not axis.searched:
                by_key[key] = distributions.CategoricalDistribution([*axis.choices])
            elif self._whole(key):
                if not isinstance(axis.low, int) or not isinstance(axis.high, int):
                    raise ConfigError(f"{key}={axis.text(True)}: allowed: whole numbers")
                by_key[key] = distributions.IntDistribution(axis.low, axis.high, log=axis.log)
            else:
                by_key[key] = distributions.FloatDistribution(axis.low, axis.high, log=axis.log)
        return by_key

    def size(self, most: int) -> int:
        """Return how many points there are, or `most` where these are more."""
        from fedscale.sweep.suggestions import combinations

        if most > COUNTED:
            return most
        points = [*islice(combinations(self.distributions(), self.applies), most)]
        return len(points) if all(is_whole for _, is_whole in points) else most

    def applies(self, point: Mapping[str, Any], key: str) -> bool:
        """Whether the run of a point has a key, given what decides on it."""
        known = {name: value for name, value in point.items() if _decides(name)}
        return key == "method" or _has(self.run(known), key)

    def run(self, point: Mapping[str, Any], seed: int | None = None) -> RunConfig:
        """Return the run of a point.

        Raises:
            ConfigError: values that do not go together.
        """
        base = self.bases[point.get("method", next(iter(self.bases)))]
        changes = {
            key: value if self.axes[key].searched else self.axes[key].choices[value]
            for key, value in point.items()
            if key != "method"
        }
        return base.replace(changes if seed is None else {**changes, "seed": seed}, [])

    def _runs(self, key: str) -> Iterator[RunConfig]:
        """Yield runs with every part that the slot of a key may hold."""
        slot = key.partition(".")[0]
        for base in self.bases.values():
            yield base
            for name, axis in self.axes.items():
                if _decides(name) and name.partition(".")[0] == slot and _has(base, name):
                    yield from (base.replace({name: value}) for value in axis.values)

    def _whole(self, key: str) -> bool:
        """Whether a setting is a whole number."""
        return any(type(_value(run, key)) is int for run in self._runs(key))


def _decides(key: str) -> bool:
    """Whether a key decides which settings a run has: the method, a part, or its class."""
    slot, _, name = key.partition(".")
    return key == "method" or (slot in BASES and name in ("", BASES[slot].selector))


def _has(run: RunConfig, key: str) -> bool:
    if key in BASES:
        return getattr(run, key) is not None
    try:
        value = _value(run, key)
        return value is not None and bool(run.replace({key: value}))
    except ConfigError:  # it changes nothing there
        return False


def _value(run: RunConfig, key: str) -> Any:
    """Return a setting, also one that a user's function decides where it is not set."""
    slot, _, name = key.partition(".")
    part = getattr(run, slot, None)
    return getattr(part, name) if name in getattr(part, "loose", ()) else run.flat().get(key)


def _first(axis: Axis) -> Any:
    return axis.low if axis.searched else next(iter(axis.choices))
