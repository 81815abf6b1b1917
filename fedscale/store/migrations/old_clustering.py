"""Translate the clustering settings of SSD-FL that older releases stored.

They chose the algorithm with two settings, `rule` and `accept`, which the single setting
`clustering` has replaced. Two further settings, `split` and `order`, exist in both forms.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import pyarrow as pa

from fedscale.core.hashed_clustering import EQUIVALENTS, FURTHER_SETTINGS, SETTINGS

OLD_SETTINGS = ("rule", "accept", *FURTHER_SETTINGS)
REMOVED_KEYS = ("regime.rule", "regime.accept")


def to_current_settings(before: Mapping[str, Any]) -> dict[str, Any] | None:
    """Convert SSD-FL's old `rule` and `accept` settings to the current form; None if invalid."""
    equivalent = EQUIVALENTS.get((before["rule"], before["accept"]))
    if equivalent is None:
        return None
    # An explicit `split` or `order` takes precedence over the value in the table.
    given = {name: before[name] for name in FURTHER_SETTINGS if before[name] != "by_rule"}
    return dict(zip(SETTINGS, equivalent, strict=True)) | given


def columns(rows: pa.Table) -> pa.Table:
    """Replace SSD-FL's old setting columns in a table of stored runs with `regime.clustering`."""
    if not set(REMOVED_KEYS) <= set(rows.column_names):
        return rows
    for key, values in _translated_columns(rows).items():
        # Arrow tables are immutable, so a column is replaced by dropping it and appending another.
        if key in rows.column_names:
            rows = rows.drop_columns(key)
        if key in REMOVED_KEYS:
            # The translated runs have None for `rule` and `accept`, so these columns normally
            # disappear. They stay if a custom protocol has its own setting of the same name.
            if any(value is not None for value in values):
                rows = rows.append_column(key, pa.array(values))
        else:
            rows = rows.append_column(key, pa.array(values, pa.string()))
    return rows


def _translated_columns(rows: pa.Table) -> dict[str, list[Any]]:
    """Return the columns of all old and current clustering settings, with each run translated.

    For example, a run with rule=sound accept=score gets clustering=paper split=cut order=cure, and
    None for `rule` and `accept`.
    """
    names = ("clustering", *OLD_SETTINGS)
    keys = [f"regime.{name}" for name in names]
    by_key = {key: rows[key].to_pylist() for key in keys if key in rows.column_names}
    by_key.setdefault("regime.clustering", [None] * len(rows))
    for index, protocol in enumerate(map(str, rows["regime.name"].to_pylist())):
        old = {name: by_key[f"regime.{name}"][index] for name in OLD_SETTINGS}
        current = to_current_settings(old)
        if current is None:
            continue  # The run lacks these settings, or they are a custom protocol's own.
        # The first release stored the settings even for runs that formed no clusters. Such a run
        # gets None in all five columns.
        new_values = current if _may_form_clusters(protocol) else {}
        for name in names:
            by_key[f"regime.{name}"][index] = new_values.get(name)
    return by_key


def _may_form_clusters(protocol: str) -> bool:
    """Return whether the protocol with this stored name may use the clustering settings."""
    is_custom = ":" in protocol  # A custom protocol is named FILE.py:Class.
    # TT-HF is a variant of SSD-FL in which a server aggregates the clusters' models.
    return protocol in ("ssdfl", "tthf") or is_custom
