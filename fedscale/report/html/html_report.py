"""The HTML report: one self-contained, offline file for all sweeps in a results folder.

This module collects the data as JSON and inserts it into `page.html`, whose `scripts` show the
tables and draw the charts with Plotly. The keys of the dictionaries here are the names that the
scripts read.

The data comes from three tables of `fedscale.load`: `runs` has one row per run, `rounds` one per
run and round, and `clients` one per run, evaluation and client. In all of them, the dotted columns,
such as `local.lr`, hold the run's settings.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import pandas as pd

from fedscale.core.keys import RUNS
from fedscale.report import scales, steps
from fedscale.report.effects.api import for_report
from fedscale.report.figures import legends
from fedscale.report.figures.titles import describe
from fedscale.report.html import comparison
from fedscale.report.html.answers import answers_html
from fedscale.report.html.commands import commands_data
from fedscale.report.html.effects import effects_data, effects_table
from fedscale.report.html.means import lost_data, rows_data
from fedscale.report.html.references import places_data
from fedscale.report.html.runs import (
    Tables,
    measurements,
    runs_data,
    sites_of,
)
from fedscale.report.html.trials import roles, trials_table
from fedscale.report.html.values import setting_value
from fedscale.report.notes import privacy, transport
from fedscale.report.options import DEFAULTS, ReportOptions
from fedscale.report.search import searches
from fedscale.report.search.study import has_several_settings, searched_in
from fedscale.report.search.tuned import TunedSearch
from fedscale.report.summary.model import SweepSummary
from fedscale.report.tables import extra_metrics, format_statuses
from fedscale.report.values import components, finals, scores
from fedscale.report.values.view import SweepView
from fedscale.store import current
from fedscale.store.history import provenance
from fedscale.store.io import files
from fedscale.store.parquet import reading, schemas
from fedscale.store.searches import baselines, trials

TEMPLATE = Path(__file__).with_name("page.html")
STYLE = TEMPLATE.with_suffix(".css")
SCRIPTS = (
    "elements",
    "results",
    "state",
    "plots",
    "charts",
    "effects",
    "tables",
    "runs",
    "chosen",
    "controls",
    "page",
)
"""The files of the folder `scripts`, which the page runs in this order as one script."""
SCORE_SUFFIXES = ("mean", "own_mean", "averaged", "min")
"""The endings of a score's columns in `rounds`, as in "accuracy_mean"."""
DIAGNOSTICS = ("consensus_error", "prompt_spread", "disagreement", "loss")
"""Diagnostic columns of `rounds` that the report can plot, besides scores and extra metrics."""


def write(results: files.Place, names: Sequence[str], options: ReportOptions = DEFAULTS) -> str:
    """Write `<results>/report.html` for the named sweeps and return its path.

    Raises:
        StoreError: The results cannot be read or the file cannot be written.
    """
    sweeps = []
    tuned_searches = {name: searches.of_tuned_sweep(results, name) for name in _tuned_names(names)}
    for name in names:
        place = files.join(results, name)
        # In this context, `legends.name` returns the display names that were saved with the sweep.
        with legends.use_legend(place, reading.load(place, "runs")):
            own = tuned_searches[name.removesuffix(trials.VALIDATION)]
            sweeps += [sweep_data(place, name, shown, own) for shown in scales.each(place, options)]
    metric_names = list(
        dict.fromkeys(metric_name for sweep in sweeps for metric_name in sweep["measures"])
    )
    content = {
        "made": f"{files.display_path(results)}, {provenance.now()}",
        "measures": metric_names,
        # The page shows these metrics as percentages.
        "shares": [name for name in metric_names if scores.is_percent(name)],
        "sweeps": sweeps,
    }
    # Escape "<" so that text in the results cannot close the enclosing script element.
    text = json.dumps(content, separators=(",", ":"), allow_nan=False).replace("<", "\\u003c")
    # Two optional sections are plain HTML: the answers of language models, and the searches.
    sections = answers_html(results, names) + searches.search_sections(
        results, names, tuned_searches
    )
    scripts = [TEMPLATE.parent / "scripts" / f"{name}.js" for name in SCRIPTS]
    parts = {
        "style": STYLE.read_text(encoding="utf-8"),
        "plotly": searches.plotly_script(),
        "sections": sections,
        "data": text,
        "scripts": "\n".join(path.read_text(encoding="utf-8") for path in scripts),
    }
    template = TEMPLATE.read_text(encoding="utf-8")
    page = re.sub(r"<!-- (\w+) -->", lambda placeholder: parts[placeholder[1]], template)
    return files.write_bytes(results, "report.html", page.encode())


def _tuned_names(names: Sequence[str]) -> list[str]:
    return list(dict.fromkeys(name.removesuffix(trials.VALIDATION) for name in names))


def sweep_data(
    place: files.Place,
    name: str,
    options: ReportOptions = DEFAULTS,
    tuned_searches: Sequence[TunedSearch] = (),
) -> dict[str, Any]:
    """Return the JSON-serializable data that the report shows for one sweep.

    `tuned_searches` are those behind a tuned sweep, which its folder of trials shares.
    """
    tables = _load_tables(place, options)
    titles = _metric_titles(tables.runs, tables.evaluated)  # {column: display name}
    score = scores.primary_metrics(tables.runs)[0]  # the task's main metric, such as accuracy

    # Each run shows its real hyperparameters. The tables instead compare methods, so two methods
    # that were tuned to different learning rates must not look like a sweep over `local.lr`.
    # The view therefore has the untuned values in the tuned settings' columns.
    view = SweepView(place, tables.runs, tables.rounds, options=options)
    steps.announce("computing the table", len(tables.runs))
    summary = view.summary  # one row per configuration, with its means over seeds
    metric_names = _objective_first(titles, summary)
    common_settings, varying_settings = _split_settings(components.with_none(tables.runs))
    steps.announce("collecting the curves", len(tables.runs))
    sites = sites_of(tables.clients, score.name)
    measured = measurements(tables, list(titles), sites, options.last)
    run_entries = runs_data(view, tables, measured, sites, score.name, varying_settings)
    reference_places = places_data(view)
    commands = commands_data(place, tables.runs)
    split_names = pd.Series(scores.split_names(tables.runs), index=tables.runs.index)
    splits = dict(zip(tables.runs["run_id"], split_names, strict=True))
    holds_trials = bool(tuned_searches) and name.endswith(trials.VALIDATION)
    trial_roles = roles(tuned_searches, tables.runs) if holds_trials else {}
    for entry in run_entries:
        run_id = entry["id"]
        entry.update(trial_roles.get(run_id, {}))
        entry.update(reference_places.get(run_id, {}), **commands[run_id], split=splits[run_id])

    effects = None if name == RUNS or holds_trials else for_report(view)
    notes = transport.notes(tables.rounds[tables.rounds["status"] == "completed"])
    return {
        "name": scales.titled(name, options),
        "effects": effects_table(effects) if effects else None,
        "effect_charts": effects_data(effects) if effects else None,
        "scattered": holds_trials or _is_scattered(place, tables.runs, summary),
        # A tuned sweep and the folder of its trials show the same searches.
        "tuned": name.removesuffix(trials.VALIDATION),
        "score": score.mean,  # the main metric's column, such as "accuracy_mean"
        "trials": trials_table(tuned_searches, tables.runs) if tuned_searches else None,
        # Trials, finalists and checks have different seeds, so only their search compares them.
        "comparison": None if holds_trials else comparison.comparison_table(summary, name, notes),
        "whole_comparison": None
        if holds_trials
        else comparison.whole_comparison_table(summary, notes),
        "worst_case": comparison.worst_case_table(view.evidence, view.options),
        "times": comparison.time_table(view.evidence, view.options),
        # If any run has continued past its best round, the page says "Best-round" for "Final".
        "stops_early": bool(finals.is_after_best(tables.evaluated).any()),
        # This sentence is "" unless some runs have evaluated only a sample of their clients.
        "sample": scores.client_sample_note(tables.rounds),
        # `describe` names the method, the data, and the numbers of clients and rounds.
        "about": f"{describe(view.runs)}. Runs: {_count_runs(tables.runs)}",
        "methods": [
            legends.printed(legends.name(n)) for n in legends.current_legend.get().color_order
        ],
        "keys": summary.swept_keys,
        "axis": view.axis(),
        "order": _value_order(view),
        "measures": metric_names,
        "titles": titles,
        "titles_by_split": {
            split: titles | _score_titles(runs) for split, runs in tables.runs.groupby(split_names)
        },
        "common": common_settings,
        "folds": bool(summary.folds),
        "runs": run_entries,
        "rows": rows_data(view, tables.runs, measured),
        "lost": lost_data(view, tables.runs),
    }


def _value_order(view: SweepView) -> dict[str, list[Any]]:
    """Return the values of each setting that come first on its axis. The others are sorted."""
    keys = dict.fromkeys([*view.declared_order, *view.summary.swept_keys])
    orders = {key: components.none_first(key, view.order(key)) for key in keys}
    return {key: [*map(setting_value, values)] for key, values in orders.items() if values}


def _is_scattered(place: files.Place, runs: pd.DataFrame, summary: SweepSummary) -> bool:
    """Return whether the rows are trials that differ in several settings, and so form no lines."""
    if study := searched_in(place, runs):
        return has_several_settings(study)
    return trials.has_searches(place) and len(summary.swept_keys) > 1


def _load_tables(place: files.Place, options: ReportOptions) -> Tables:
    """Load the result tables of the sweep in the folder `place`."""
    runs = _load_shown(place, options, "runs")
    steps.announce("reading the rounds", len(runs))
    rounds = _load_shown(place, options, "rounds")
    # A run with early stopping trains past its best round, but that round is its result.
    # `until_best` drops the rows of the later rounds, and keeps all rows of other runs.
    clients = finals.until_best(_load_shown(place, options, "clients"))
    evaluated = rounds[scores.round_scores(rounds).notna()]
    return Tables(runs, rounds, evaluated, clients)


def _load_shown(place: files.Place, options: ReportOptions, table: str) -> pd.DataFrame:
    """Load one of a sweep's tables with the rows that the report shows."""
    # Stored baselines are results that come with a benchmark. This sweep has not trained them.
    return baselines.append_stored(place, scales.load(place, options, table))


def _metric_titles(runs: pd.DataFrame, evaluated: pd.DataFrame) -> dict[str, str]:
    """Return the display name of every plottable column that has at least one value."""
    titles = _score_titles(runs)
    titles |= {name: name.replace("_", " ") for name in DIAGNOSTICS} | {"loss": "training loss"}
    titles |= {name: name for name in extra_metrics(evaluated)}  # such as custom metrics
    if budget_title := privacy.with_level("privacy budget ε", evaluated):
        titles[privacy.EPSILON] = budget_title
    recorded = evaluated.columns[evaluated.notna().any()]
    return {name: title for name, title in titles.items() if name in recorded}


def _score_titles(runs: pd.DataFrame) -> dict[str, str]:
    """Return the display names of the main metrics' columns, such as "accuracy_mean"."""
    split = scores.split_name(runs)  # such as "test", "validation" or "per-client test"
    task_scores = scores.primary_metrics(runs)
    titles = {}
    for score in task_scores:
        title = f"{split} {score.title}"  # such as "test accuracy"
        title_by_suffix = {
            "mean": title,
            "own_mean": f"local {title}",
            "averaged": f"{title} of the averaged model",
            "min": f"{title} of the worst client",
        }
        for suffix in SCORE_SUFFIXES:
            titles[f"{score.name}_{suffix}"] = title_by_suffix[suffix]

    has_client_test_sets = "per-client" in split  # The setting `data.local_test` creates them.
    if has_client_test_sets:
        for score in task_scores:
            # Two of the columns above then have another meaning, and there are two more.
            titles[f"{score.name}_own_mean"] = f"{score.title}, unweighted mean over clients"
            titles[f"{score.name}_averaged"] = f"{score.title} on the global test set"
            titles[f"{score.name}_worst_tenth"] = f"{score.title} of the worst tenth of clients"
            titles[f"{score.name}_unseen"] = f"{score.title} of unseen clients"
    return titles


def _objective_first(columns: Iterable[str], summary: SweepSummary) -> list[str]:
    """Return the metrics' columns in the order of the page, which initially plots the first one."""
    metric_names = list(columns)
    objective = summary.objective
    if objective:  # False sorts before True, and the other columns keep their order.
        metric_names.sort(key=lambda column: column != objective.column)
    return metric_names


def _split_settings(runs: pd.DataFrame) -> tuple[dict[str, Any], list[dict[Any, Any]]]:
    """Return the settings that all runs share, and the remaining settings of each run."""
    # The schema lists the fixed columns of `runs`, such as the status. All other columns are
    # settings, and so is the fixed column `precision`.
    record_columns = [*schemas.SCHEMAS["runs"].names, current.COLUMN, "trial"]
    setting_columns = [column for column in runs.columns if column not in record_columns]
    settings = runs[[*setting_columns, "precision"]]
    constant = [
        key for key in settings if settings[key].notna().all() and settings[key].nunique() == 1
    ]
    varying = settings.drop(columns=constant).to_dict("records")
    return {str(key): setting_value(settings[key].iloc[0]) for key in constant}, varying


def _count_runs(runs: pd.DataFrame) -> str:
    """Return a text with the number of runs by status, and the number of stored baseline runs."""
    trained = baselines.own_rows(runs)  # This leaves out the stored baselines.
    counts = format_statuses(trained)
    if len(trained) < len(runs):
        counts += f", {len(runs) - len(trained)} stored"
    return counts
