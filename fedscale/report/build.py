"""Build a sweep's standard report, a summary table and figures, from its stored results.

`report` is the entry point. The functions that write files return the paths of those files.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

import pandas as pd
from rich.console import Console

from fedscale.core.keys import RUNS
from fedscale.report import claims, fold_means_table, scales, steps
from fedscale.report.effects.api import for_report
from fedscale.report.effects.figure import effects_figure
from fedscale.report.escaping import csv_text
from fedscale.report.figures import legends
from fedscale.report.figures.budget_curve import budget_curve
from fedscale.report.figures.canvas import PageFigure, save
from fedscale.report.figures.client_scores import client_figure
from fedscale.report.figures.curves import rounds_curve, sweep_curve
from fedscale.report.figures.titles import describe
from fedscale.report.notes import subsets
from fedscale.report.options import DEFAULTS, ReportOptions
from fedscale.report.saving import save_text_table
from fedscale.report.search.study import has_several_settings, searched_in
from fedscale.report.summary import personalization, worst_case
from fedscale.report.summary.layout import summary_table, with_remarks
from fedscale.report.summary.ranking import ranked
from fedscale.report.summary.shortening import ROWS, shorten
from fedscale.report.summary.terminal import print_comparison
from fedscale.report.table import fitting, typesetting
from fedscale.report.table.model import TextTable
from fedscale.report.values import scores
from fedscale.report.values.view import SweepView
from fedscale.store.io import files
from fedscale.store.parquet import reading
from fedscale.store.searches import trials, tuning

if TYPE_CHECKING:
    import optuna

PAGE = 70
"""Table width, in characters, that fits the page of a paper."""


def report(
    results: files.Place,
    sweep: str,
    key: str | Sequence[str] = (),
    figure: Callable[..., PageFigure] | None = None,
    order: Sequence[object] = (),
    over_rounds: bool = True,
    *,
    options: ReportOptions = DEFAULTS,
) -> list[str]:
    """Print a sweep's summary table, and save it with the figures under `<results>/figures`.

    Args:
        results: The results folder or URI.
        sweep: The sweep's name.
        key: The swept settings, of which the first is the x axis; by default, all that vary.
        figure: A replacement for `sweep_curve`, which gets `rounds` and `key`, and the keywords
            `runs`, `order` and `options`.
        order: Values of the first key in display order; sorted by default.
        over_rounds: Also plot learning curves if several rounds were evaluated.
        options: The report's options.

    Returns:
        The paths of the written files.

    Raises:
        StoreError: The sweep does not exist or a file cannot be written.
        ValueError: A key is unknown.
    """
    folder = files.join(results, sweep)
    # Unlike a command, a program that calls this function has not selected the sweep's legend.
    if legends.current_legend.get() is legends.AS_RECORDED:
        with legends.use_legend(folder, reading.load(folder, "runs")):
            return report(results, sweep, key, figure, order, over_rounds, options=options)
    paths = []
    for shown in scales.each(folder, options):
        paths += _report_scale(results, sweep, key, figure, order, shown, over_rounds=over_rounds)
    return paths


def _report_scale(
    results: files.Place,
    sweep: str,
    key: str | Sequence[str],
    figure: Callable[..., PageFigure] | None,
    order: Sequence[object],
    options: ReportOptions,
    *,
    over_rounds: bool,
) -> list[str]:
    requested_keys = [key] if isinstance(key, str) else list(key)
    folder = files.join(results, sweep)
    view = SweepView.load(folder, options, keys=requested_keys, order=order)
    options = view.options
    # `rounds` has one row per round of each run, and `runs` one row per run. Their dotted columns,
    # such as `local.lr`, hold the runs' settings.
    rounds = view.rounds
    runs = view.runs

    steps.announce("computing the table", len(runs))
    summary = view.summary
    displayed, title_suffix = shorten(summary, sweep, ROWS)
    displayed = view.ranked(displayed)
    title = f"{scales.titled(sweep, options)}: {describe(runs)}{title_suffix}"
    console = terminal()
    print_comparison(console, displayed, title)
    all_rows = with_remarks(summary.rows, summary.stored_remarks)  # A CSV file is never shortened.
    table = replace(summary_table(displayed, title, PAGE), data=all_rows)
    paths = save_text_table(results, sweep, table, options)
    if summary.folds:
        paths += _save_folds(results, sweep, view)
    # A tuned sweep also gets a plot of its best validation score against the number of trials.
    paths += _save_budget_curve(results, sweep, options)
    if not (runs["status"] == "completed").any():
        console.print("no figure: no run has completed yet")
        return paths
    steps.announce("drawing the figures", len(runs))
    paths += _show_effects(results, sweep, view)
    paths += _show_worst_cases_and_claims(results, sweep, view)

    # The main figure shows the score against one setting. If the requested setting is unknown,
    # `draw_figure` prints that error instead of a figure.
    x_key = requested_keys[0] if requested_keys else view.axis()
    study = searched_in(folder, runs)
    curve_runs = _runs_along_one_axis(runs, study)
    has_curve = bool(x_key) and len(curve_runs) > 0
    if has_curve:
        curve_rounds = rounds[rounds["run_id"].isin(curve_runs["run_id"])] if study else rounds
        curve_rounds = view.in_both_roles(curve_rounds)
        curve_runs = view.in_both_roles(curve_runs)
        x_order = order if len(order) else view.order(x_key)
        draw = partial(
            figure or sweep_curve,
            curve_rounds,
            x_key,
            runs=curve_runs,
            order=x_order,
            options=options,
        )
        paths += draw_figure(results, sweep, draw, options)
    if study:
        from fedscale.report.search.figure import search_figure  # It imports Optuna.

        name = f"{sweep}_search" if has_curve else sweep
        draw = partial(search_figure, study, rounds, runs, options.page)
        paths += draw_figure(results, name, draw, options)
    # Runs whose clients have their own test samples get a figure of the clients' scores.
    if len(personalization.with_local_test(rounds)):
        draw = partial(client_figure, folder, rounds, view.keys, runs, options)
        paths += draw_figure(results, f"{sweep}_clients", draw, options)
    if over_rounds and _has_learning_curves(rounds):
        steps.announce("drawing the learning curves", len(runs))
        learning_curves = rounds_curve(rounds, view.keys, runs=runs, options=options)
        paths += save_figure(results, f"{sweep}_rounds", learning_curves, options)
    return paths


def _save_budget_curve(results: files.Place, sweep: str, options: ReportOptions) -> list[str]:
    """Save the plot of best validation score against tuning trials; return the file paths.

    It goes to `figures/<sweep>_tuning`. For a sweep without tuning, return [].
    """
    if selections := tuning.read(files.join(results, sweep)):
        runs = scales.load(files.join(results, sweep), options, "runs")
        baseline_names = {*runs["label"]}  # Only a sweep's baselines have a label.
        figure = budget_curve(selections, baseline_names, subsets.title(runs), options.page)
        return save_figure(results, f"{sweep}_tuning", figure, options)
    return []


def _save_folds(results: files.Place, sweep: str, view: SweepView) -> list[str]:
    """Save a cross-validation's rows per fold, and its means in a paper's layout."""
    rows = view.to_frame(by_fold=True)
    name = f"{sweep}_by_fold.csv"
    print(f"one row per fold: {name}, or table(by_fold=True) in Python")
    text = csv_text(legends.with_replaced_marked(rows))
    paths = [files.write_bytes(scales.figures_folder(results, view.options), name, text.encode())]
    if fold_means := fold_means_table.table(results, sweep, view.summary.swept_keys, view.options):
        paths += save_text_table(results, f"{sweep}_fold_means", fold_means, view.options)
    return paths


def _show_effects(results: files.Place, sweep: str, view: SweepView) -> list[str]:
    """Print and save the effects of a grid of several settings, and return the paths."""
    # Single runs were not planned as a grid.
    found = None if sweep == RUNS else for_report(view)
    if found is None:
        return []
    runs = view.runs
    name = f"{sweep}_effects"
    title = f"{scales.titled(sweep, view.options)}: effects of the settings"
    fitting.print_table(terminal(), found.brief(title))
    table = subsets.stated_in(found.table(title), runs)
    paths = save_text_table(results, name, table, view.options)
    draw = partial(effects_figure, found, describe(runs), view.options.page)
    return paths + draw_figure(results, name, draw, view.options)


def _runs_along_one_axis(runs: pd.DataFrame, study: optuna.Study | None) -> pd.DataFrame:
    """Leave out a search over several settings, where the figure would have a line per trial."""
    if not (study and has_several_settings(study)):
        return runs
    others = runs[runs[trials.COLUMN].isna()]
    return others if others["label"].eq("").any() else others[:0]


def _has_learning_curves(rounds: pd.DataFrame) -> bool:
    """Return whether some run has more than one evaluated round."""
    evaluated_runs = rounds.loc[scores.round_scores(rounds).notna(), "run_id"]
    return not evaluated_runs.is_unique


def _show_worst_cases_and_claims(results: files.Place, sweep: str, view: SweepView) -> list[str]:
    """Print and save the two tables that only some sweeps have, and return the paths."""
    paths = []
    # A sweep over attack strengths gets a table of each configuration at its most harmful strength.
    if worst_cases := worst_case.table(view.evidence, view.options):
        title = f"{sweep}: {worst_case.TITLE}"
        displayed = ranked(worst_cases, ordered_key="attack.name")
        print_comparison(terminal(), displayed, title)
        table = replace(summary_table(displayed, title, PAGE), data=worst_cases.rows)
        paths += save_text_table(results, f"{sweep}_worst_case", table, view.options)

    # A sweep that repeats a published experiment gets a table of its and the published accuracies.
    rounds = view.rounds
    claim_rows = claims.compare(rounds, sweep, view.options)
    if len(claim_rows):
        scales = ", ".join(sorted(set(rounds["scale"])))  # such as "offline" or "paper"
        split = scores.split_name(rounds)  # such as "test" or "validation"
        table = claims.claims_table(claim_rows, scales, split)
        paths += show(results, f"{sweep}_claims", table, view.runs, view.options)
    return paths


def terminal() -> Console:
    """Return a Rich console for printing tables, 150 columns wide if output is redirected."""
    return Console(width=None if sys.stdout.isatty() else 150, highlight=False)


def show(
    results: files.Place, name: str, table: TextTable, runs: pd.DataFrame, options: ReportOptions
) -> list[str]:
    """Print and save a table of `runs`, with the sample counts of any subsets."""
    table = subsets.stated_in(replace(table, title=scales.titled(table.title, options)), runs)
    terminal().print(typesetting.for_terminal(table))
    return save_text_table(results, name, table, options)


def draw_figure(
    results: files.Place, name: str, draw: Callable[[], PageFigure], options: ReportOptions
) -> list[str]:
    """Call `draw` and save its figure as `<results>/figures/<name>`, returning the paths.

    If `draw` raises ValueError because the results lack its data, print the reason instead.
    """
    try:
        figure = draw()
    except ValueError as error:
        terminal().print(f"no figure: {error}", markup=False, emoji=False)
        return []
    return save_figure(results, name, figure, options)


def save_figure(
    results: files.Place, name: str, figure: PageFigure, options: ReportOptions
) -> list[str]:
    """Save a figure in the report's folder, and return the paths of its files."""
    return save(figure, files.join(scales.figures_folder(results, options), name))
