"""Load the hyperparameter searches behind a sweep with `--tune`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from fedscale.report import tables
from fedscale.report.search.study import of_searches
from fedscale.store.io import files
from fedscale.store.searches import inherited_trials, journal, tuning
from fedscale.store.searches.trials import VALIDATION, tuning_places
from fedscale.store.searches.tuning import Selection

if TYPE_CHECKING:
    import optuna


class TunedSearch(NamedTuple):
    """One search of `--tune`."""

    name: str
    """Its method, grid point and repeat."""
    study: optuna.Study
    selection: Selection | None
    """Its result, or None if it has not ended."""

    @property
    def title(self) -> str:
        """A text such as "FedAvg, data.alpha=0.1: trial 6 was selected, with local.lr=0.3"."""
        selection = self.selection
        if selection is None or selection.trial is None:
            return self.name
        how = "won the race of the finalists" if selection.tuner == "race" else "was selected"
        values = f", with {values_text(selection.chosen)}" if selection.chosen else ""
        return f"{self.name}: trial {selection.trial + 1} {how}{values}"


def values_text(values: Mapping[str, object]) -> str:
    """Return a text such as "local.lr=0.3, local.mu=0.01"."""
    return ", ".join(f"{key}={tables.format_value(value)}" for key, value in values.items())


def searches_of(results: files.Place, sweep: str) -> Iterator[TunedSearch]:
    """Yield each search that has selected values for the sweep.

    Before any search has ended, these are the searches that have begun.
    """
    folder = files.join(results, sweep + VALIDATION)
    searches_by_place = {place: journal.read(place) for place in tuning_places(folder)}
    searches = [search for of_place in searches_by_place.values() for search in of_place]
    if not searches:
        return
    stored = tuning.read(files.join(results, sweep))
    selections = [selection for selection in stored if selection.trial_runs]
    # The variant with a selection's own inherited trial shares the most runs with it.
    for place, of_place in searches_by_place.items():
        searches += inherited_trials.completed_searches(place, of_place, selections)
    studies = of_searches(folder, searches)
    for selection in selections:
        if study := _study_of(selection, studies):
            yield TunedSearch(_name(selection), study, selection)
    if not selections:
        for search, study in zip(searches, studies, strict=True):
            yield TunedSearch(tables.method_title(search["about"].get("method", "")), study, None)


def _study_of(selection: Selection, studies: Sequence[optuna.Study]) -> optuna.Study | None:
    """Return the latest study with the most runs of a selection. All ranges share the first run."""
    run_ids = set(selection.trial_runs)

    def num_shared(study: optuna.Study) -> int:
        trials = study.get_trials(deepcopy=False)
        return sum(len(run_ids.intersection(trial.user_attrs["run_ids"])) for trial in trials)

    study = max(reversed(studies), key=num_shared)
    return study if num_shared(study) else None


def _name(selection: Selection) -> str:
    repeat = f"repeat {selection.repeat + 1}" if selection.seeds else ""
    parts = [tables.method_title(selection.name), selection.condition, repeat]
    return ", ".join(filter(None, parts))
