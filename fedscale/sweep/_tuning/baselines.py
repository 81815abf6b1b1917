"""Find the baseline that a method extends, whose winner its race also tries."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence

from fedscale.config import RunConfig
from fedscale.records.tuning import Selection
from fedscale.sweep._tuning.race import Race
from fedscale.sweep.request import Request


def link(races: Sequence[Race], request: Request) -> None:
    """Give each race of one repeat its baseline: another of these races, or else a stored one."""
    stored = _stored_winners(request)
    by_method = defaultdict[str, list[Race]](list)
    for race in races:
        by_method[race.point.method].append(race)
    for race in races:
        tries_every_point = race.space.size(race.trials + 1) <= race.trials
        if race.trials > 1 and not tries_every_point:
            race.baseline = _baseline_of(race, by_method, stored)


def _baseline_of(
    race: Race, by_method: Mapping[str, Sequence[Race]], stored: Mapping[str, Selection]
) -> Race | Selection | None:
    """Return the nearest extended method that has tuned one of this race's settings."""
    tuned_keys = race.space.axes.keys()
    for name in _extended_methods(race.base):
        if name == race.point.method:
            continue
        candidates = [other for other in by_method[name] if tuned_keys & other.space.axes.keys()]
        if candidates:
            return max(candidates, key=lambda other: _shared_grid_values(race, other))
        if name in stored and tuned_keys & stored[name].chosen.keys():
            return stored[name]
    return None


def _extended_methods(run: RunConfig) -> Iterator[str]:
    """Yield the names of a method's parent classes, and then its protocol's plain method."""
    if run.method in ("fedavg", "dpsgd", "dpsgd_pt"):
        return
    if run.algorithm is not None:
        for parent in type(run.algorithm).__mro__[1:]:
            yield vars(parent).get("key") or parent.__name__
    if run.graph is not None:
        yield "dpsgd_pt" if run.prompts else "dpsgd"
    elif run.regime.key != "centralized" and not run.prompts:
        yield "fedavg"


def _shared_grid_values(race: Race, other: Race) -> int:
    # The points of a grid share the objects of their values, some of which cannot be compared.
    return sum(
        other.point.overrides.get(key) is value for key, value in race.point.overrides.items()
    )


def _stored_winners(request: Request) -> Mapping[str, Selection]:
    benchmark = request.benchmark
    stored = benchmark._stored() if benchmark and benchmark._starts_tuned else None
    selections = stored.selections if stored else request._baseline_selections
    return {name: Selection(**fields) for name, fields in selections.items()}
