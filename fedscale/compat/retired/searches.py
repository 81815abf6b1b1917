"""The released function that draws a search with Optuna's plots."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedscale.report import searches
from fedscale.report._search.optuna_plots import study_figures

if TYPE_CHECKING:
    import optuna
    from plotly.graph_objects import Figure


def figures_of(study: optuna.Study) -> list[Figure]:
    """Return the history, importance, parallel-coordinate, contour and pruning plots of a study."""
    return study_figures(study, study, searches.MAX_CONTOUR_PARAMETERS)
