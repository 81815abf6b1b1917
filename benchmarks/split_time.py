"""Compare the time to draw a table's split with the time to read the table.

python benchmarks/split_time.py

Times are CPU seconds. Drawing covers the search for false features and for related rows, and the
choice of the test set. Reading is the rest of the first load of a CSV file.

On an AMD EPYC, drawing takes 5 % of the time of reading for independent rows, 15 % for patients,
24 % for an oversampled table, 38 % (1.7 s) with eight suspected groups and 3 % for a series.
"""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any
from unittest.mock import patch

import click
import numpy as np
import pyarrow as pa
from pyarrow import csv

from fedscale.data.custom import conversion, loading

FEATURES = 20
STEPS = ("examine", "find_relations", "choose_test_set")


def tables(rows: int) -> Iterator[tuple[str, pa.Table]]:
    """Yield a table of independent rows, and one for each kind of related or suspected rows."""
    rng = np.random.default_rng(0)
    x = rng.standard_normal((FEATURES, rows), np.float32).round(3)
    features = {f"f{index}": column for index, column in enumerate(x)}
    labels = rng.integers(0, 2, rows)
    patients = rng.integers(0, rows // 5, rows)
    independent = pa.table(features | {"label": labels})
    yield "independent", independent
    yield "patients", pa.table(features | {"patient_id": patients, "label": labels[patients]})
    yield "oversampled", independent.take(rng.integers(0, rows // 2, rows))
    minutes = np.datetime64("2020-01-01T00:00:00") + 60 * np.arange(rows)
    visits = np.arange(rows) // 5
    names = [f"voice_S{row // 5}_{row % 5}" for row in range(rows)]
    suspects = {"name": names, "animal": visits, "litter": visits // 8, "cage": visits // 50}
    yield "suspects", pa.table(features | suspects | {"label": labels})
    yield "series", pa.table(features | {"date": minutes, "target": x[0].cumsum().round(3)})


def measure(path: str) -> tuple[float, float]:
    """Load a file; return the seconds of reading it and of drawing its split."""
    durations = []

    def timed(step: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any) -> Any:
            started = time.process_time()
            result = step(*arguments)
            durations.append(time.process_time() - started)
            return result

        return call

    with ExitStack() as stack:
        for name in STEPS:
            stack.enter_context(patch.object(conversion, name, timed(getattr(conversion, name))))
        started = time.process_time()
        loading.load(path, loading.inspect_dataset(path).sha256)
        total = time.process_time() - started
    return total - sum(durations), sum(durations)


@click.command()
@click.option("--rows", default=1_000_000, help="The number of rows.")
def main(rows: int) -> None:
    """Measure five kinds of table."""
    with tempfile.TemporaryDirectory() as folder:
        os.environ["XDG_CACHE_HOME"] = folder
        for name, table in tables(rows):
            path = f"{folder}/{name}.csv"
            csv.write_csv(table, path)
            reading, drawing = measure(path)
            print(f"{name:<12} read {reading:.2f} s, draw {drawing:.2f} s: {drawing / reading:.0%}")


if __name__ == "__main__":
    main()
