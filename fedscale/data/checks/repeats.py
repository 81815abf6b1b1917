"""Tell copied rows, such as those of an oversampled table, from rows that coincide by chance.

Where rows coincide by chance, many more agree in all but some columns. The number of such near
matches predicts the number of exact ones, whereas copying adds only exact matches.
"""

from __future__ import annotations

import math
from collections.abc import Iterator

import numpy as np

from fedscale.data.checks.sample_hashes import byte_hashes

_MAX_ROWS = 20_000
_MAX_CELLS = 1 << 21
_MAX_SINGLE_COLUMNS = 16
_DEPENDENCE = 3
"""The factor by which dependent columns may raise the matches above their prediction."""
_DEVIATIONS = 4


def equal_pairs(hashes: np.ndarray) -> int:
    """Count the pairs of equal values."""
    ordered = np.sort(hashes)
    is_new = ordered[1:] != ordered[:-1]
    if is_new.all():
        return 0
    sizes = np.diff(np.flatnonzero(is_new), prepend=-1, append=len(hashes) - 1)
    return int((sizes * (sizes - 1)).sum() // 2)


def example_rows(total: int, width: int) -> np.ndarray:
    """Return a seeded sample of row numbers, in random order, that is quick to examine."""
    size = min(total, _MAX_ROWS, max(1000, _MAX_CELLS // max(1, width)))
    return np.random.default_rng(0).choice(total, size, replace=False)


def exceed_chance(pairs: int, total: int, examples: np.ndarray) -> bool:
    """Return whether `pairs` of equal rows among `total` rows are too many for chance.

    `examples` (n, d) is a random sample of the rows.
    """
    count, width = examples.shape
    if width == 1:  # Nothing predicts the matches of a single column.
        return False
    all_pairs = count * (count - 1) / 2
    scale = total * (total - 1) / 2 / all_pairs
    exact = equal_pairs(byte_hashes(examples))
    for columns in _column_blocks(width):
        match_rate = equal_pairs(byte_hashes(examples[:, columns])) / all_pairs
        if match_rate == 1:
            continue
        near = equal_pairs(byte_hashes(np.delete(examples, columns, axis=1))) - exact
        if count < total:  # The sample may have missed rare near matches.
            near += 1
        expected = scale * near * match_rate / (1 - match_rate)
        if pairs <= _DEPENDENCE * expected + _DEVIATIONS * math.sqrt(expected):
            return False
    return True


def _column_blocks(width: int) -> Iterator[np.ndarray]:
    """Yield single columns, and then wider blocks, because one-hot features change in pairs."""
    columns = np.arange(width)
    yield from columns[:: math.ceil(width / _MAX_SINGLE_COLUMNS), None]
    for blocks in (4, 2):
        if width > blocks:
            yield from np.array_split(columns, blocks)
