"""Find the baseline that a method extends, whose winner its race also tries."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence

from fedscale.config import RunConfig
from fedscale.records import _selection_updates
from fedscale.records.tuning import Selection
from fedscale.sweep._tuning.race import Race
from fedscale.sweep.request import Request

_EXPERIMENT = ("data.", "backbone.", "rounds")
"""An earlier winner is a baseline only if it shares the settings with these prefixes."""


def link(races: Sequence[Race], request: Request) -> None:
    """Give each race of one repeat its baseline: another of these races, or else a saved winner.

    A winner in the sweep's own folder precedes the benchmark's, so that adding a method later gives
    the same result as listing it with its baseline.
    """
    earlier = _selection_updates.saved_selections(races[0].final.folder)
    stored = _stored_winners(request)
    by_method = defaultdict[str, list[Race]](list)
    for race in races:
        by_method[race.point.method].append(race)
    for race in races:
        tries_every_point = race.space.size(race.trials + 1) <= race.trials
        if race.trials > 1 and not tries_every_point:
            saved = {**stored, **_in_same_experiment(race, earlier)}
            race.baseline = _baseline_of(race, by_method, saved)


def _in_same_experiment(race: Race, winners: Sequence[Selection]) -> dict[str, Selection]:
    """Return, by method, the winner of this repeat and experiment that is most like the race."""
    if not winners:
        return {}
    settings = race.base.content()

    def differing_keys(winner: Selection) -> list[str]:
        keys = settings.keys() | winner.content.keys()
        untuned = keys - winner.defaults.keys() - race.space.axes.keys()
        return [key for key in untuned if settings.get(key) != winner.content.get(key)]

    nearest: dict[str, Selection] = {}
    for winner in sorted(winners, key=lambda winner: len(differing_keys(winner))):
        differs = any(key.startswith(_EXPERIMENT) for key in differing_keys(winner))
        if winner.repeat == race.repeat and not differs:
            nearest.setdefault(winner.name, winner)
    return nearest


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
