"""Columns of the records, and rows checked against them.

pyarrow by itself takes 1.5 for an integer and True for a number, so every value is checked here:
a run's last act must not be a row that no one can read.
"""

from __future__ import annotations

import json
import numbers
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import pyarrow as pa

from fedscale.records.files import one_line

_ID = pa.dictionary(pa.int32(), pa.string())
_FLOAT, _LONG, _INT, _TEXT = pa.float64(), pa.int64(), pa.int32(), pa.string()


def _schema(*columns: tuple[pa.DataType, str]) -> pa.Schema:
    """Columns as (type, names); a "!" after a name = never null."""
    return pa.schema(
        pa.field(name.rstrip("!"), kind, nullable=not name.endswith("!"))
        for kind, names in columns
        for name in names.split()
    )


SCHEMAS: dict[str, pa.Schema] = {
    "runs": _schema(
        (_ID, "run_id!"),
        (_TEXT, "sweep! method! label! config!"),
        (_LONG, "seed!"),
        (_TEXT, "status! reason warnings versions revision device precision start"),
        (_INT, "threads steps"),
        (_FLOAT, "seconds"),
    ),
    "rounds": _schema(
        (_ID, "run_id!"),
        (_INT, "round!"),
        (_TEXT, "phase!"),
        (_INT, "cycle"),
        (_FLOAT, "accuracy_mean accuracy_min accuracy_max accuracy_std"),
        (_FLOAT, "accuracy_own_mean accuracy_averaged accuracy_ci"),
        (_FLOAT, "loss consensus_error disagreement head_error rho"),
        (_FLOAT, "prompt_norm prompt_spread prompts_mean"),
        (_LONG, "bytes_sent bytes_prompts"),
        (_FLOAT, "merge_objective merge_delta merge_bound gap gap_bound"),
        (_FLOAT, "cluster_gap cluster_gap_bound stationarity stationarity_bound"),
        (_FLOAT, "train_seconds merge_seconds measure_seconds"),
        (_INT, "active_clients evaluated_clients"),
    ),
    "clients": _schema(
        (_ID, "run_id!"),
        (_INT, "round! client!"),
        (_TEXT, "domain"),
        (_LONG, "samples"),
        (_FLOAT, "accuracy accuracy_own loss"),
        (_INT, "prompts"),
    ),
    "clusters": _schema(
        (_ID, "run_id!"),
        (_INT, "S!"),
        (pa.list_(pa.list_(_INT)), "clusters!"),
        (pa.list_(_FLOAT), "conductances lower_bounds thresholds"),
        (_FLOAT, "score"),
        (pa.bool_(), "feasible chosen!"),
        (pa.list_(pa.list_(_INT)), "links"),
        (pa.list_(_TEXT), "optimizers"),
    ),
}
"""Columns of the tables. Accuracies are shares (0 to 1) over clients, on the global test set,
`own` ones on test images that are distributed as the client's own labels; `accuracy_ci` is half
the 95 % interval of `accuracy_mean`, 0 where all test images were scored (older records lack both);
bytes are sums over the clients of a round, seconds are summed over the workers; null = not
measured. `label` names a reference run that the swept ones are set beside, and is "" for those.
`round` counts the steps of a run (`steps` in all), `cycle` the cycles of τ_a + τ_r steps (0 where
there are none). `clusters` has the partitions that a run in cycles chose from, S clusters each:
devices of every cluster, and what `graphs.clusters` says of them, null where nothing was chosen;
beside the chosen one the network's links and the devices' kinds of optimizer, to draw it by.
`runs` has one more column per leaf of `config` (canonical JSON), named by its dotted key; `rounds`
one more float column for each that a part from outside of the package records, and `clients` for
each of `metric`."""

ROW_KEYS = {
    table: [column.name for column in schema if column.type == _INT and not column.nullable]
    for table, schema in SCHEMAS.items()
}
"""Table → the columns that tell a run's rows apart: its whole numbers that are never null."""

STATUSES = ("running", "completed", "diverged", "failed", "pruned")


def to_table(table: str, rows: Sequence[Mapping[str, Any]]) -> pa.Table:
    """Return rows as the named table.

    Args:
        table: a name in `SCHEMAS`.
        rows: mappings with every field of the table; None or NaN for what was not measured. Rows
            that belong to a round may have further fields, numbers.

    Raises:
        ValueError: a field is missing, unknown or of the wrong type; names the field and value.
    """
    schema = SCHEMAS[table]
    if table == "rounds":
        rows = [{"evaluated_clients": None, **row} for row in rows]
    if "round" in ROW_KEYS[table]:
        for name in dict.fromkeys(name for row in rows for name in row if name not in schema.names):
            schema = schema.append(pa.field(name, _FLOAT))
        rows = [{**dict.fromkeys(schema.names[len(SCHEMAS[table]) :]), **row} for row in rows]
    for row in rows:
        if missing := [name for name in schema.names if name not in row]:
            raise ValueError(f"{table}: a row has no field {', '.join(missing)}")
        if unknown := [name for name in row if name not in schema.names]:
            raise ValueError(f"{table}: a row has the unknown field {', '.join(map(str, unknown))}")
    columns = [[_value(table, field, row[field.name]) for row in rows] for field in schema]
    try:
        return pa.table(
            [pa.array(c, f.type) for c, f in zip(columns, schema, strict=True)], schema=schema
        )
    except (pa.ArrowException, OverflowError) as error:
        raise ValueError(f"{table}: {one_line(error)}") from None


def run_table(record: Mapping[str, Any]) -> pa.Table:
    """Return a run's row: the fields of `SCHEMAS["runs"]`, and one column per leaf of its config.

    Raises:
        ValueError: as `to_table`; an unknown status; a leaf that is no bool, int, float or str.
    """
    table = to_table("runs", [record])
    if record["status"] not in STATUSES:
        raise ValueError(f"runs.status={record['status']!r}: allowed values: {', '.join(STATUSES)}")
    own = SCHEMAS["runs"].names
    others = {name for schema in SCHEMAS.values() for name in schema.names if name not in own}
    for key, value in _leaves(_config(record["config"])):
        if key in others:
            raise ValueError(f"runs.config: {key}={value!r}: the name is a column of another table")
        if key not in own:
            table = table.append_column(key, pa.array([value], _leaf_type(key, value)))
    return table


def rewritten(row: Mapping[str, Any], **changes: Any) -> pa.Table:
    """Return a recorded run's row with other values of some fields; see `run_table`."""
    return run_table({name: row[name] for name in SCHEMAS["runs"].names} | changes)


def common(schemas: Iterable[pa.Schema]) -> pa.Schema:
    """Return the columns of all schemas; where types differ a number, or text if that fails."""
    columns: dict[str, pa.Field] = {}
    for column in (column for schema in schemas for column in schema):
        known = columns.setdefault(column.name, column)
        if known.type != column.type:
            pair = [pa.schema([one.with_nullable(True)]) for one in (known, column)]
            try:
                unified = pa.unify_schemas(pair, promote_options="permissive").field(0)
            except pa.ArrowException:
                unified = known.with_type(_TEXT)
            columns[column.name] = unified
    return pa.schema(columns.values())


def all_columns(runs: pa.Schema) -> pa.Schema:
    """Return the columns of all tables together, all of them nullable."""
    unified = pa.unify_schemas([*(SCHEMAS[name] for name in SCHEMAS if name != "runs"), runs])
    return pa.schema([field.with_nullable(True) for field in unified])


def check_names(sweep: str, run_id: str) -> None:
    """Check that the names can be part of paths and come back from them as they were.

    Raises:
        ValueError: they cannot; says what is allowed.
    """
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_.-]*", str(sweep)):
        raise ValueError(f"sweep={sweep!r}: need letters, digits, '_', '.', '-'")
    # A run_id of digits would come back from the path as a number.
    if not re.fullmatch(r"[A-Za-z][A-Za-z0-9_.-]*", str(run_id)):
        raise ValueError(f"run_id={run_id!r}: need a letter, then letters, digits, '_', '.', '-'")


def _value(table: str, field: pa.Field, value: Any) -> Any:
    kind: type = str
    if value is not None and pa.types.is_list(field.type):
        inside = field.type.value_field.with_name(field.name).with_nullable(False)
        return [_value(table, inside, element) for element in value]
    if pa.types.is_boolean(field.type) and isinstance(value, bool | np.bool_):
        return bool(value)
    if pa.types.is_floating(field.type):
        kind = numbers.Real
    elif pa.types.is_integer(field.type):
        kind = numbers.Integral
    if kind is numbers.Real and isinstance(value, kind) and value != value:
        value = None
    if value is None and field.nullable:
        return None
    if not isinstance(value, kind) or isinstance(value, bool):
        raise ValueError(f"{table}.{field.name}={value!r}: need {field.type}")
    return value


def _config(text: str) -> Mapping[str, Any]:
    try:
        tree = json.loads(text)
    except ValueError:
        tree = None
    if not isinstance(tree, dict):
        raise ValueError(f"runs.config={text[:80]!r}: need a JSON object")
    return tree


def _leaf_type(key: str, value: Any) -> pa.DataType:
    kinds = {bool: pa.bool_(), int: _LONG, float: _FLOAT, str: _TEXT}
    if type(value) not in kinds:
        raise ValueError(f"runs.config: {key}={value!r}: need a bool, int, float or str")
    return kinds[type(value)]


def _leaves(tree: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield every leaf under its dotted key, in order: {"a": {"b": 1}} → ("a.b", 1)."""
    for key, value in tree.items():
        if isinstance(value, Mapping):
            yield from _leaves(value, f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}", value
