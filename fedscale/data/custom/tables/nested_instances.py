"""Turn the nested responses of instruction data into ordinary columns.

Self-Instruct, for example, has the columns `instruction` and `instances: [{input, output}]`. Each
instance becomes a row with the columns `instruction`, `input` and `output`. These names form a
layout, which is a combination of columns that the module `conversations` recognizes.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import zip_longest
from typing import TYPE_CHECKING, Any

from fedscale.data.custom.table import SAMPLES, name_key
from fedscale.data.custom.text.conversations import (
    CONTEXT_COLUMNS,
    GENERIC_LAYOUTS,
    LAYOUTS,
    find_layout,
)

if TYPE_CHECKING:
    import pyarrow as pa


def flatten_instances(table: pa.Table) -> pa.Table:
    """Return a table with one row per nested instance. Other tables are returned unchanged."""
    import pyarrow as pa

    for name, column_type in zip(table.column_names, table.schema.types, strict=True):
        # A nested cell is a record (a struct), or a list whose `value_type` is a record.
        record_type = getattr(column_type, "value_type", column_type)
        if not pa.types.is_struct(record_type):
            continue
        new_fields = [field.name for field in record_type if field.name not in table.column_names]
        if _should_flatten(table, new_fields):
            table = _flatten_column(table, name, new_fields)
    return table


def _should_flatten(table: pa.Table, fields: Sequence[str]) -> bool:
    """Return whether the nested `fields` supply the response that a table lacks for a layout.

    For example, the fields "input" and "output" complete a table with the column "instruction".
    """
    field_keys = {name_key(field) for field in fields}
    flattened_keys = field_keys | {name_key(column) for column in table.column_names}
    # The flattened table must match a layout whose last column, the response, is such a field.
    provides_response = any(
        flattened_keys.issuperset(layout) and layout[-1] in field_keys
        for layout in (*LAYOUTS, *GENERIC_LAYOUTS)
    )
    if not provides_response:
        return False
    # `SAMPLES` has column names such as "image" and "features", which show that the table is not
    # instruction data. Names that instruction data also uses, such as "inputs", do not count.
    other_data_keys = set(SAMPLES) - {*CONTEXT_COLUMNS, "inputs"}
    if flattened_keys & other_data_keys:
        return False
    # A table that already matches a layout has its response without the nested fields.
    return not find_layout(table)


def _flatten_column(table: pa.Table, name: str, fields: Sequence[str]) -> pa.Table:
    """Replace the nested column `name` by a column for each field, with one row per instance."""
    import pyarrow as pa

    instances = []
    source_rows = []  # the row of `table` from which each instance comes
    for row, cell in enumerate(table[name].to_pylist()):
        for instance in _instances_in(cell):
            instances.append(instance or {})
            source_rows.append(row)
    # `take` repeats a row's other cells once for each of its instances.
    flat = table.drop_columns([name]).take(source_rows)
    for field in fields:
        texts = [_first_text(instance.get(field)) for instance in instances]
        flat = flat.append_column(field, pa.array(texts))
    return flat


def _instances_in(cell: Any) -> list[Any]:
    """Return the records in a nested cell. An empty cell gives one empty item, to keep its row."""
    if isinstance(cell, list):
        return cell or [{}]
    if isinstance(cell, dict) and all(isinstance(value, list) for value in cell.values()):
        # Hugging Face stores a list of records as a record of lists, so {"a": [1, 2], "b": [3, 4]}
        # stands for [{"a": 1, "b": 3}, {"a": 2, "b": 4}].
        values_by_record = zip_longest(*cell.values())
        records = [dict(zip(cell, values, strict=False)) for values in values_by_record]
        return records or [{}]
    return [cell]  # The cell is a single record, or None.


def _first_text(value: Any) -> str | None:
    if isinstance(value, list):  # Natural Instructions lists several valid outputs.
        value = value[0] if value else None
    return None if value is None else str(value)
