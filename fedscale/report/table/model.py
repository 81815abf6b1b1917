"""The table from which every output format is rendered."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

import pandas as pd

from fedscale.report.table.markup import plain

ROW_CAVEATS = "caveats.row"
"""The column of a DataFrame or CSV file with each row's caveats, joined by `SEPARATOR`."""
TABLE_CAVEATS = "caveats.table"
"""The column in which a CSV file, which has no caption, repeats the whole table's caveats."""
SEPARATOR = " ¦ "
_SYMBOLS = "‡§¶"


class Cell(NamedTuple):
    """The text of a cell, and a suffix that is never bold."""

    text: str
    bold: bool = False
    suffix: str = ""
    caveats: Sequence[str] = ()
    """Sentences that qualify the cell. Each gives it a mark, which a footnote explains."""


@dataclass(frozen=True)
class TextTable:
    """A table whose first columns, the stubs, name the rows. All texts may contain `markup`."""

    stubs: Sequence[str]
    headings: Sequence[tuple[str, ...]]
    """The heading of each remaining column, from the top level down, as in ("CIFAR-10", "IID").

    All headings have the same number of levels. The cell below heading `i` is
    `row[len(stubs) + i]`.
    """
    rows: Sequence[Sequence[Cell]]
    caption: str = ""
    notes: Sequence[str] = ()
    """Paragraphs below the table, such as its footnotes. Only a screen keeps their line breaks."""
    title: str = ""
    caveats: Sequence[str] = ()
    """Sentences that qualify the whole table, and end its caption."""
    problems: Sequence[str] = ()
    """The lines that follow the table on a screen: its findings, and the caption's sentences that
    concern this result in particular."""
    legend: str = ""
    """The short text that a terminal prints in place of the caption and the caveats."""
    paper_wording: Mapping[str, str] = field(default_factory=dict)
    """How a paper words the caveats and notes that address the author; "" leaves one out."""
    rules_after: Collection[int] = ()
    """The indices of the rows that a horizontal rule follows."""
    left_aligned: Collection[int] | None = None
    """The indices of the left-aligned columns, counting the stubs; by default, the stubs."""
    optional: Collection[str] = ()
    """The headings of the columns that a terminal omits if they are empty or do not fit."""
    data: pd.DataFrame | None = field(default=None, compare=False)
    """The unrounded numbers for a CSV file, which otherwise gets the cells' texts.

    Unless it has one row for each of `rows`, it must bring its own column `ROW_CAVEATS`.
    """

    @property
    def flat_headings(self) -> list[str]:
        """One heading for every column, for formats that have a single header row."""
        return [*self.stubs, *(", ".join(filter(None, levels)) for levels in self.headings)]

    def is_left_aligned(self, column: int) -> bool:
        """Return whether the column at this position is aligned to the left."""
        if self.left_aligned is None:
            return column < len(self.stubs)
        return column in self.left_aligned

    def for_paper(self) -> TextTable:
        """Return the table with its caveats and notes in their `paper_wording`."""

        def reworded(texts: Iterable[str]) -> list[str]:
            wordings = (self.paper_wording.get(text, text) for text in texts)
            return [*dict.fromkeys(filter(None, wordings))]

        def reworded_cell(cell: Cell) -> Cell:
            return cell._replace(caveats=reworded(cell.caveats))

        return replace(
            self,
            rows=[[*map(reworded_cell, row)] for row in self.rows],
            notes=reworded(self.notes),
            caveats=reworded(self.caveats),
            paper_wording={},
        )

    def printed(self) -> TextTable:
        """Return the table with its caveats written out as marks, footnotes and caption."""
        marks = caveat_marks(text for row in self.rows for cell in row for text in cell.caveats)

        def marked(cell: Cell) -> Cell:
            suffix = "".join(f" {marks[text]}" for text in cell.caveats)
            return Cell(cell.text, cell.bold, cell.suffix + suffix)

        return replace(
            self,
            rows=[[*map(marked, row)] for row in self.rows],
            caption=" ".join([self.caption, *self.caveats]).strip(),
            notes=[*self.notes, *(f"{mark} {text}" for text, mark in marks.items())],
            caveats=(),
        )

    def literal(self) -> TextTable:
        """Return the table with none of its texts interpreted as markup."""

        def literal_cell(cell: Cell) -> Cell:
            return Cell(
                plain(cell.text), cell.bold, plain(cell.suffix), [*map(plain, cell.caveats)]
            )

        return replace(
            self,
            stubs=[*map(plain, self.stubs)],
            headings=[tuple(map(plain, levels)) for levels in self.headings],
            rows=[[*map(literal_cell, row)] for row in self.rows],
            caption=plain(self.caption),
            notes=["\n".join(map(plain, note.split("\n"))) for note in self.notes],
            paper_wording={plain(text): plain(new) for text, new in self.paper_wording.items()},
            title=plain(self.title),
            caveats=[*map(plain, self.caveats)],
            problems=[*map(plain, self.problems)],
            legend=plain(self.legend),
        )


def caveat_marks(caveats: Iterable[str]) -> dict[str, str]:
    """Give each distinct caveat a mark: ‡, § and ¶, then ‡2, §2 and so on."""
    marks = {}
    for index, text in enumerate(dict.fromkeys(caveats)):
        cycle, place = divmod(index, len(_SYMBOLS))
        marks[text] = _SYMBOLS[place] + (str(cycle + 1) if cycle else "")
    return marks
