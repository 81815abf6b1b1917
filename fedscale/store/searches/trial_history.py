"""Give the trials of an Optuna study the times and learning curves of their stored runs."""

from __future__ import annotations

from datetime import datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING

from fedscale.store.current import StoredSweep
from fedscale.store.io import files
from fedscale.store.parquet import reading
from fedscale.store.snapshot import consistently

if TYPE_CHECKING:
    import optuna
    import pandas as pd


def with_history(study: optuna.Study, folder: files.Place) -> optuna.Study:
    """Return a copy of a study, given that its trials have the attribute "run_ids"."""
    import optuna

    if not reading.is_sweep(folder):
        return study
    copy = optuna.create_study(study_name=study.study_name, directions=study.directions)
    for name, value in study.user_attrs.items():
        copy.set_user_attr(name, value)
    copy.add_trials(consistently(folder, partial(_trials_with_history, study)))
    return copy


def _trials_with_history(study: optuna.Study, sweep: StoredSweep) -> list[optuna.trial.FrozenTrial]:
    periods = _periods(sweep.runs)
    curves = _curves(sweep, study.user_attrs["metric"])
    trials = study.get_trials()
    start = min((start for start, _ in periods.values()), default=datetime.now())
    for trial in trials:
        run_ids = trial.user_attrs["run_ids"]
        # A trial without stored runs takes no time, and follows the previous one.
        own = [periods[run_id] for run_id in run_ids if run_id in periods] or [(start, start)]
        start = trial.datetime_start = min(own)[0]
        trial.datetime_complete = max(end for _, end in own)
        # A mean covers all seeds, also if one of them has stopped early.
        means = curves.reindex(run_ids).mean(skipna=False).dropna()
        if not means.empty:
            trial.intermediate_values = dict(zip(means.index.tolist(), means.tolist(), strict=True))
    return trials


def _periods(runs: pd.DataFrame) -> dict[str, tuple[datetime, datetime]]:
    """Return each run's start and end in local time without a time zone, as Optuna keeps them."""
    periods = {}
    for run_id, text, seconds in runs[["run_id", "start", "seconds"]].dropna().to_numpy():
        start = datetime.fromisoformat(text).astimezone().replace(tzinfo=None)
        periods[run_id] = (start, start + timedelta(seconds=seconds))
    return periods


def _curves(sweep: StoredSweep, metric: str) -> pd.DataFrame:
    """Return a metric with a row for each run ID, and a column for each evaluated round."""
    rounds = reading.read_table(sweep._stored.run_index, "rounds", sweep.runs)
    scores = rounds.reindex(columns=["run_id", "round", metric]).dropna()
    return scores.pivot(index="run_id", columns="round", values=metric)
