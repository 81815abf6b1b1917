"""Schemas of the result tables, and validation of rows against them.

Every value is checked explicitly, because pyarrow accepts 1.5 as an integer and True as a float.
"""

from __future__ import annotations

import json
import numbers
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy as np
import pyarrow as pa

from fedscale.core.columns import COLUMNS, FLOAT, ID, INT, LONG, TEXT
from fedscale.core.credentials import without_credentials
from fedscale.core.nested import leaves
from fedscale.store.io.files import one_line

SCHEMAS: dict[str, pa.Schema] = {
    table: pa.schema(pa.field(column.name, column.type, column.nullable) for column in columns)
    for table, columns in COLUMNS.items()
}
"""The built-in columns of each result table, which docs/reference/records.md describes.

`runs` also has one column per setting, named by its dotted key. `rounds` and `clients` also have a
float column for each value that a metric, task or custom component records.
"""

CONDITIONS = {
    "optimizer.name": "the choice of optimizer",
    "optimizer.weight_decay": "weight decay",
    "optimizer.momentum": "momentum",
    "optimizer.max_grad_norm": "gradient clipping",
    "local.lr_schedule": "the learning rate schedule",
    "local.random_crop": "random cropping",
    "local.random_flip": "random flipping",
    "augment.name": "the augmentation",
    "batch_transform.name": "the batch transform",
    "loss.name": "the choice of loss",
}
"""The settings that the `runs` column `ignored_conditions` may list, with the words for each."""

ROW_KEYS = {
    table: [column.name for column in schema if column.type == INT and not column.nullable]
    for table, schema in SCHEMAS.items()
}
"""Table → the columns that identify a row within one run, which are its required `INT` columns."""

_PLAIN_TYPES = {FLOAT: float, INT: int, LONG: int, TEXT: str, ID: str}

STATUSES = ("running", "completed", "diverged", "failed", "pruned", "stopped")


def to_table(table: str, rows: Sequence[Mapping[str, Any]]) -> pa.Table:
    """Validate rows and convert them to an Arrow table.

    Args:
        table: A name in `SCHEMAS`.
        rows: Mappings with the table's fields; None or NaN marks a missing value. Rows of `rounds`
            and `clients` may have extra numeric fields.

    Raises:
        ValueError: A field is missing, unknown or of the wrong type.
    """
    schema, rows = _with_optional_columns(table, rows)
    _check_field_names(table, rows, schema)
    columns = [_checked_column(table, field, rows) for field in schema]
    try:
        arrays = [
            pa.array(column, field.type) for column, field in zip(columns, schema, strict=True)
        ]
        return pa.table(arrays, schema=schema)
    except (pa.ArrowException, OverflowError) as error:
        raise ValueError(
            f"the rows cannot be saved in the {table} result table ({one_line(error)}); check that "
            "their values fit the column types"
        ) from None


def _with_optional_columns(
    table: str, rows: Sequence[Mapping[str, Any]]
) -> tuple[pa.Schema, Sequence[Mapping[str, Any]]]:
    """Return the schema with the rows' custom metrics, and the rows with None for omitted values.

    A row may omit the optional columns and the custom metrics.
    """
    schema = SCHEMAS[table]
    if defaults := {column.name: None for column in COLUMNS[table] if column.optional}:
        rows = [{**defaults, **row} for row in rows]
    accepts_custom_metrics = "round" in ROW_KEYS[table]  # as `rounds` and `clients` do
    if not accepts_custom_metrics:
        return schema, rows
    built_in = set(schema.names)
    custom_metrics = dict.fromkeys(name for row in rows for name in row if name not in built_in)
    for name in custom_metrics:
        schema = schema.append(pa.field(name, FLOAT))
    return schema, [{**custom_metrics, **row} for row in rows]


def _check_field_names(table: str, rows: Sequence[Mapping[str, Any]], schema: pa.Schema) -> None:
    """Raise a ValueError unless every row has exactly the fields of `schema`."""
    names = dict.fromkeys(schema.names)
    for row in rows:
        if missing := [name for name in names if name not in row]:
            raise ValueError(
                f"{table}: a row has no field {', '.join(missing)}; "
                "every row must include all columns of this result table"
            )
        if unknown := [name for name in row if name not in names]:
            raise ValueError(
                f"{table}: a row has the unknown field {', '.join(map(str, unknown))}; "
                "remove the field, which is not a column of this result table"
            )


def run_table(record: Mapping[str, Any]) -> pa.Table:
    """Convert a run's metadata to a one-row Arrow table, adding a column for each setting.

    Raises:
        ValueError: A field or the status is invalid, or a setting is not a bool, int, float or str.
    """
    messages = record.keys() & {"reason", "warnings"}
    record = {**record, **{name: without_credentials(record[name]) for name in messages}}
    without_settings = to_table("runs", [record])
    if record["status"] not in STATUSES:
        raise ValueError(
            f"runs.status={record['status']!r}: a run cannot be saved with this status; use one of "
            f"{', '.join(STATUSES)}"
        )
    built_in_names = SCHEMAS["runs"].names
    # No setting may share its name with a column of another result table.
    reserved_names = {
        name for schema in SCHEMAS.values() for name in schema.names if name not in built_in_names
    }
    columns = dict(zip(without_settings.schema, without_settings.columns, strict=True))
    # `leaves` flattens the nested settings into (dotted key, value) pairs.
    for key, value in leaves(_parse_config(record["config"])):
        if key in reserved_names:
            raise ValueError(
                f"{key}={value!r}: this setting cannot be saved because a result column has the "
                "same name; rename the setting"
            )
        if key not in built_in_names:  # Otherwise, the table already has this column.
            column_type = _leaf_type(key, value)
            columns[pa.field(key, column_type)] = pa.array([value], column_type)
    return pa.table(list(columns.values()), schema=pa.schema(columns.keys()))


def update_run_row(row: Mapping[str, Any], **changes: Any) -> pa.Table:
    """Apply `changes` to a run's stored metadata `row` and return it as a one-row Arrow table."""
    return run_table({name: row.get(name) for name in SCHEMAS["runs"].names} | changes)


def unify_schemas(schemas: Iterable[pa.Schema]) -> pa.Schema:
    """Return an Arrow schema with the columns of all the given schemas.

    A column with conflicting types gets a common wider type, or string if there is none.
    """
    columns: dict[str, pa.Field] = {}
    for column in (column for schema in schemas for column in schema):
        known = columns.setdefault(column.name, column)
        if known.type != column.type:
            pair = [pa.schema([one.with_nullable(nullable=True)]) for one in (known, column)]
            try:
                unified = pa.unify_schemas(pair, promote_options="permissive").field(0)
            except pa.ArrowException:
                unified = known.with_type(TEXT)
            columns[column.name] = unified
    return pa.schema(columns.values())


def all_columns(runs: pa.Schema) -> pa.Schema:
    """Return one Arrow schema with the columns of every result table, each made nullable."""
    unified = unify_schemas([*(SCHEMAS[name] for name in SCHEMAS if name != "runs"), runs])
    return pa.schema([field.with_nullable(nullable=True) for field in unified])


def check_names(sweep: str, run_id: str) -> None:
    """Raise ValueError unless the sweep name and run ID are safe to use as folder names."""
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_.-]*", str(sweep)):
        raise ValueError(
            f"sweep={sweep!r}: a sweep name must start with a letter or digit and contain only "
            "letters, digits, '_', '.' and '-'"
        )
    # Parquet readers would parse an all-digit run ID in a path as a number.
    if not re.fullmatch(r"[A-Za-z][A-Za-z0-9_.-]*", str(run_id)):
        raise ValueError(
            f"run_id={run_id!r}: a run ID must start with a letter and contain only letters, "
            "digits, '_', '.' and '-'"
        )


def _checked_column(table: str, field: pa.Field, rows: Sequence[Mapping[str, Any]]) -> list[Any]:
    name = field.name
    values = [row[name] for row in rows]
    types = {*map(type, values)} - ({type(None)} if field.nullable else set())
    if types <= {_PLAIN_TYPES.get(field.type)}:  # No value needs to be checked by itself.
        return [value if value == value else None for value in values]
    return [_checked_value(table, field, value) for value in values]


def _checked_value(table: str, field: pa.Field, value: Any) -> Any:
    """Return a value for a column, with NaN as None; raise a ValueError if its type is wrong."""
    if value is not None and pa.types.is_list(field.type):
        # Each element is checked like a required column of the same name.
        item = field.type.value_field.with_name(field.name).with_nullable(nullable=False)
        return [_checked_value(table, item, element) for element in value]
    if pa.types.is_boolean(field.type) and isinstance(value, bool | np.bool_):
        return bool(value)

    expected_type: type = str
    if pa.types.is_floating(field.type):
        expected_type = numbers.Real
    elif pa.types.is_integer(field.type):
        expected_type = numbers.Integral
    is_nan = expected_type is numbers.Real and isinstance(value, expected_type) and value != value
    if is_nan:
        value = None
    if value is None and field.nullable:
        return None
    # Python counts a bool as an integer, but only a boolean column accepts one.
    if not isinstance(value, expected_type) or isinstance(value, bool):
        raise ValueError(
            f"{table}.{field.name}={value!r}: expected {field.type} "
            "for this result column; convert the value before saving it"
        )
    return value


def _parse_config(text: str) -> Mapping[str, Any]:
    try:
        tree = json.loads(text)
    except ValueError:
        tree = None
    if not isinstance(tree, dict):
        raise ValueError(
            f"runs.config={text[:80]!r}: expected a JSON object "
            "with the run's settings, as returned by RunConfig.json_text()"
        )
    return tree


def _leaf_type(key: str, value: Any) -> pa.DataType:
    arrow_types = {bool: pa.bool_(), int: LONG, float: FLOAT, str: TEXT}
    if type(value) not in arrow_types:
        raise ValueError(
            f"{key}={value!r}: this setting cannot be saved as a result column; convert its value "
            "to a bool, int, float or str"
        )
    return arrow_types[type(value)]
