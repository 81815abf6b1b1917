"""Say which differences of a table are decided, and how to decide the others."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import count, islice
from typing import NamedTuple

from fedscale.report.table.samples import Sample, paired_differences
from fedscale.report.values import differences
from fedscale.report.values.cross_validation import wider
from fedscale.report.values.intervals import interval
from fedscale.report.values.sequential import MAX_SEEDS

_MAX_LETTERS = 80
_MORE_SEEDS = "Rerun with --seeds"


class Difference(NamedTuple):
    """A row or effect, whose cell has a baseline."""

    name: str
    cell: Sample
    comparisons: float
    """The number of comparisons that share the error rate."""
    margin: float = 0.0
    """The distance from 0 that its interval needs."""
    point: float = 0.0
    """One percentage point in the unit of the cell, or 0 if its value is no percentage."""

    @property
    def is_significant(self) -> bool:
        """Whether the interval shows a difference."""
        mean, half_width = self.cell.difference
        return abs(mean) > half_width + self.margin

    @property
    def is_tie(self) -> bool:
        """Whether the two methods have the same score with every seed."""
        return self.cell.difference == (0, 0)

    @property
    def is_small(self) -> bool:
        """Whether its interval contains 0, and lies within one percentage point of it."""
        mean, half_width = self.cell.difference
        return abs(mean) + half_width < self.point and not (self.is_significant or self.is_tie)

    @property
    def lacks_values(self) -> bool:
        """Whether a run on either side diverged or failed, which further seeds do not mend."""
        cells = filter(None, [self.cell, self.cell.baseline])
        return any(cell.missing in ("diverged", "failed") for cell in cells)

    @property
    def is_open(self) -> bool:
        """Whether the comparison is still undecided."""
        return not (self.is_significant or self.is_tie or self.is_small)


def decided(found: Sequence[Difference], baseline: str, words: tuple[str, str]) -> list[str]:
    """Name the decided differences, with the `words` for a positive and a negative one."""
    significant = [entry for entry in found if entry.is_significant]
    above, below = words
    groups = {
        f"{above} than": [entry for entry in significant if entry.cell.difference.mean > 0],
        f"{below} than": [entry for entry in significant if entry.cell.difference.mean < 0],
        "Equal to": [entry for entry in found if entry.is_tie],
        "Within 1 point of": [entry for entry in found if entry.is_small],
    }
    return [f"{verdict} {baseline}: {names(own)}." for verdict, own in groups.items() if own]


def undecided(found: Sequence[Difference], *, can_add_seeds: bool, with_until: bool) -> list[str]:
    """Name the other differences, with the option that may decide them if there is one."""
    remaining = [entry for entry in found if entry.is_open]
    complete = [entry for entry in remaining if not entry.lacks_values]
    lacking = [entry for entry in remaining if entry.lacks_values]
    sentences = []
    if complete:
        remedy = _remedy(complete, with_until) if can_add_seeds else ""
        sentences.append(f"Undecided: {names(complete)}. {remedy}".strip())
    if lacking:
        sentences.append(f"Undecided, because runs diverged or failed: {names(lacking)}.")
    return sentences


def advises_seeds(found: Sequence[Difference]) -> bool:
    """Return whether `undecided` names a value of `--seeds`, if seeds can be added."""
    complete = [entry for entry in found if entry.is_open and not entry.lacks_values]
    return bool(complete) and _remedy(complete, with_until=False).startswith(_MORE_SEEDS)


def one_line(sentences: Sequence[str]) -> list[str]:
    """Return an error's type and message as one line."""
    return [" ".join(sentences)] if sentences else []


def names(found: Sequence[Difference]) -> str:
    """List the names, as in "local.lr=0.1, 1" for one setting, or count them if that is long."""
    shown = [entry.name for entry in found]
    keys, _, values = zip(*(name.partition("=") for name in shown), strict=True)
    is_one_setting = len({*keys}) == 1 and all(name.count("=") == 1 for name in shown)
    listed = f"{keys[0]}={', '.join(values)}" if is_one_setting else "; ".join(shown)
    return (
        listed if len(listed) <= _MAX_LETTERS or len(found) == 1 else f"{len(found):,} comparisons"
    )


def _remedy(remaining: Sequence[Difference], with_until: bool) -> str:
    cells = [entry.cell for entry in remaining]
    if any(cell.searches or (cell.baseline and cell.baseline.searches) for cell in cells):
        return "Rerun with more --tune-repeats."
    needed = [number for entry in remaining if (number := _seeds_needed(entry))]
    if needed:
        until = " or --until decided" if with_until else ""
        return f"{_MORE_SEEDS} {_seed_list(cells, max(needed))}{until}."
    if any(cell.folds for cell in cells):
        return "The differences vary too much between the folds."
    with_interval = [entry for entry in remaining if entry.cell.difference.half_width > 0]
    if not with_interval:
        return "All seeds give the same difference, so there is no interval."
    number = max(map(_seeds_to_halve, with_interval))
    return f"{_MORE_SEEDS} {_seed_list(cells, number)} to halve the intervals."


def _seeds_to_halve(entry: Difference) -> int:
    num_seeds = len(entry.cell.by_seed)
    target = _in_deviations(num_seeds, entry.comparisons) / 2
    return next(
        more for more in count(num_seeds) if _in_deviations(more, entry.comparisons) <= target
    )


def _seeds_needed(entry: Difference) -> int | None:
    """Return the seeds that would decide a difference if its mean and spread stayed as they are."""
    assert entry.cell.baseline is not None
    by_seed, by_fold = paired_differences(entry.cell, entry.cell.baseline)
    num_seeds = len(by_seed)
    if num_seeds < differences.MIN_SEEDS:
        return differences.MIN_SEEDS
    mean, half_width = interval(by_seed, (), entry.comparisons)
    deviation = half_width / _in_deviations(num_seeds, entry.comparisons)  # It may be NaN.
    for more_seeds in range(num_seeds + 1, MAX_SEEDS + 1):
        forecast = deviation * _in_deviations(more_seeds, entry.comparisons)
        if by_fold is not None:
            forecast = wider(by_fold.half_width(entry.comparisons, more_seeds), forecast)
        if abs(mean) > forecast + entry.margin:
            return more_seeds
    return None


def _in_deviations(num_seeds: int, comparisons: float) -> float:
    """Return the half-width of a t-interval, in standard deviations of the differences."""
    return float(differences.critical_value(num_seeds, comparisons)) / math.sqrt(num_seeds)


def _seed_list(cells: Sequence[Sample], number: int) -> str:
    """Return a value of `--seeds` that keeps the cells' seeds and adds the lowest unused ones."""
    seeds = {seed for cell in cells for seed in cell.by_seed}
    unused = (seed for seed in count() if seed not in seeds)
    ordered = sorted([*seeds, *islice(unused, max(0, number - len(seeds)))])
    is_range = ordered[-1] - ordered[0] == len(ordered) - 1
    return f"{ordered[0]}-{ordered[-1]}" if is_range else ",".join(map(str, ordered))
