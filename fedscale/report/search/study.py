"""Load a search as an Optuna study whose trials know their runs."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from fedscale.report.values import final_table, rank
from fedscale.store.current import StoredSweep
from fedscale.store.io import files
from fedscale.store.parquet import reading
from fedscale.store.searches import journal, trial_history
from fedscale.store.searches.trials import COLUMN, empty_study, ended_trials
from fedscale.store.snapshot import consistently

if TYPE_CHECKING:
    import optuna
    import pandas as pd


def load_study(path_or_uri: files.Place) -> optuna.Study:
    """Load a sweep's latest search as an Optuna study in memory.

    It has the trials that have ended. Their `user_attrs` hold `trial`, the number in the column of
    that name, the `run_ids`, and the objective's `scores` by seed. A trial with a failed or
    diverged run has the state FAIL. Its runs give a trial its times, and their mean objective in
    each evaluated round gives its intermediate values. Changes to the study are not saved.

    Args:
        path_or_uri: The sweep's folder, such as `results/dfrost_eps`.

    Raises:
        StoreError: The folder has no search with a finished trial, or its log is damaged.

    Examples:
        >>> import fedscale as fs
        >>> small = {"backbone.name": "mlp", "data.clients": 4, "data.train_size": 200, "rounds": 1}
        >>> options = {"grid": {"local.lr": fs.Axis(low=0.01, high=0.1)}, "search": 2}
        >>> _ = fs.Sweep("fedavg", overrides=small, name="rate", seeds=[0], **options).run()
        data.name=...
        >>> list(fs.load_study("results/rate").best_params)
        ['local.lr']
    """
    if study := latest(path_or_uri):
        return trial_history.with_history(study, path_or_uri)
    raise files.StoreError(
        f"{files.display_path(path_or_uri)}: this folder has no hyperparameter search with a "
        "finished trial; run a sweep with --search"
    )


def latest(folder: files.Place, run_ids: Collection[str] | None = None) -> optuna.Study | None:
    """Return the latest search with a finished trial and, if they are given, one of these runs."""
    for search in reversed(journal.read(folder)):
        study = of_search(folder, search)
        trials = study.get_trials(deepcopy=False)
        own_ids = {run_id for trial in trials for run_id in trial.user_attrs["run_ids"]}
        if trials and (run_ids is None or own_ids.intersection(run_ids)):
            return study
    return None


def searched_in(folder: files.Place, runs: pd.DataFrame) -> optuna.Study | None:
    """Return the latest search to which some of `runs` belong."""
    return latest(folder, runs["run_id"].tolist()) if COLUMN in runs else None


def has_several_settings(study: optuna.Study) -> bool:
    """Return whether a study's trials cover more than one setting."""
    return len({key for trial in study.get_trials(deepcopy=False) for key in trial.params}) > 1


def of_search(folder: files.Place, search: Mapping[str, Any]) -> optuna.Study:
    """Return the study of one entry of a sweep's journal."""
    (study,) = of_searches(folder, [search])
    return study


def of_searches(folder: files.Place, searches: Sequence[Mapping[str, Any]]) -> list[optuna.Study]:
    """Return the studies of several searches, whose runs are read from `folder` once."""
    if reading.is_sweep(folder):
        trials_by_search = consistently(folder, partial(_scored_trials, searches))
    else:
        trials_by_search = [ended_trials(search, None) for search in searches]
    studies = []
    for search, trials in zip(searches, trials_by_search, strict=True):
        study = empty_study(folder, search)
        study.set_user_attr("metric", _metric(search))
        study.add_trials(trials)
        studies.append(study)
    return studies


def _metric(search: Mapping[str, Any]) -> str:
    return str(search["about"].get("metric", "score"))


def _scored_trials(
    searches: Sequence[Mapping[str, Any]], sweep: StoredSweep
) -> list[list[optuna.trial.FrozenTrial]]:
    from optuna.trial import TrialState

    runs = sweep.runs.set_index("run_id")
    seeds = runs["seed"].to_dict()
    lost = {*runs.index[runs["status"].isin(rank.LOST)]}
    finals = final_table.values(sweep, sweep.runs)
    trials_by_search = []
    for search in searches:
        metric = _metric(search)
        scores = finals.reindex(columns=[metric])[metric].dropna().to_dict()
        trials = ended_trials(search, sweep._stored.runs, omitted=sweep.invalidated)
        for trial in trials:
            run_ids = trial.user_attrs["run_ids"]
            by_seed = {seeds[run_id]: scores[run_id] for run_id in run_ids if run_id in scores}
            trial.set_user_attr("scores", by_seed)
            if lost.intersection(run_ids):  # Its value may be the sweep's penalty.
                trial.state = TrialState.FAIL
                trial.values = None
        _equalize_ties(trials)
        trials_by_search.append(trials)
    return trials_by_search


def _equalize_ties(trials: Sequence[optuna.trial.FrozenTrial]) -> None:
    """Give tied trials the first one's exact value, so that Optuna's best trial is the table's."""
    first_values: dict[float, float] = {}
    for trial in trials:
        if trial.values and len(trial.values) == 1:
            (value,) = trial.values
            trial.values = [first_values.setdefault(rank.without_noise(value), value)]
