"""Find the columns that a setting lists, and apply `data.exclude_columns`."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from fedscale.data.custom.table import BadDataError, join_first, name_key, names_by_key

if TYPE_CHECKING:
    import pyarrow as pa


def match_columns(value: str, columns: Iterable[str]) -> tuple[list[str], list[str]]:
    """Return the columns that a value such as "a+b" lists, and the parts that match none.

    The longest match wins, so that a name may contain a plus sign, as in "t+1+t+2".
    """
    names = list(columns)
    by_key = names_by_key(reversed(names))
    pieces = value.split("+") if value else []
    most_pieces = 1 + max((key.count("+") for key in by_key), default=0)
    exact_names = set(names)
    found = []
    unknown = []
    while pieces:
        for count in range(min(most_pieces, len(pieces)), 0, -1):
            text = "+".join(pieces[:count])
            if name_key(text) in by_key:
                found.append(text if text in exact_names else by_key[name_key(text)])
                del pieces[:count]
                break
        else:
            unknown.append(pieces.pop(0))
    return list(dict.fromkeys(found)), unknown


def require_columns(key: str, value: str, columns: Iterable[str]) -> list[str]:
    """Return the columns that the setting `key` lists, or raise a BadDataError."""
    names = list(columns)
    found, unknown = match_columns(value, names)
    if unknown and not names:
        raise BadDataError(
            f"{key}={value}: the data has no columns to choose from; pass a table, or remove the "
            "setting"
        )
    if unknown:
        raise BadDataError(
            f"{key}={value}: no column matches {unknown[0]!r}; choose from {join_first(names, 30)}"
        )
    return found


def without_columns(table: pa.Table, names: Iterable[str]) -> pa.Table:
    """Return a table without the named columns, which it need not have."""
    dropped = set(names)  # `drop_columns` would copy the schema for each of them.
    return table.select([n for n, name in enumerate(table.column_names) if name not in dropped])


class Exclusion:
    """Drops columns from each table of a dataset, before they are parsed or given a role."""

    def __init__(self, value: str = "") -> None:
        self.value = value
        self._seen: dict[str, None] = {}

    def apply(self, table: pa.Table) -> pa.Table:
        """Return the table without the excluded columns, which it need not have."""
        if not self.value:
            return table
        self._seen |= dict.fromkeys(table.column_names)
        excluded, _ = match_columns(self.value, table.column_names)
        return without_columns(table, excluded)

    def check(self) -> None:
        """Raise a BadDataError for an excluded column that none of the tables had."""
        require_columns("data.exclude_columns", self.value, self._seen)


NO_EXCLUSION = Exclusion()
