"""Find the baseline that a method extends, with which its tuning compares it."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

from fedscale.config import RunConfig
from fedscale.core.folds import fold_of
from fedscale.store.experiments import defines_experiment
from fedscale.store.searches import selection_updates
from fedscale.store.searches.tuning import Selection
from fedscale.sweep.planning.request import Request
from fedscale.sweep.tuning.search import Search


class _Candidate(NamedTuple):
    """A search or an earlier winner, with the settings by which it is compared with others."""

    source: Search | Selection
    settings: Mapping[str, object]
    tuned_keys: Collection[str]

    @staticmethod
    def of(source: Search | Selection) -> _Candidate:
        """Describe a search by its untuned test run, and a winner by its tuned one."""
        if isinstance(source, Search):
            return _Candidate(source, source.base.content(), source.space.axes.keys())
        return _Candidate(source, source.content, {*source.chosen, *source.defaults})

    def differing_keys(self, other: _Candidate) -> list[str]:
        """Return the settings that differ although neither search has tuned them."""
        keys = {*self.settings, *other.settings}.difference(self.tuned_keys, other.tuned_keys)
        return [key for key in keys if self.settings.get(key) != other.settings.get(key)]

    def distance_to(self, other: _Candidate) -> tuple[int, int]:
        """Count the differing settings and, to break ties, those that only this search tunes."""
        return len(self.differing_keys(other)), len({*self.tuned_keys} - {*other.tuned_keys})

    def has_experiment_of(self, other: _Candidate) -> bool:
        """Return whether both searches belong to the same experiment."""
        return not any(map(defines_experiment, self.differing_keys(other)))


def link(searches: Sequence[Search], request: Request) -> None:
    """Give each search of one repeat its baseline: another of them, or else a saved winner.

    A winner in the sweep's own folder precedes the benchmark's, so that adding a method later gives
    the same result as listing it with its baseline.
    """
    saved = selection_updates.saved_selections(searches[0].final.folder)
    listed = [_Candidate.of(search) for search in searches]
    earlier = [_Candidate.of(winner) for winner in saved if winner.repeat == searches[0].repeat]
    stored = [_Candidate.of(winner) for winner in _stored_winners(request)]
    for search, own in zip(searches, listed, strict=True):
        if search.trials > 1 and not search._tries_every_point:
            comparable = [winner for winner in earlier if own.has_experiment_of(winner)]
            search.baseline = _baseline_of(search, groups=[listed, comparable, stored])


def _baseline_of(
    search: Search, groups: Sequence[Sequence[_Candidate]]
) -> Search | Selection | None:
    """Return the most similar search of the nearest extended method, preferring earlier groups.

    It must have tuned one of this search's settings.
    """
    own = _Candidate.of(search)
    for name in _extended_methods(search.base):
        if name == search.point.method:
            continue
        for group in groups:
            of_method = [other for other in group if other.settings["method"] == name]
            usable = [other for other in of_method if search.space.axes.keys() & other.tuned_keys]
            # The search of another fold has seen this fold's test samples.
            usable = [other for other in usable if fold_of(other.settings) == fold_of(own.settings)]
            if usable:
                return min(usable, key=own.distance_to).source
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


def _stored_winners(request: Request) -> list[Selection]:
    """Return the winners of the benchmark's methods, without the controls that vary them."""
    stored = request._starting_baselines()
    selections = stored.selections if stored else request._baseline_selections
    winners = [Selection(**fields) for fields in selections.values()]
    return [winner for winner in winners if winner._is_plain_method]
