"""Draw the opening figures of the results pages whose tables come from benchmark scripts.

    python -m tools.manual.page_figures   # after changing one of these tables

The values are read from the pages, so that each measurement is stored only once.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from matplotlib.figure import Figure

from tools.manual.checkout import ROOT

DOCS = ROOT / "docs"


@dataclass(frozen=True)
class ColumnChart:
    """A bar chart of one column of a page's table."""

    page: str
    column: str
    axis_label: str
    parity: float
    """The value at which both systems are equal."""

    @property
    def path(self) -> Path:
        """Return the figure's file."""
        return DOCS / "images" / f"{self.page}.png"

    def values(self) -> dict[str, float]:
        """Return the column's value for each row's label."""
        text = (DOCS / "results" / f"{self.page}.md").read_text(encoding="utf-8")
        (table,) = [block for block in text.split("\n\n") if f"| {self.column} |" in block]
        lines = table.replace("`", "").replace("−", "-").splitlines()
        headings, _rule, *rows = [line.strip("| ").split(" | ") for line in lines]
        position = headings.index(self.column)
        return {row[0]: float(row[position]) for row in rows}

    def save(self) -> None:
        """Write the figure, with its values as a comment that tests compare with the page."""
        values = self.values()
        figure = Figure(figsize=(6, 1 + 0.18 * len(values)), layout="constrained")
        axes = figure.subplots()
        axes.barh(list(values), list(values.values()))
        axes.axvline(self.parity, color="black", linewidth=0.8)
        axes.invert_yaxis()
        axes.set_xlabel(self.axis_label)
        axes.spines[["top", "right"]].set_visible(False)
        figure.savefig(self.path, dpi=120, metadata={"Software": None, "Comment": repr(values)})


CHARTS = (
    ColumnChart("performance", "Time over the loop's", "CPU time over a plain loop's", 1),
    ColumnChart("pfllib", "Difference", "accuracy minus PFLlib's (points)", 0),
)

if __name__ == "__main__":
    for chart in CHARTS:
        chart.save()
