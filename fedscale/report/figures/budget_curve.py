"""Plot how the validation score of `--tune` improves with the number of trials.

A `Selection` is the result of one search. Its `best` lists the best score after each trial.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from itertools import cycle

import numpy as np

from fedscale.report.figures import legends
from fedscale.report.figures.axes import set_integer_axis
from fedscale.report.figures.canvas import PageFigure, canvas, finish
from fedscale.report.figures.lines import GREYS, line_colors
from fedscale.report.page import SCREEN, Page
from fedscale.report.values import scores
from fedscale.store.searches.tuning import Selection
from fedscale.tasks import measures

_LINE_STYLES = ("-", "--", ":", "-.")


def budget_curve(
    selections: Sequence[Selection],
    baselines: Collection[str] = (),
    subset: str = "",
    page: Page = SCREEN,
) -> PageFigure:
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
    figure, panels = canvas(f"{title} · {subset}" if subset else title, page)

    # A selection belongs to one method (`name`) at one point of the sweep's grid (`condition`).
    # Each method has its own colour and marker, and each condition its own line style.
    names = sorted({selection.name for selection in selections})
    palette = iter(line_colors([name for name in names if name not in baselines]))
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
                # Repeated searches share their style, and one entry in the legend.
                label=None if selection.repeat else ", ".join(filter(None, label_parts)),
            )
            set_integer_axis(axes, "trials")
    score_unit = " (%)" if is_percent else ""
    gain_unit = " (points)" if is_percent else ""
    panels[0].set_ylabel(f"best validation {measure.title if measure else metric}{score_unit}")
    panels[1].set_ylabel(f"change since the first successful trial{gain_unit}")
    # `finish` adds a legend with this title for the lines of the first panel.
    return finish(figure, panels[0], title="trial 1 uses the untuned settings", note="")
