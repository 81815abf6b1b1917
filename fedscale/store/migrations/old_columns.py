"""Give a stored `runs` table the current method names and setting columns.

The table has one row per run, and one column per setting, which is named after the setting's key.
For example, the first release's column `local.momentum` becomes `optimizer.momentum`.
"""

from __future__ import annotations

from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from fedscale.store.migrations import old_settings as settings


def translate_columns(table: pa.Table) -> pa.Table:
    """Return the table with its old setting columns replaced by the current ones."""
    if not _has_retired_columns(table):
        # This is the usual case, in which nothing has to be translated. The `REUSED` keys,
        # `server.name` and `server.lr`, are both old and current keys, so their columns must stay.
        obsolete_keys = [key for key in _old_columns(table) if key not in settings.REUSED]
        return _drop_old_columns(table, obsolete_keys)
    if "config" in table.column_names:
        return _translate_first_release(table)
    # Only the column "config" shows which release wrote a row, so no row can be translated.
    return _drop_old_columns(table, _old_columns(table))


def _has_retired_columns(table: pa.Table) -> bool:
    """Return whether a table has a column for a setting whose key is no longer valid."""
    # `RENAMED` maps old keys to current ones, such as `local.momentum` to `optimizer.momentum`. The
    # `REUSED` keys, `server.name` and `server.lr`, are still valid, although with another meaning.
    retired_keys = settings.RENAMED.keys() - settings.REUSED
    return not retired_keys.isdisjoint(table.column_names)


def _old_columns(table: pa.Table) -> list[str]:
    """Return the table's columns that are named after an old setting key."""
    # `OLD_SELECTORS` has the old keys that chose a component's class, such as `server.name`.
    old_keys = (*settings.RENAMED, *settings.OLD_SELECTORS)
    return [key for key in old_keys if key in table.column_names]


def _drop_old_columns(table: pa.Table, old_keys: list[str]) -> pa.Table:
    """Drop the columns `old_keys`, and make sure that the table has their current columns.

    For example, `local.devices` is dropped. Its current column, `optimizer.name`, keeps its values,
    or is added with nulls if the table lacks it.
    """
    no_rows = pa.scalar(value=False)  # With this mask, `_merge_old_column` moves no value.
    for old_key in old_keys:
        table = _merge_old_column(table, old_key, is_first_release=no_rows)
    return table


def _translate_first_release(table: pa.Table) -> pa.Table:
    """Give the first release's rows the current method names and setting columns."""
    old_keys = _old_columns(table)
    # Rows of several releases may be mixed. The "config" column, a JSON text, tells them apart.
    is_first_release = pa.array(
        [settings.is_first_release(settings.parse_config(t.as_py())) for t in table["config"]]
    )
    table = _rename_methods(table, is_first_release)
    # The first loop drops every old column, including `server.name` and `server.lr`. Newer runs use
    # these two keys for their server optimizer, so the second loop puts their values back.
    server_columns = _server_optimizer_columns(table, is_first_release)
    for old_key in old_keys:
        table = _merge_old_column(table, old_key, is_first_release)
    for key, values in server_columns.items():
        table = table.append_column(key, values)
    return table


def _rename_methods(table: pa.Table, is_first_release: Any) -> pa.Table:
    """Give the methods their current names in the rows that the mask `is_first_release` selects."""
    for old_name, new_name in settings.METHODS.items():
        matching = pc.and_(is_first_release, pc.equal(table["method"], old_name))
        if pc.any(matching).as_py():
            table = _set_column(table, "method", pc.if_else(matching, new_name, table["method"]))
    return table


def _server_optimizer_columns(table: pa.Table, is_first_release: Any) -> dict[str, Any]:
    """Return the columns `server.name` and `server.lr` with only the server optimizers' values.

    In the first release, these keys configured distillation instead, so its rows get nulls. The
    result is {} if no run has a server optimizer.
    """
    has_server = pa.array(
        ["server" in settings.parse_config(text.as_py()) for text in table["config"]]
    )
    has_server_optimizer = pc.and_not(has_server, is_first_release)
    if not pc.any(has_server_optimizer).as_py():
        return {}
    return {
        key: pc.if_else(has_server_optimizer, table[key], None)
        for key in settings.REUSED
        if key in table.column_names
    }


def _merge_old_column(table: pa.Table, old_key: str, is_first_release: Any) -> pa.Table:
    """Drop the column `old_key`, and move the first release's values to the current column.

    The value of a renamed setting is used only where the current column is null. The value of an
    old selector, which chose the class of a component, replaces the current one.
    """
    old_values = table[old_key]
    new_key = settings.current_key(old_key)
    is_selector = old_key in settings.OLD_SELECTORS
    should_move = is_first_release
    if is_selector:
        # A selector's neutral value, as in server.name=none, chose nothing and is not moved.
        _, neutral = settings.OLD_SELECTORS[old_key]
        should_move = pc.and_(is_first_release, pc.not_equal(old_values, neutral))
    null = pa.scalar(None, old_values.type)
    values = pc.if_else(pc.fill_null(should_move, fill_value=False), old_values, null)
    if new_key in table.column_names:
        current = table[new_key].cast(values.type, safe=False)
        # `coalesce` takes the first value that is not null.
        values = pc.coalesce(values, current) if is_selector else pc.coalesce(current, values)
    return _set_column(table.drop_columns(old_key), new_key, values)


def _set_column(table: pa.Table, name: str, values: Any) -> pa.Table:
    """Replace the column `name`, or append it if the table has no such column."""
    index = table.schema.get_field_index(name)  # It is −1 for a missing column.
    return table.append_column(name, values) if index < 0 else table.set_column(index, name, values)
