"""Tables and figures for `--tune`: the selected hyperparameters and their validation scores.

`--tune` searches hyperparameters on validation data, and then tests each winner on other seeds. A
`Selection` is the result of one search, and `tuning.read` loads a sweep's selections from its
folder.

`rounds` and `runs` are the tables from `fedscale.load`, with one row per round and per run, and
`records` is either of them. Their dotted columns, such as `local.lr`, hold the run's settings.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Sequence
from itertools import cycle
from typing import Any

import numpy as np
import pandas as pd
from matplotlib.figure import Figure

from fedscale.records import _baselines, _caveats, _inherited, files, tuning
from fedscale.records._nested import leaves
from fedscale.records.keys import fill_added_settings
from fedscale.records.loading import load
from fedscale.records.tuning import Selection
from fedscale.report import (
    _footnotes,
    _objective,
    _personalization,
    _rising,
    _subsets,
    legends,
    scores,
    sequential,
)
from fedscale.report._selections import selections_by_run_id
from fedscale.report.axes import set_integer_axis
from fedscale.report.canvas import COLORS, canvas, finish, save
from fedscale.report.lines import GREYS
from fedscale.report.tables import compared_runs, sweep_table
from fedscale.report.titles import TUNED_KEYS
from fedscale.tasks import measures

_UNTUNED = Selection(
    name="", condition="", chosen={}, at_edge=[], metric="", best=[], defaults={}, content={}
)
"""An empty selection for the untuned rows of a table in which other rows are tuned."""
_LINE_STYLES = ("-", "--", ":", "-.")


def all_selections(folder: files.Place) -> list[Selection]:
    """Return the tuned hyperparameters of a sweep's own methods and of its stored baselines."""
    # Stored baselines are results that come with a benchmark and were not trained in this sweep.
    return [*tuning.read(folder), *_baselines.selections(folder)]


def origins(folder: files.Place, runs: pd.DataFrame) -> dict[str, tuple[Selection, str]]:
    """Return the tuning result behind each tuned run, by run ID.

    Each comes with the place from which the sweep inherited it, or "" if the sweep tuned the run.
    """
    # `selections_by_run_id` computes the run ID that each selection's winning configuration has
    # with each seed in `runs`, and maps these IDs to the selection.
    selection_of = selections_by_run_id(all_selections(folder), runs)
    found = {
        run_id: (selection_of[run_id], "") for run_id in runs["run_id"] if run_id in selection_of
    }
    # A sweep can also inherit the values that another sweep or its benchmark has tuned.
    inherited = _inherited.read(folder)
    if not inherited:
        return found
    other_runs = runs[~runs["run_id"].isin(found)]
    for run in other_runs.to_dict("records"):
        # The stored configuration is nested JSON, which may lack the settings of later releases.
        config = fill_added_settings(json.loads(run["config"]))
        settings = dict(leaves(config))  # by dotted key, such as "local.lr"
        name = run["label"] or run["method"]  # Only a sweep's baselines have a label.
        # A run may override inherited values. `kept` returns those that it has left unchanged,
        # with their source, or None if there are none. In that case, the run is not tuned.
        if unchanged := _inherited.kept(inherited, name, settings):
            found[run["run_id"]] = unchanged.selection, unchanged.source
    return found


def trial_counts(folder: files.Place, runs: pd.DataFrame) -> dict[str, int]:
    """Return the number of trials behind each tuned run, by run ID."""
    by_run_id = origins(folder, runs)
    # A selection's `best` has one entry per trial: the best validation score up to that trial.
    return {run_id: len(selection.best) for run_id, (selection, _) in by_run_id.items()}


def current_winners(folder: files.Place, records: pd.DataFrame) -> pd.DataFrame:
    """Keep only the result rows of runs that use the currently selected hyperparameters.

    This drops runs selected by earlier tuning budgets or ranges. Untuned sweeps are unchanged.
    """
    if not (selections := tuning.read(folder)):
        return records
    winning_run_ids = list(selections_by_run_id(selections, records))
    is_current = records["run_id"].isin(winning_run_ids)
    return records[is_current].reset_index(drop=True)


def as_grid(folder: files.Place, records: pd.DataFrame) -> pd.DataFrame:
    """Prepare a tuned sweep's results for tables that compare methods, not hyperparameter values.

    Only runs with the currently selected hyperparameters are kept. The tuned settings' columns are
    reset to their untuned values, so that tables do not treat them as swept settings, and the added
    column `tuned.keys` names them. The results of an untuned sweep keep their values.

    The runs of `--baselines stored` are appended, and marked in the column `stored`.
    """
    # For example, two methods tuned to local.lr=0.3 and 0.01 would look like a sweep over
    # `local.lr`. With the untuned value in both rows, they differ only in their method.
    selections = tuning.read(folder)
    # `records` may already have passed through this function. `own_rows` removes any stored
    # baselines that were appended then, so that they do not appear twice.
    records = current_winners(folder, _baselines.own_rows(records))
    # A selection's `defaults` has the untuned value of each setting that tuning has changed.
    changed_keys = {key for selection in selections for key in selection.defaults}
    _reset_to_untuned(records, changed_keys, selections)
    records = _baselines.append_stored(folder, records)
    if not selections:
        return records
    # A selection's `chosen` has every searched setting, even one whose untuned value has won.
    searched_keys = {key for selection in selections for key in selection.chosen}
    return records.assign(**{TUNED_KEYS: " ".join(sorted(changed_keys | searched_keys))})


def _reset_to_untuned(
    records: pd.DataFrame, keys: set[str], selections: Sequence[Selection]
) -> None:
    """Overwrite the columns `keys` of the winners' rows with their values before tuning."""
    selection_of = selections_by_run_id(selections, records)
    for key in keys & {*records.columns}:
        # A row keeps its value if its own selection has not changed this setting.
        pairs = zip(records["run_id"], records[key], strict=True)
        records[key] = [selection_of[run_id].defaults.get(key, value) for run_id, value in pairs]


def load_for_report(results: files.Place, sweep: str) -> tuple[pd.DataFrame, pd.DataFrame]:
    """Load a sweep's `rounds` and `runs` tables, without runs of outdated tuning selections."""
    folder = files.join(results, sweep)
    return as_grid(folder, load(folder)), as_grid(folder, load(folder, "runs"))


def comparison_table(
    folder: files.Place,
    rounds: pd.DataFrame,
    runs: pd.DataFrame,
    keys: Sequence[str] = (),
    order: Sequence[Any] = (),
) -> pd.DataFrame:
    """Summarize a sweep over seeds, with one row per configuration.

    `keys` are the swept settings, and `order` is the display order of the first key's values.
    Sweeps that add seeds adaptively get sequential confidence intervals. `sweep_table` builds the
    table, and this function adds the following, where they apply:

    - For a tuned sweep: `tuned.KEY` for each chosen value, `tuned.at_edge`, `tuned.trials`, and
      `tuned.validation`, the winner's validation score.
    - With `data.local_test`: `clients.worst_tenth`, `clients.beat_local_only`, `clients.unseen` and
      `clients.averaged`.
    - For runs on a subset of the data: `subset.train_samples` and `subset.test_samples`.
    - If a row's effort or conditions differ from its baseline's: `effort.note`, which says how, and
      `effort.baseline`, which names the baseline.
    - `attrs["rising"]`, the names of the rows whose score was still rising at the last round.
    """
    rounds = as_grid(folder, rounds)
    runs = as_grid(folder, runs)
    # `--until` adds seeds until the confidence intervals have this half-width. Without it, the
    # value is None.
    until = sequential.load_precision(folder)
    selections = all_selections(folder)
    with _objective.use(folder=folder):  # Rank the rows by the sweep's saved objective.
        table = sweep_table(rounds, keys, runs=runs, order=order, until=until)
        rising = _rising.rising_rows(rounds, runs, keys)
        _footnotes.add_columns(table, rounds, runs, keys, trial_counts(folder, runs))  # `effort.*`
    _personalization.add_columns(table, folder, rounds, runs, keys)  # `clients.*`
    table = _subsets.with_counts(table, runs)  # `subset.*`
    if stored := _baselines.read(folder, with_runs=False):
        # Mark the rows of stored baselines, and attach the remarks that belong beside them.
        stored_names = [*stored.scores]
        table[_baselines.STORED] = table["name"].isin(stored_names)
        benchmarks = runs.get("scale", ())  # In a benchmark's runs, this column holds its name.
        table.attrs["caveats"] = stored.notes + _caveats.sentences(benchmarks)
    table.attrs["rising"] = rising
    if selections and not table.empty:
        _add_tuning_columns(table, selections, rounds, runs, keys)
    return table


def _add_tuning_columns(
    table: pd.DataFrame,
    selections: Sequence[Selection],
    rounds: pd.DataFrame,
    runs: pd.DataFrame,
    keys: Sequence[str],
) -> None:
    """Add the `tuned.*` columns to a summary table."""
    row_selections = _row_selections(table, selections, rounds, runs, keys)
    tuned = list(dict.fromkeys(key for selection in row_selections for key in selection.chosen))
    for key in tuned:
        table[f"tuned.{key}"] = [selection.chosen.get(key) for selection in row_selections]
    # `at_edge` lists the settings whose chosen value lies at an end of its search range.
    table["tuned.at_edge"] = [" ".join(selection.at_edge) for selection in row_selections]
    table["tuned.trials"] = [len(selection.best) for selection in row_selections]
    table["tuned.validation"] = [
        selection.best[-1] if selection.best else None for selection in row_selections
    ]
    # A search is unimproved if no later trial beat its first one.
    is_unimproved = [selection.is_unimproved for selection in row_selections]
    table.attrs["unimproved"] = [*table["name"][is_unimproved]]
    table.attrs |= {"tuned": tuned, "objective": selections[0].metric}


def _row_selections(
    table: pd.DataFrame,
    selections: Sequence[Selection],
    rounds: pd.DataFrame,
    runs: pd.DataFrame,
    keys: Sequence[str],
) -> list[Selection]:
    """Return the selection behind each row of a summary table."""
    # `table` has no run IDs, but `by_run`, which has one row per run, does. In both tables, a
    # configuration is identified by whether it is a baseline ("reference"), by its name, and by the
    # values of the settings that vary.
    by_run, varying_keys = compared_runs(rounds, keys, runs)
    index = ["reference", "name", *varying_keys]
    # All seeds of a configuration share their selection, so one run of each suffices.
    one_run_each = by_run.drop_duplicates(index)[[*index, "run_id"]]
    # `merge` refuses key columns of different types, so both sides are converted to `object`.
    matched = table[index].astype(object).merge(one_run_each.astype(object), how="left", on=index)
    selection_of = selections_by_run_id(selections, runs)
    return [selection_of.get(run_id, _UNTUNED) for run_id in matched["run_id"]]


def budget_curve(
    selections: Sequence[Selection], baselines: Collection[str] = (), subset: str = ""
) -> Figure:
    """Draw the best validation score against the number of trials, and the gain from tuning.

    The methods named in `baselines` are grey, as in the other figures of a sweep. `subset`
    gives the sample counts for the title.
    """
    metric = selections[0].metric
    # `measure` describes a built-in metric, such as "accuracy". It is None for a custom metric.
    measure = measures.KNOWN.get(metric.removesuffix("_mean"))
    is_percent = scores.is_percent(metric)
    title = "Best validation score against tuning budget"
    # The first panel shows the best score, and the second its gain.
    figure, panels = canvas(f"{title} · {subset}" if subset else title)

    # A selection belongs to one method (`name`) at one point of the sweep's grid (`condition`).
    # Each method has its own colour and marker, and each condition its own line style.
    names = sorted({selection.name for selection in selections})
    palette = cycle(COLORS)
    greys = cycle(GREYS)
    colors = {name: next(greys if name in baselines else palette) for name in names}
    markers = dict(zip(names, cycle("osD^v")))  # Markers tell apart lines that coincide.
    conditions = list(dict.fromkeys(selection.condition for selection in selections))
    styles = dict(zip(conditions, cycle(_LINE_STYLES)))

    for selection in selections:
        name = selection.name
        best = np.array(selection.best, float) * (100 if is_percent else 1)
        first_score = best[np.isfinite(best)][0]  # `best` is NaN until a trial has succeeded.
        gain = best - first_score
        # `legends` applies the labels and colours that the user has chosen, if there are any.
        label_parts = [legends.name(name), legends.name(selection.condition)]
        for axes, values in zip(panels, (best, gain), strict=True):
            axes.plot(
                np.arange(1, len(best) + 1),
                values,
                drawstyle="steps-post",
                marker=markers[name],
                fillstyle="none",
                color=legends.color([name, legends.name(name)], usual=colors[name]),
                linestyle=styles[selection.condition],
                label=", ".join(filter(None, label_parts)),
            )
            set_integer_axis(axes, "trials")
    score_unit = " (%)" if is_percent else ""
    gain_unit = " (points)" if is_percent else ""
    panels[0].set_ylabel(f"best validation {measure.title if measure else metric}{score_unit}")
    panels[1].set_ylabel(f"change since the first successful trial{gain_unit}")
    # `finish` adds a legend with this title for the lines of the first panel.
    return finish(figure, panels[0], title="trial 1 uses the untuned settings", note="")


def save_budget_curve(results: files.Place, sweep: str) -> list[str]:
    """Save the plot of best validation score against tuning trials; return the file paths.

    It goes to `figures/<sweep>_tuning`. For a sweep without tuning, return [].
    """
    if selections := tuning.read(files.join(results, sweep)):
        runs = load(files.join(results, sweep), "runs")
        baseline_names = {*runs["label"]}  # Only a sweep's baselines have a label.
        figure = budget_curve(selections, baseline_names, _subsets.title(runs))
        return save(figure, files.join(results, "figures", f"{sweep}_tuning"))
    return []
