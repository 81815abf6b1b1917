"""The values that a sweep tries for each setting: lists for grids, ranges for searches.

An `Axis` holds the values of one setting. A `Space` holds the axes of a hyperparameter search, and
turns the values that were sampled for one trial into the configuration of a run.

A run consists of components (`Part`), each of which fills a slot. For example, the aggregation rule
fills the slot `merge`. The key `merge.name` selects the component, and `merge.epsilon` is one of
its settings. Which settings exist therefore depends on the components that a trial selects. The
keys that select a method or a component are called selectors, and a search samples them first.
"""

from __future__ import annotations

import math
import os
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from itertools import islice, product
from typing import Any

from fedscale.config import BASES, LAYOUT_KEYS, ConfigError, RunConfig
from fedscale.core.credentials import is_secret, public_value, without_credentials
from fedscale.core.folds import FOLD
from fedscale.core.keys import NOISE_SOURCE_KEYS, OPTIONAL_SLOTS, RUNS
from fedscale.core.part import Part
from fedscale.store.parquet.schemas import check_names
from fedscale.sweep.planning import foreign_axes
from fedscale.sweep.planning.request import MAX_RUNS

MAX_COUNTED_POINTS = 200
"""Searches with up to this many samples count their distinct points before they start."""
Plain = bool | int | float | str | None
"""The values that Optuna can store."""
_Builder = Callable[[str, Mapping[str, Any]], RunConfig]


@dataclass(frozen=True)
class Axis:
    """The values of one setting in a sweep: a list for a grid, a range for a search, or both.

    Attributes:
        values: The grid values. A search without a range chooses among them.
        low: Lower bound of the search range.
        high: Upper bound of the search range.
        log: Sample the range on a logarithmic scale.

    Examples:
        >>> import fedscale as fs
        >>> learning_rates = fs.Axis(low=1e-4, high=0.1, log=True)
        >>> fs.Sweep("fedavg", grid={"local.lr": learning_rates}, tune=20)
        <Sweep fedavg-local.lr-tuned>
    """

    values: tuple[Any, ...] = ()
    low: float = 0.0
    high: float = 0.0
    log: bool = False

    def __post_init__(self) -> None:
        for name in ("low", "high"):
            given = getattr(self, name)
            bound = _as_number(given)
            if not math.isfinite(bound):
                raise ConfigError(
                    f"{name}={given}: the bounds of an Axis must be finite numbers; "
                    "give a search range such as Axis(low=0.001, high=1)"
                )
            # Whole bounds become integers, because the setting may be an integer.
            bound = int(bound) if bound == int(bound) else float(bound)
            object.__setattr__(self, name, bound)

    @staticmethod
    def of(values: Any) -> Axis:
        """Return an `Axis` (the values to sweep for one setting) from a value, list or array."""
        if isinstance(values, Axis):
            return values
        if fields := foreign_axes.convert(values):
            return Axis.of(fields.values) if fields.values else Axis(*fields)
        is_iterable = hasattr(values, "__iter__")
        is_single = isinstance(values, str | Part | type) or _is_graph(values) or not is_iterable
        # Read only enough of a huge or endless iterable for `check` to reject it.
        options = (values,) if is_single else islice(values, MAX_RUNS + 1)
        # `item` converts the scalars of NumPy and PyTorch to Python numbers.
        return Axis(tuple(value.item() if hasattr(value, "item") else value for value in options))

    def check(self, key: str, search: bool) -> None:
        """Raise ConfigError if the setting `key` cannot be swept over these values.

        A range without a list of values is valid only in a hyperparameter search (`search=True`).
        """
        if len(self.values) > MAX_RUNS:
            raise ConfigError(
                f"{key}: the grid lists more than {MAX_RUNS:,} values for this setting; use fewer, "
                "or search a range with Axis(low=…, high=…)"
            )
        if key == "seed":
            raise ConfigError(
                f"seed={self.text(search)}: the seed cannot be an axis of the grid; use --seeds "
                "0,1,2 to repeat every configuration with several seeds"
            )
        if any(is_secret(key, value) and not value.isdecimal() for value in self.values):
            raise ConfigError(
                f"{key}: this name marks a secret, which is not stored, so it cannot be swept; "
                "give one value, or rename the setting"
            )
        # Settings such as `workers` only say how a run is executed.
        if key in (*LAYOUT_KEYS, *NOISE_SOURCE_KEYS):
            raise ConfigError(
                f"{key}={self.text(search)}: this setting does not affect results, so it cannot be "
                "swept; give one value"
            )
        if not self.values and not self.searched:
            raise ConfigError(
                f"{key}=(): this setting has no values, so there is nothing to sweep; give a list "
                "of values, or a range with low < high"
            )
        if self.searched and self.log and self.low <= 0:
            raise ConfigError(
                f"{key}={self.text(search=True)}: a logarithmic range must start above 0; use a "
                "positive lower bound or a linear range"
            )
        if not self.values and not search:
            remedy = "--search optuna (in Python: search=20)"
            if is_tunable(key):
                remedy = "--tune 16 or --search optuna (in Python: tune=16 or search=20)"
            raise ConfigError(
                f"{key}={self.text(search=True)}: a range needs a search, but this sweep is a "
                f"grid; list the values with commas, or add {remedy}"
            )

    @property
    def searched(self) -> bool:
        """Whether the axis has a range from `low` to `high`, and not only a list of values."""
        return self.low < self.high

    @property
    def _first(self) -> Any:
        """The first of the values, or else the lower bound."""
        return self.values[0] if self.values else self.low

    def _clip(self, value: Any) -> Any:
        """Return the nearest value within the range. An axis without one leaves it unchanged."""
        return min(max(value, self.low), self.high) if self.searched else value

    @cached_property
    def choices(self) -> dict[Any, Any]:
        """A mapping from Optuna's categorical choices to the setting values that they stand for.

        Optuna stores only plain values, so an object is represented by its text form. Objects with
        the same text, such as two lambdas, are numbered.
        """
        choices: dict[Any, Any] = {}
        for position, value in enumerate(self.values, 1):
            name = label(value)
            earlier = choices.get(name, value)
            is_same = earlier == value if isinstance(value, Plain | Part) else earlier is value
            choices[name if is_same else f"{name} #{position}"] = value
        return choices

    def _label_of(self, value: Any) -> Any:
        """Return the name under which `choices` has one of the `values`."""
        names = (name for name, choice in self.choices.items() if choice is value)
        return next(names, label(value))

    def text(self, search: bool) -> str:
        """Format the setting's values as "1, 2, 3", or its range as "1 … 3" if `search` is true."""
        if search and self.searched:
            return f"{self.low:g} … {self.high:g}"
        return ", ".join(str(name) for name in self.choices)


def _is_graph(value: object) -> bool:
    """Return whether `value` is a NetworkX graph, without importing that library."""
    networkx = sys.modules.get("networkx")
    return networkx is not None and isinstance(value, networkx.Graph)


def _as_number(bound: Any) -> float:
    """Convert a text such as "1e-4", which is how YAML loads that number. NaN means no number."""
    if isinstance(bound, int):  # A float cannot hold every integer.
        return bound
    try:
        return float(bound)
    except TypeError, ValueError:
        return math.nan


def parse_axis(key: str, value: str) -> Axis | None:
    """Parse a command-line list ("0.1,1") or range ("0.01..1:log") for the setting `key`.

    Return None if `value` is a single value, which is not swept.
    """
    is_path = "/" in value or ".py" in value  # A path may contain ".." too.
    if ".." in value and not is_path:
        return _parse_range(key, value)
    if key == "data.name" and os.path.exists(os.path.expanduser(value)):
        return None  # a path may contain a comma
    values = value.split(",")
    if key == FOLD:
        values = [fold for word in values for fold in _expand_folds(word)]
    if values == [value]:
        return None
    if "" in values or len(set(values)) < len(values):
        raise ConfigError(
            f"{key}={value}: a value is empty or repeated; give different values, separated by "
            "commas"
        )
    return Axis(tuple(values))


def _expand_folds(word: str) -> list[str]:
    """Return the folds of a word such as "0-4", as `--seeds` reads it, or else the word alone."""
    match = re.fullmatch(r"(\d{1,3})-(\d{1,3})", word)
    if match is None:
        return [word]
    first, last = map(int, match.groups())
    if first > last:
        raise ConfigError(f"{FOLD}={word}: the range is empty; write {FOLD}={last}-{first}")
    return [str(fold) for fold in range(first, last + 1)]


def _parse_range(key: str, text: str) -> Axis:
    """Parse LOW..HIGH or LOW..HIGH:log for the setting `key`."""
    interval, _, suffix = text.partition(":")
    try:
        low, high = (float(word) for word in interval.split(".."))
    except ValueError:
        low = high = 0.0  # This empty range is rejected below.
    has_valid_bounds = -math.inf < low < high < math.inf
    has_valid_suffix = suffix == "" or (suffix == "log" and low > 0)
    if not (has_valid_bounds and has_valid_suffix):
        raise ConfigError(
            f"{key}={text}: invalid range; write LOW..HIGH with LOW below HIGH, such as "
            "0..0.9, or add :log for a logarithmic range of positive numbers, such as "
            "0.001..1:log"
        )
    return Axis(low=low, high=high, log=suffix == "log")


def check_name(sweep: str) -> None:
    """Raise ConfigError if a sweep name is not a valid folder name or is reserved."""
    try:
        # The function also checks a run ID, for which any valid name will do here.
        check_names(sweep, "run")
    except ValueError as error:
        raise ConfigError(str(error)) from None
    if sweep == RUNS:
        raise ConfigError(
            f"sweep={sweep!r}: this name is reserved for the folder that stores the results of "
            "single runs; choose another name for the sweep"
        )


def label(value: Any) -> Any:
    """Represent a swept value as a number or string, for display and for Optuna.

    A component object becomes text such as `Trimmed(trim=1)`, a class or function becomes its
    name, and a URI loses its credentials. The result is the same in every process.
    """
    if isinstance(value, Plain):
        return without_credentials(value)
    if not isinstance(value, Part):
        text = getattr(value, "__name__", None) or str(value)
        is_unfit = "\n" in text or " at 0x" in text
        return type(value).__name__ if is_unfit else without_credentials(text)
    # `model_fields_set` has the names of the settings that were given explicitly.
    settings = ", ".join(
        f"{name}={public_value(name, getattr(value, name))}"
        for name in sorted(value.model_fields_set)
    )
    return f"{value.display_name}({settings})" if settings else value.display_name


@dataclass(frozen=True)
class Space:
    """A hyperparameter search space in which a setting is sampled only for runs that use it.

    For example, `merge.epsilon` is sampled only if the trial's aggregation rule has that setting.

    A point holds the values of one trial by key, such as {"method": "fedavg", "local.lr": 0.1}.
    Its key "method" is not an axis: it chooses among `bases`, and is omitted if there is only one.
    """

    bases: Mapping[str, RunConfig]
    """The base configuration of each method, to which sampled values are applied."""
    axes: Mapping[str, Axis]
    _builder: _Builder | None = field(default=None, kw_only=True, compare=False, repr=False)
    """Builds a method's run with the given overrides, instead of applying them to its base."""

    def run(self, point: Mapping[str, Any], seed: int | None = None) -> RunConfig:
        """Return the run configuration with the sampled hyperparameter values in `point`.

        Raises:
            ConfigError: The values are incompatible.
        """
        method = point.get("method", next(iter(self.bases)))
        changes = self._settings(point)
        if seed is not None:
            changes["seed"] = seed
        return self._build(method, changes)

    def _settings(self, point: Mapping[str, Any]) -> dict[str, Any]:
        """Return the overrides for `point`, which has only the label of a listed value."""
        return {
            key: value if self.axes[key].searched else self.axes[key].choices[value]
            for key, value in point.items()
            if key != "method"
        }

    def _build(self, method: str, changes: Mapping[str, Any]) -> RunConfig:
        if self._builder:
            return self._builder(method, changes)
        return replace_if_used(self.bases[method], changes)

    def error(self, point: Mapping[str, Any]) -> str:
        """Return why the hyperparameter values in `point` are invalid, or "" if they are valid."""
        try:
            self.run(point)
        except ConfigError as error:
            return str(error)
        return ""

    def applies(self, point: Mapping[str, Any], key: str) -> bool:
        """Return whether a trial uses the hyperparameter `key`, given its values so far (`point`).

        For example, `optimizer.rho` is used only if the trial has sampled the SAM optimizer.
        """
        if key == "method":
            return True
        # Only the method and the components that were selected so far decide which settings exist.
        selectors = {name: value for name, value in point.items() if is_selector(name)}
        run = self.run(selectors)
        is_component_chosen = any(
            slot_of(name) == slot_of(key) for name in selectors if name != key
        )
        if is_component_chosen:
            # The trial's choice for this slot is final. For example, once it has sampled
            # server.name=none, `server.lr` must not add a server optimizer.
            return has_setting(run, key)
        return self._can_assign(run, key)

    def _can_assign(self, run: RunConfig, key: str) -> bool:
        """Return whether `run` has the setting `key`, or would gain it by being given a value."""
        slot = slot_of(key)
        axis = self.axes[key]
        # The slots in `OPTIONAL_SLOTS`, such as `lora`, stay empty until a setting fills them.
        is_slot_empty = slot in OPTIONAL_SLOTS and getattr(run, slot) is None
        if is_slot_empty:
            return _adds_component(run, key, axis)
        return has_setting(run, key)

    @property
    def _sampling_order(self) -> list[str]:
        """The keys of the axes, beginning with the selectors."""
        return sorted(self.axes, key=lambda key: not is_selector(key))

    def distributions(self) -> dict[str, Any]:
        """Return the Optuna distribution of each searched setting, in sampling order.

        Methods and components come first because they determine which other settings exist.
        """
        from optuna import distributions

        by_key: dict[str, Any] = {}
        if len(self.bases) > 1:
            by_key["method"] = distributions.CategoricalDistribution(list(self.bases))
        for key in self._sampling_order:
            axis = self.axes[key]
            if not axis.searched:
                by_key[key] = distributions.CategoricalDistribution(list(axis.choices))
            elif self._is_integer(key):
                low, high = _integer_bounds(key, axis)
                by_key[key] = distributions.IntDistribution(low, high, log=axis.log)
            else:
                by_key[key] = distributions.FloatDistribution(axis.low, axis.high, log=axis.log)
        return by_key

    def _is_integer(self, key: str) -> bool:
        """Return whether the hyperparameter named `key` takes integer values."""
        runs = self._candidate_runs(slot_of(key))
        with_integer = [run for run in runs if type(setting_value(run, key)) is int]
        axis = self.axes[key]
        fractions = [bound for bound in (axis.low, axis.high) if isinstance(bound, float)]
        # The argument of a user's function may take fractions, although its default is 0.
        with suppress(ConfigError):
            for run, bound in product(with_integer, fractions):
                run.replace({key: bound})
            return bool(with_integer) and not fractions
        return True

    def _candidate_runs(self, slot: str) -> Iterator[RunConfig]:
        """Yield a run configuration for each component that a trial can have in `slot`.

        For the slot `merge`, these are each method's base configuration and one variant of it for
        each value of the axis `merge.name`.
        """
        for method, base in self.bases.items():
            yield base
            for name, axis in self.axes.items():
                selects_component = is_selector(name) and slot_of(name) == slot
                if selects_component and self._can_assign(base, name):
                    for value in axis.values:
                        yield self._build(method, {name: value})

    def size(self, most: int) -> int:
        """Return the number of distinct hyperparameter combinations, capped at `most`."""
        from fedscale.sweep.search.suggestions import combinations

        if most > MAX_COUNTED_POINTS:
            return most  # Counting is skipped, and the space is assumed to be large enough.
        # `combinations` enumerates the values of the integer and categorical settings. It yields
        # (point, is_complete), where a point is incomplete if it also needs a continuous setting.
        points = list(islice(combinations(self.distributions(), self.applies), most))
        if all(is_complete for _, is_complete in points):
            return len(points)
        return most  # A continuous range has any number of values.

    def examples(self) -> list[RunConfig]:
        """Return sample run configurations for validating the search and estimating its cost.

        They cover every method, component and listed value, except for lists of data settings.
        Ranges have the value nearest to the default, and `data.clients` its largest.
        """
        runs = [self._build(*example) for example in self._example_settings]
        distinct_runs = {run.run_id: run for run in runs}
        return list(distinct_runs.values())

    @cached_property
    def _example_settings(self) -> list[tuple[str, dict[str, Any]]]:
        """The method and the overrides of each of the `examples`."""
        choices = [
            {key: name}
            for key, axis in self.axes.items()
            # An example for each dataset would load them all, although few may be sampled.
            if is_selector(key) or not (axis.searched or slot_of(key) == "data")
            for name in islice(axis.choices, MAX_COUNTED_POINTS)
        ]
        examples = []
        for method, choice in product(self.bases, choices or [{}]):
            point = {"method": method}
            for key in self._sampling_order:
                if self.applies(point, key):
                    point[key] = choice.get(key, self._example_value(method, key))
            if self.error(point):  # Some values may be valid only with those of other settings.
                point = self._lowest_point(method)
            examples.append((method, self._settings(point)))
        return examples

    def _example_value(self, method: str, key: str) -> Any:
        axis = self.axes[key]
        if key == "data.clients":
            return axis.high if axis.searched else max(axis.values, key=_as_number)
        default = setting_value(self.bases[method], key)
        if axis.searched and isinstance(default, int | float):
            return axis._clip(default)
        return _first_value(axis)

    def check(self) -> None:
        """Validate the search space before any trial starts.

        Raise ConfigError if no run has one of the searched settings, or if a listed value or an end
        of a search range is invalid.
        """
        self._check_keys_are_used()
        self.distributions()  # raises an error if an integer setting has invalid bounds
        for method in self.bases:
            lowest = self._lowest_point(method)
            self.run(lowest)  # raises an error if a lower bound is invalid
            self._check_upper_bounds(lowest)
            self._check_lists(lowest)

    def _check_lists(self, lowest: Mapping[str, Any]) -> None:
        """Raise ConfigError for a listed value that suits neither end of the other axes."""
        lists = {
            key: list(islice(axis.choices, MAX_COUNTED_POINTS))
            for key, axis in self.axes.items()
            if key in lowest and not (axis.searched or is_selector(key))
        }
        last = {key: names[-1] for key, names in lists.items()}
        highest = {**lowest, **self._highest_values(lowest), **last}
        for key, names in lists.items():
            for name in names:
                if self.error({**highest, key: name}):
                    self.run({**lowest, key: name})

    def _uses(self, key: str) -> bool:
        """Return whether any trial can have the searched setting `key`."""
        return any(self._can_assign(run, key) for run in self._candidate_runs(slot_of(key)))

    def _check_keys_are_used(self) -> None:
        """Raise ConfigError if no run in the search has one of the searched settings."""
        for key, axis in self.axes.items():
            if self._uses(key):
                continue
            # The key is unusable. Assigning it to a run may raise a more specific ConfigError than
            # the one below, such as one that corrects its spelling, so that is tried first.
            first_base = next(iter(self.bases.values()))
            first_base.replace(self._settings({key: _first_value(axis)}))
            raise ConfigError(
                f"{key}: no run in this search has this setting; remove it from the search "
                "space, or add a method that uses it"
            )

    def _lowest_point(self, method: str) -> dict[str, Any]:
        """Return a method's point with each range at its lower bound and each list at its start."""
        point: dict[str, Any] = {"method": method}
        # The keys are in sampling order, so the values so far decide whether the next one applies.
        for key in self._sampling_order:
            if key != "method" and self.applies(point, key):
                point[key] = _first_value(self.axes[key])
        return point

    def _check_upper_bounds(self, lowest: Mapping[str, Any]) -> None:
        """Raise ConfigError if a search range extends beyond the valid values of its setting.

        `lowest` is the valid point with all ranges at their lower bounds.
        """
        highest = self._highest_values(lowest)
        # Some upper bounds are valid only together. For example, a large `prompts.count` needs a
        # large `prompts.pool`.
        if not self.error({**lowest, **highest}):  # `error` returns "" for a valid point.
            return
        # Others may exclude each other, so it is also enough that each one is valid on its own.
        for key, value in highest.items():
            if self.error({**lowest, key: value}):
                # `run` raises the ConfigError. It gets the bound as the user wrote it, so that the
                # message quotes 2 instead of 1.9999999999999998.
                self.run({**lowest, key: self.axes[key].high})

    def _highest_values(self, point: Mapping[str, Any]) -> dict[str, float]:
        """Return the largest value that can be sampled for each setting of `point` with a range."""
        highest = {}
        for key, axis in self.axes.items():
            if not axis.searched or key not in point:
                continue
            if self._is_integer(key):
                highest[key] = axis.high
            else:  # The bound itself is never sampled, and may be invalid, as a momentum of 1 is.
                highest[key] = math.nextafter(axis.high, axis.low)
        return highest


def setting_value(run: RunConfig, key: str) -> Any:
    """Return the value of the setting `key` in the configuration `run`.

    For an argument of a custom function that the user did not set, return the argument's default.
    """
    slot, _, name = key.partition(".")
    component = getattr(run, slot, None)
    # If a component wraps a user's function, the function's arguments are its settings. `loose`
    # names those that reach the function through `**kwargs`. `run.flat()` omits them unless the
    # user has set them, so they are read from the component.
    keyword_settings = getattr(component, "loose", ())
    if name in keyword_settings:
        return getattr(component, name)
    return run.flat().get(key)  # `flat` returns the run's settings by dotted key.


def has_setting(run: RunConfig, key: str) -> bool:
    """Return whether the configuration `run` uses the setting or component named `key`."""
    if key in BASES:  # The key is a slot alone.
        return getattr(run, key) is not None
    try:
        value = setting_value(run, key)
        if value is None:
            return False
        # A run also holds values of settings that have no effect on it. `replace`, which returns a
        # changed copy of the run, raises a ConfigError for such a setting. Assigning the present
        # value again therefore tests whether the setting is used.
        run.replace({key: value})
    except ConfigError:
        return False
    return True


def _adds_component(run: RunConfig, key: str, axis: Axis) -> bool:
    """Return whether a value of `axis` fills an empty slot with a component that uses `key`.

    For example, assigning `lora.alpha` may fill the slot `lora`. Invalid values are skipped.
    """
    values = (axis.low, axis.high) if axis.searched else axis.values
    for value in values:
        with suppress(ConfigError):
            if has_setting(replace_if_used(run, {key: value}), key):
                return True
    return False


def replace_if_used(run: RunConfig, changes: Mapping[str, Any]) -> RunConfig:
    """Return a validated copy of `run` with `changes`, ignoring the settings that it lacks."""
    ignored: list[str] = []  # Given a list, `replace` collects them instead of raising an error.
    return run.replace(changes, ignored)


def slot_of(key: str) -> str:
    """Return the slot to which a setting belongs, such as "merge" for "merge.epsilon"."""
    return key.partition(".")[0]


def is_tunable(key: str) -> bool:
    """Return whether `--tune` may choose a setting, which must not define the problem itself."""
    return slot_of(key) not in ("data", "task", "metric")


def is_selector(key: str) -> bool:
    """Return whether the setting `key` chooses a method or component, as `optimizer.name` does."""
    slot, _, name = key.partition(".")
    # A base class's `selector` is the setting that chooses the component, and is usually "name".
    # A slot alone, such as "optimizer", also chooses the component.
    return key == "method" or (slot in BASES and name in ("", BASES[slot].selector))


def _integer_bounds(key: str, axis: Axis) -> tuple[int, int]:
    """Return the bounds of an integer setting's range, or raise ConfigError if they are invalid."""
    if not isinstance(axis.low, int) or not isinstance(axis.high, int):
        raise ConfigError(
            f"{key}={axis.text(search=True)}: the bounds must be whole numbers because "
            "this setting is an integer; use a range such as 1..10"
        )
    if axis.high > 2**53:  # Optuna represents integers as floats
        raise ConfigError(
            f"{key}={axis.text(search=True)}: the range is too large for Optuna; use "
            "an upper bound of at most 2^53"
        )
    return axis.low, axis.high


def _first_value(axis: Axis) -> Any:
    """Return the lower bound of a range, or the first value of a list."""
    return axis.low if axis.searched else next(iter(axis.choices))
