"""Choose one number of rounds for a table, if a sweep was extended and keeps its shorter runs."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from fedscale.report.compare.run import Run
from fedscale.report.notes.experiment import counted

KEY = "rounds"


def with_one_length(runs: Sequence[Run], keys: Sequence[str]) -> tuple[list[Run], list[str]]:
    """Return the runs of a table with these row and column `keys`, and a note on any choice.

    Of the lengths that all affected cells have, the one with the most finished runs is chosen, and
    then the longest. A method with a length of its own, such as a one-shot method, is unaffected.
    """
    cells: dict[tuple[object, ...], list[Run]] = {}
    for run in runs:
        cells.setdefault(tuple(map(run.settings.get, keys)), []).append(run)
    lengths = {cell: {run.settings[KEY] for run in own} for cell, own in cells.items()}
    ambiguous = {length for own in lengths.values() if len(own) > 1 for length in own}
    affected = [cell for cell, own in lengths.items() if own & ambiguous]
    common = ambiguous.intersection(*(lengths[cell] for cell in affected))
    if not common:
        return [*runs], []
    ended = {run.id: run for cell in affected for run in cells[cell] if not run.is_unfinished}
    counts = Counter(run.settings[KEY] for run in ended.values())
    chosen = max(common, key=lambda length: (counts[length], length))
    others = ambiguous - {chosen}
    note = (
        f"The table shows the runs of {counted(chosen, 'round')}; for the others, add --where "
        f"{KEY}={max(others)} or --columns {KEY}."
    )
    return [run for run in runs if run.settings[KEY] not in others], [note]
