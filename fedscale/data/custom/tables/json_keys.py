"""Limit the keys of JSON objects, because each key becomes a column with a cell in every row."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from itertools import chain
from typing import Any

from fedscale.data.size_limits import MAX_COLUMNS, check_columns, check_padding, is_mostly_padding

_END_OF_KEY = re.compile(rb'"([^"]*)"\s*:')
"""Matches a key, or its part after an escaped quotation mark."""


def may_have_too_many_keys(blocks: Iterable[bytes], num_lines: int, num_values: int) -> bool:
    """Return whether JSON Lines may exceed the limits of `check_keys`, without parsing them.

    `blocks` has some or all of a file's lines. The two counts are those of the whole file.
    """
    keys: set[bytes] = set()
    for block in blocks:
        keys.update(_END_OF_KEY.findall(block))
        if len(keys) > MAX_COLUMNS or is_mostly_padding(len(keys) * num_lines, num_values):
            return True
    return False


def check_keys(objects: Sequence[dict[str, Any]], place: str) -> None:
    """Raise a BadDataError if the objects that make up `place` have too many different keys."""
    num_keys = len(set().union(*objects))
    check_columns(num_keys, place)
    sizes = list(map(len, objects))
    most = max(sizes)
    check_padding(
        num_keys * len(objects),
        max(sum(sizes), len(objects)),
        cause=(
            f"the {len(objects):,} objects of {place} have {num_keys:,} different keys (number "
            f"{sizes.index(most) + 1:,} has {most:,})"
        ),
        remedy="give all of them the same keys",
    )


def check_nested_keys(values: Sequence[Any], column: str) -> None:
    """Apply `check_keys` to the objects at each level of a column's values."""
    types = set(map(type, values))
    if list in types:
        lists = (value for value in values if isinstance(value, list))
        check_nested_keys(list(chain.from_iterable(lists)), column)
    if dict in types:
        objects = [value for value in values if isinstance(value, dict)]
        # A missing object is padded too.
        check_keys([value if isinstance(value, dict) else {} for value in values], column)
        values_by_key = defaultdict(list)
        for key, value in chain.from_iterable(map(dict.items, objects)):
            values_by_key[key].append(value)
        for nested in values_by_key.values():
            check_nested_keys(nested, column)
