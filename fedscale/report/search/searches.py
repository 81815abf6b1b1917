"""Optuna's plots of a hyperparameter search, for the HTML report and the Optuna dashboard."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from html import escape
from typing import TYPE_CHECKING, Any

from fedscale.report import scales, steps
from fedscale.report.figures import legends
from fedscale.report.options import DEFAULTS, ReportOptions
from fedscale.report.search import tuned
from fedscale.report.search.optuna_plots import study_figures
from fedscale.report.search.study import has_several_settings, latest, load_study
from fedscale.report.values import scores
from fedscale.store.io import files
from fedscale.store.parquet import reading
from fedscale.store.searches import journal, trials

if TYPE_CHECKING:
    import optuna

MAX_CONTOUR_PARAMETERS = 4
"""Maximum number of hyperparameters whose pairs get a contour plot."""
_BUTTONS = [["toImage", "zoom2d", "pan2d", "resetScale2d"]]
"""Plotly's default toolbar has a button that uploads the chart."""
_FIXED = (
    '<p class="soft">These plots show all trials and the objective of their search. They follow '
    "neither the metric nor the filters.</p>"
)


def plotly_script() -> str:
    """Return Plotly's JavaScript, for a page that works offline."""
    from plotly.offline import get_plotlyjs

    return f"<script>{get_plotlyjs()}</script>"


def of_tuned_sweep(results: files.Place, name: str) -> list[tuned.TunedSearch]:
    """Return the searches of a sweep with `--tune`, under its display names."""
    trials_folder = files.join(results, name + trials.VALIDATION)
    if not (trials.has_searches(trials_folder) and reading.is_sweep(trials_folder)):
        return []
    with legends.use_legend(files.join(results, name), reading.load(trials_folder, "runs")):
        return [*tuned.searches_of(results, name)]


def search_sections(
    results: files.Place,
    names: Sequence[str],
    tuned_searches: Mapping[str, Sequence[tuned.TunedSearch]],
) -> str:
    """Return the HTML of the plots of these sweeps' searches, and of those of tuned sweeps."""
    sections = []
    for name in dict.fromkeys(names):
        folder = files.join(results, name)
        if journal.read(folder):  # Only a sweep that ran a search has a journal.
            for options in scales.each(folder, DEFAULTS):
                sections += _section_of_scale(folder, name, options)
    sections += [_tuning_section(name, own) for name, own in tuned_searches.items() if own]
    return "".join(sections)


def _section_of_scale(folder: str, name: str, options: ReportOptions) -> list[str]:
    run_ids = [*options.scale.run_ids] if options.scale.name else None
    study = latest(folder, run_ids)
    if study is None:
        return []
    split = scores.split_name(scales.load(folder, options, "runs"))
    heading = f"<h2>Hyperparameter search: {len(study.trials)} trials</h2>{_FIXED}"
    attribute = f'data-search="{escape(scales.titled(name, options))}"'
    return [f"<section {attribute} hidden>{heading}{_charts(study, split)}</section>"]


def _tuning_section(name: str, searches: Sequence[tuned.TunedSearch]) -> str:
    """Return the plots of each search of `--tune`, which the page draws once they are opened."""
    parts: list[str] = []
    steps.announce("plotting the searches", sum(len(search.study.trials) for search in searches))
    for search in searches:
        parts.append(
            f"<details{'' if parts else ' open'}><summary>{escape(search.title)}</summary>"
            f"<template>{_charts(search.study, 'validation')}</template></details>"
        )
    heading = f"<h2>Tuning: the trials on validation data</h2>{_FIXED}"
    return f'<section data-tuned="{escape(name)}" hidden>{heading}{"".join(parts)}</section>'


def _charts(study: optuna.Study, split: str) -> str:
    from plotly.io import to_html

    config = {"responsive": True, "displaylogo": False, "modeBarButtons": _BUTTONS}
    figures = "".join(
        f"<figure>{to_html(figure, config, include_plotlyjs=False, full_html=False)}</figure>"
        for figure in study_figures(study, _as_in_tables(study, split), MAX_CONTOUR_PARAMETERS)
    )
    notes = "".join(f'<p class="soft">{escape(note)}</p>' for note in _notes(study, split))
    return f'{notes}<div class="charts">{figures}</div>'


def _notes(study: optuna.Study, split: str) -> list[str]:
    """Count the trials that Optuna's plots lack, and state the importances as the terminal does."""
    from optuna.trial import TrialState

    from fedscale.report.search import importance

    states = [trial.state for trial in study.get_trials(deepcopy=False)]
    words = {TrialState.FAIL: "failed or diverged", TrialState.PRUNED: "pruned"}
    unscored = [f"{states.count(state)} {words[state]}" for state in words if state in states]
    notes = []
    if unscored:
        notes.append(f"Trials without a final score, which have no point: {', '.join(unscored)}.")
    if len(study.directions) == 1 and has_several_settings(study):
        notes.append(importance.sentence(study, _title(study, split)))
    return [*filter(None, notes)]


def _title(study: optuna.Study, split: str) -> str:
    return f"{split} {scores.column_title(study.user_attrs['metric'])}"


def _shown_choices(choices: Sequence[Any]) -> list[Any]:
    """Return a setting's choices for Plotly, which sorts text by letter and interprets its HTML."""
    with suppress(TypeError, ValueError):  # The command line's choices are text, even numbers.
        numbers = [float(choice) for choice in choices if isinstance(choice, str)]
        if len({*filter(math.isfinite, numbers)}) == len(choices):
            return [int(number) if number.is_integer() else number for number in numbers]
    return [
        escape(choice, quote=False) if isinstance(choice, str) else choice for choice in choices
    ]


def _as_in_tables(study: optuna.Study, split: str) -> optuna.Study:
    """Copy a study with the tables' trial numbers and units, and with text that Plotly keeps."""
    import optuna
    from optuna.distributions import CategoricalDistribution
    from optuna.trial import TrialState, create_trial

    metric = study.user_attrs["metric"]
    is_percent = len(study.directions) == 1 and scores.is_percent(metric)
    factor = 100 if is_percent else 1
    shown = optuna.create_study(directions=study.directions)
    label = escape(_title(study, split), quote=False)
    shown.set_user_attr("label", label + (" (%)" if is_percent else ""))
    # Optuna counts from 0, so failed trials, which no plot shows, fill the unused numbers.
    by_number = {trial.user_attrs["trial"]: trial for trial in study.get_trials(deepcopy=False)}
    unused = create_trial(state=TrialState.FAIL)
    for number in range(max(by_number) + 1):
        trial = by_number.get(number, unused)
        params = dict(trial.params)
        spaces = dict(trial.distributions)
        for key, space in trial.distributions.items():
            if isinstance(space, CategoricalDistribution):
                choices = _shown_choices(space.choices)
                params[key] = choices[int(space.to_internal_repr(params[key]))]
                spaces[key] = CategoricalDistribution(choices)
        steps = trial.intermediate_values.items()
        copy = create_trial(
            state=trial.state,
            values=trial.values and [factor * value for value in trial.values],
            params=params,
            distributions=spaces,
            intermediate_values={step: factor * value for step, value in steps},
        )
        shown.add_trial(copy)
    return shown


def dashboard(place: files.Place, port: int) -> None:
    """Serve Optuna's dashboard for a sweep's hyperparameter search on localhost until interrupted.

    Raises:
        StoreError: there is no search, or its journal cannot be read.
    """
    import optuna
    from optuna_dashboard import run_server

    study = load_study(place)
    # The dashboard can edit and delete studies, so it gets a copy.
    storage = optuna.storages.InMemoryStorage()
    optuna.copy_study(
        from_study_name=study.study_name, from_storage=study._storage, to_storage=storage
    )
    run_server(storage, host="127.0.0.1", port=port)
