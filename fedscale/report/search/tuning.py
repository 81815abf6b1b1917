"""Tables for `--tune`: the selected hyperparameters and their validation scores.

`--tune` searches hyperparameters on validation data, and then tests the best configuration, the
winner, on other seeds. A `Selection` is the result of one such search. In this file, `tuning` is
the module `fedscale.store.searches.tuning`, whose function `read` loads a sweep's selections.

`as_grid` prepares the results of a tuned sweep for reports, and `full_summary` summarizes them.

`rounds` and `runs` are the tables from `fedscale.load`, with one row per round and per run, and
`records` is either of them. Their dotted columns, such as `local.lr`, hold the run's settings.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import pandas as pd

from fedscale.core import rounding
from fedscale.core.folds import FOLD, fold_of
from fedscale.core.keys import fill_added_settings
from fedscale.core.nested import leaves
from fedscale.report import tables
from fedscale.report.figures.titles import TUNED_KEYS
from fedscale.report.notes import subsets
from fedscale.report.notes.evidence import Evidence
from fedscale.report.options import ReportOptions
from fedscale.report.summary import note_columns, personalization, tuned
from fedscale.report.summary.model import SweepSummary
from fedscale.report.values import (
    cross_validation,
    intervals,
    scores,
    sequential,
)
from fedscale.report.values.varying import setting_columns
from fedscale.store.io import files
from fedscale.store.run_ids import selections_by_run_id
from fedscale.store.searches import baselines, caveats, tuning
from fedscale.store.searches import inherited as inherited_file
from fedscale.store.searches.tuning import Selection


def as_grid(folder: files.Place, records: pd.DataFrame) -> pd.DataFrame:
    """Prepare a tuned sweep's results for tables that compare methods, not hyperparameter values.

    Only runs with the currently selected hyperparameters are kept. The tuned settings' columns are
    reset to their untuned values, so that tables do not treat them as swept settings, and the added
    column `tuned.keys` names them. The results of an untuned sweep keep their values.

    The runs of `--baselines stored` are appended, and marked in the column `stored`.
    """
    selections = tuning.read(folder)

    # Step 1 keeps the sweep's own current runs. If `records` has already passed through this
    # function, `own_rows` removes the stored baselines that step 3 has appended.
    records = current_winners(folder, baselines.own_rows(records))

    # Step 2 makes the results look like those of a plain grid without tuning. Two methods tuned to
    # local.lr=0.3 and 0.01 would look like a sweep over `local.lr`. With the untuned value in both
    # rows, they differ only in their method. If there are selections, `current_winners` has
    # returned a copy, so the caller's table is not modified.
    _reset_to_untuned(records, selections)
    records = _without_values_of_folds(records, inherited_file.read(folder))
    records = with_one_spelling(records)

    # Step 3 appends the stored baselines, and names the tuned settings.
    records = baselines.append_stored(folder, records)
    if not selections:
        return records
    return records.assign(**{TUNED_KEYS: " ".join(_tuned_keys(selections))})


def current_winners(folder: files.Place, records: pd.DataFrame) -> pd.DataFrame:
    """Keep only the result rows of runs that use the currently selected hyperparameters.

    This drops runs selected by earlier tuning budgets or ranges. Untuned sweeps are unchanged.
    """
    if not (selections := tuning.read(folder)):
        return records
    winning_run_ids = list(selections_by_run_id(selections, records))
    is_current = records["run_id"].isin(winning_run_ids)
    return records[is_current].reset_index(drop=True)


def _reset_to_untuned(records: pd.DataFrame, selections: Sequence[Selection]) -> None:
    """Overwrite the tuned settings in the winners' rows with their values before tuning."""
    selection_of = selections_by_run_id(selections, records)
    for key in _changed_keys(selections) & {*records.columns}:
        # A row keeps its value if its own selection has not changed this setting.
        pairs = zip(records["run_id"], records[key], strict=True)
        records[key] = [selection_of[run_id].defaults.get(key, value) for run_id, value in pairs]


def _without_values_of_folds(
    records: pd.DataFrame, inherited: Sequence[inherited_file.Inherited]
) -> pd.DataFrame:
    """Clear the values that each fold has inherited from its own search, so that folds share a row.

    A value that all folds of a method have is kept, since the sweep may have stated it.
    """
    by_fold = [entry for entry in inherited if fold_of(entry.selection.content)]
    if not by_fold or FOLD not in records:
        return records
    names = records["label"].where(records["label"] != "", records["method"])
    cleared = records.copy()
    for entry in by_fold:
        settings = entry.selection.content | entry.selection.chosen
        is_named = names == entry.name
        num_folds = records.loc[is_named, FOLD].nunique()
        for key in _tuned_keys([entry.selection]):
            if key not in records:
                continue
            has_value = is_named & (records[key] == settings.get(key))
            if records.loc[has_value, FOLD].nunique() < num_folds:
                cleared[key] = cleared[key].mask(has_value)
    return cleared


def with_one_spelling(records: pd.DataFrame) -> pd.DataFrame:
    """Give the runs with 0.3 and with 0.30000000000000004 one value, and keep one per seed."""
    settings = setting_columns(records)
    floats = [key for key in settings if records[key].dtype.kind == "f"]
    changes = {key: rounding.respellings(records[key].unique().tolist()) for key in floats}
    if not any(changes.values()):
        return records
    records = records.replace({key: change for key, change in changes.items() if change})
    runs = records.drop_duplicates("run_id").sort_values("run_id")
    runs = runs.sort_values("status", key=lambda status: status != "completed", kind="stable")
    identity = [*runs.filter(["sweep"]), "method", "label", "seed", *settings]
    kept = runs.drop_duplicates(identity)
    return records[records["run_id"].isin(kept["run_id"])]


def _changed_keys(selections: Sequence[Selection]) -> set[str]:
    """Return the settings in which a winner differs from its configuration before tuning."""
    # A selection's `defaults` maps each of these settings to its value before tuning.
    return {key for selection in selections for key in selection.defaults}


def _tuned_keys(selections: Sequence[Selection]) -> list[str]:
    """Return the sorted names of the settings that tuning has changed or searched."""
    # A selection's `chosen` maps every searched setting to its best value, even if that is the
    # value from before tuning.
    searched_keys = {key for selection in selections for key in selection.chosen}
    return sorted(_changed_keys(selections) | searched_keys)


def full_summary(
    folder: files.Place,
    rounds: pd.DataFrame,
    runs: pd.DataFrame,
    options: ReportOptions,
    keys: Sequence[str] = (),
    order: Sequence[Any] = (),
    *,
    by_fold: bool = False,
) -> SweepSummary:
    """Summarize the rows of `as_grid` over seeds, with one row per configuration.

    `keys` are the swept settings, and `order` is the display order of the first key's values.
    The folds of a cross-validation are averaged, unless `by_fold` is True. Sweeps that add seeds
    adaptively get sequential confidence intervals. The result is that of `tables.sweep_summary`,
    with the following additions where they apply:

    - For a tuned sweep: `tuned.KEY` for each chosen value, `tuned.at_edge`, `tuned.trials`, and
      `tuned.validation`, the winner's validation score. Repeated searches add `tuned.searches`,
      leave `tuned.KEY` empty, and give intervals over the repeats.
    - With `data.local_test`: `clients.worst_tenth`, `clients.beat_local_only`, `clients.unseen` and
      `clients.averaged`.
    - For runs on a subset of the data: `subset.train_samples` and `subset.test_samples`.
    - If a row's effort or conditions differ from its baseline's: `effort.note`, which says how, and
      `effort.baseline`, which names the baseline.
    - `rising`, the names of the rows whose score was still rising at the last round.
    - `caveats.row`, the sentences that qualify a row, such as that its tuned values are unstable.
    """
    if by_fold:
        keys = tables.shown_keys(runs, keys, options)
    else:
        keys = cross_validation.without_fold(keys, runs)
    evidence = tuning_evidence(folder, rounds, runs)
    until = sequential.load_precision(folder)
    summary = note_columns.annotated_summary(evidence, options, keys, order, until)
    personalization.add_columns(summary, folder, rounds, options)
    searches = intervals.uncovered(evidence.selections.values(), bool(summary.folds))
    summary = replace(
        summary,
        rows=subsets.with_counts(summary.rows, runs),
        interval_caveats=intervals.tuning_caveats(searches),
    )
    if stored := baselines.read(folder, with_runs=False):
        summary = _with_stored_baselines(summary, stored, runs)
    if selections := selections_by_run_id(all_selections(folder), runs):
        summary = tuned.with_tuning(summary, selections)
    return summary


def tuning_evidence(folder: files.Place, rounds: pd.DataFrame, runs: pd.DataFrame) -> Evidence:
    """Return the runs and selections on which a tuned sweep's notes are based."""
    selections = whole_selections(folder, origins(folder, runs))
    return Evidence(rounds, runs, selections, dict.fromkeys(runs["run_id"], folder))


def whole_selections(
    folder: files.Place, origin_by_run: Mapping[str, tuple[Selection, str]]
) -> dict[str, Selection]:
    """Drop the runs that changed some inherited values, since no search chose their combination."""
    winners = [
        (entry.selection.name, entry.selection.chosen) for entry in inherited_file.read(folder)
    ]
    return {
        run_id: selection
        for run_id, (selection, source) in origin_by_run.items()
        if not source or (selection.name, selection.chosen) in winners
    }


def _with_stored_baselines(
    summary: SweepSummary, stored: baselines.Baselines, runs: pd.DataFrame
) -> SweepSummary:
    """Mark the stored rows, and add the benchmark's remarks and margin."""
    is_stored = summary.rows["name"].isin([*stored.scores])
    ranked = summary.objective.column if summary.objective else summary.task_scores[0].mean
    margin = stored.margin if stored.margin and ranked == stored.metric else 0.0
    margin_caveats = intervals.margin_caveats(margin, scores.is_percent(ranked))
    return replace(
        summary,
        rows=summary.rows.assign(**{baselines.STORED: is_stored}),
        stored_remarks=stored.notes + caveats.sentences(runs.get("scale", ())),
        margin=margin,
        interval_caveats=[*summary.interval_caveats, *margin_caveats],
    )


def all_selections(folder: files.Place) -> list[Selection]:
    """Return the tuned hyperparameters of a sweep's own methods and of its stored baselines."""
    # Stored baselines are results that come with a benchmark and were not trained in this sweep.
    return [*tuning.read(folder), *baselines.selections(folder)]


def trial_counts(folder: files.Place, runs: pd.DataFrame) -> dict[str, int]:
    """Return the number of trials behind each tuned run, by run ID."""
    by_run_id = whole_selections(folder, origins(folder, runs))
    # A selection's `best` has one entry per trial: the best validation score up to that trial.
    return {run_id: len(selection.best) for run_id, selection in by_run_id.items()}


def origins(folder: files.Place, runs: pd.DataFrame) -> dict[str, tuple[Selection, str]]:
    """Return the tuning result behind each tuned run, by run ID.

    Each comes with the place from which the sweep inherited it, or "" if the sweep tuned the run.
    """
    # `selections_by_run_id` computes the run ID that each selection's winning configuration has
    # with each seed in `runs`, and maps these IDs to the selection.
    selection_of = selections_by_run_id(all_selections(folder), runs)
    no_other_source = ""
    origin_by_run = {
        run_id: (selection_of[run_id], no_other_source)
        for run_id in runs["run_id"]
        if run_id in selection_of
    }
    # The remaining runs may have inherited values that another sweep or a benchmark has tuned.
    inherited = inherited_file.read(folder)
    if not inherited:
        return origin_by_run
    other_runs = runs[~runs["run_id"].isin(origin_by_run)]
    for run in other_runs.to_dict("records"):
        settings = flat_settings(run["config"])
        name = run["label"] or run["method"]  # Only a sweep's baselines have a label.
        # A run may override inherited values. `kept` returns None if it uses none of them.
        # Otherwise, the result has a `selection` with the values that the run still uses, and a
        # `source` such as "the sweep main".
        if origin := inherited_file.kept(inherited, name, settings):
            # All seeds share the inherited values, even if their search was one of several.
            selection = replace(origin.selection, repeat=0, seeds=[])
            origin_by_run[run["run_id"]] = selection, origin.source
    return origin_by_run


def flat_settings(config_json: str) -> dict[str, Any]:
    """Return the settings of a stored configuration by dotted key, such as "local.lr"."""
    # A stored configuration may lack the settings that run IDs omit at their default.
    nested = fill_added_settings(json.loads(config_json))
    return dict(leaves(nested))
