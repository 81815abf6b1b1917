"""Summarize stored sweeps and format the summaries, as a report does."""

import fedscale as fs
from fedscale.report import tables
from fedscale.report.options import DEFAULTS
from fedscale.report.search import searches
from fedscale.report.search.optuna_plots import study_figures
from fedscale.report.summary.layout import summary_table
from fedscale.report.table import floats, typesetting
from fedscale.report.values.view import SweepView


def sweep_table(*args, **options):
    """Return only the rows of `sweep_summary`."""
    return tables.sweep_summary(*args, **options).rows


def summary_of(folder, options=DEFAULTS):
    """Return a stored sweep's full summary, with its notes and tuned values."""
    return SweepView(folder, fs.load(folder, "runs"), fs.load(folder), options=options).summary


def render(summary, title="", width=140):
    """Return a summary as a Rich table."""
    return typesetting.for_terminal(summary_table(summary, title, width))


def latex(summary, title="", width=140):
    return floats.plain_latex(summary_table(summary, title, width))


def figures_of(study):
    """Return the plots that the HTML report draws of an Optuna study."""
    return study_figures(study, study, searches.MAX_CONTOUR_PARAMETERS)
