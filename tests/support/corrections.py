"""Imitate the stored runs of earlier releases, and find the corrections that apply to them."""

import json
import platform
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq

import fedscale as fs
from fedscale.store.migrations.corrections import CORRECTIONS
from fedscale.store.migrations.stored_run import StoredRun

WRONG_SCORE = 0.123


def faults(config, release, *, source="", sizes=(), **columns):
    """Return the faults that a release may have made in a run, given its custom code as text."""
    versions = json.dumps({"fedscale-sweeps": release})
    row = {key: value for key, value in config.flat().items() if value is not None}
    files = {"mine.py": source} if source else {}
    run = StoredRun(row | {"versions": versions} | columns, lambda code: files, lambda: sizes)
    return "; ".join(each.fault for each in CORRECTIONS if each.applies_to(run))


def backdate(folder, release, run_ids=None):
    """Make a sweep's runs look as if `release` had stored them, with the accuracy `WRONG_SCORE`."""

    def older_versions(text):
        text = text.replace(f'"{platform.python_version()}"', '"3.11.7"')
        return text.replace(f'"{fs.__version__}"', f'"{release}"')

    changes = {
        "runs": ("versions", older_versions),
        "rounds": ("accuracy_mean", lambda score: WRONG_SCORE),
    }
    for name, (column, change) in changes.items():
        for path in [
            *Path(folder, name).glob("*.parquet"),
            *Path(folder).glob(f"_live/*/{name[:3]}*"),
        ]:
            table = pq.read_table(path, partitioning=None)
            pairs = zip(table["run_id"].to_pylist(), table[column].to_pylist(), strict=True)
            values = [
                change(value) if value and (run_ids is None or run_id in run_ids) else value
                for run_id, value in pairs
            ]
            field = table.schema.field(column)
            position = table.schema.get_field_index(column)
            pq.write_table(table.set_column(position, field, pa.array(values, field.type)), path)
