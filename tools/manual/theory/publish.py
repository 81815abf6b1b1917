"""Measure what tools/manual/results/theory lacks, and update the tables and figures.

    python -m tools.manual.theory.publish

Delete a CSV file there to repeat its measurement.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import pandas as pd
from matplotlib.figure import Figure

from tools.manual.markdown import markdown_table
from tools.manual.published import PAGES, SIDE_EXPERIMENTS, SUMMARIES
from tools.manual.theory import bounds, clusters, mixing

FOLDER = SUMMARIES / "theory"
BLOCK = re.compile(r"(<!-- theory: (\w+) -->\n).*?(<!-- end -->)", re.S)


class Study(NamedTuple):
    """A measurement, with the functions that turn it into a table and a figure."""

    measure: Callable[[], pd.DataFrame]
    summarize: Callable[[pd.DataFrame], pd.DataFrame]
    draw: Callable[[pd.DataFrame], Figure] | None = None


STUDIES = {
    "dfrost_mixing": Study(mixing.measure, mixing.summarize),
    "dfrost_bounds": Study(partial(bounds.measure, "dfrost"), bounds.summarize, bounds.draw),
    "ssdfl_bounds": Study(partial(bounds.measure, "ssdfl"), bounds.summarize, bounds.draw),
    "ssdfl_clusters": Study(clusters.measure, clusters.summarize, clusters.draw),
}


def _table(name: str) -> str:
    table = STUDIES[name].summarize(pd.read_csv(FOLDER / f"{name}.csv"))
    return markdown_table(list(table.columns), table.to_numpy())


def render_page(text: str) -> str:
    """Return a page with the stored measurements in its blocks."""
    return BLOCK.sub(lambda match: f"{match[1]}\n{_table(match[2])}\n\n{match[3]}", text)


def main() -> None:
    """Complete the measurements, then draw the figures and update the page."""
    for name, study in STUDIES.items():
        path = FOLDER / f"{name}.csv"
        if not path.exists():
            print(f"measuring {name}", flush=True)
            study.measure().to_csv(path, index=False, float_format="%.6g")
        if study.draw:
            image = PAGES.parent / "images" / f"{name}.png"
            study.draw(pd.read_csv(path)).savefig(image, dpi=100, metadata={"Software": None})
    SIDE_EXPERIMENTS.write_text(render_page(SIDE_EXPERIMENTS.read_text("utf-8")), "utf-8")


if __name__ == "__main__":
    main()
