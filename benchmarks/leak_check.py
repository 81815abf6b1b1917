"""Compare the cost of a warm start's leak check with that of first loading the samples.

python benchmarks/leak_check.py [--memory]

Times are CPU seconds. Memory is the peak of Python's and NumPy's allocations, which leaves out what
Arrow allocates while it parses a file.

On an AMD EPYC, the check adds 2 % to the time of loading a million rows from CSV, 5 % for Parquet
and 6 % for .npz. It adds at most 7 % to the memory.
"""

from __future__ import annotations

import os
import tempfile
import time
import tracemalloc
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import click
import numpy as np
import pyarrow as pa
from pyarrow import csv, parquet

from fedscale.data.checks.overlap import overlap
from fedscale.data.checks.sample_hashes import sorted_hashes
from fedscale.data.custom import loading
from fedscale.store.checkpoints import trained_samples

FEATURES = 20


@contextmanager
def measured(title: str) -> Iterator[None]:
    """Print the block's additional memory if that is traced, and otherwise its time."""
    tracemalloc.clear_traces()
    started = time.process_time()
    yield
    if tracemalloc.is_tracing():
        _, peak = tracemalloc.get_traced_memory()
        print(f"  {title:<8}{peak / 1e6:7.1f} MB")
    else:
        print(f"  {title:<8}{time.process_time() - started:7.3f} s")


def measure(path: Path) -> None:
    """Load a dataset, record its training samples, and compare its test samples with them."""
    print(path.name)
    with measured("load"):
        dataset = loading.load(str(path), loading.inspect_dataset(str(path)).sha256)
    with measured("record"):
        record = trained_samples.UNKNOWN.including(sorted_hashes(dataset.train))
        history = trained_samples.write(path.with_suffix(""), record)
    with measured("check"):
        record = trained_samples.read(path.with_suffix(""), history, {})
        for _ in ("before the workers start", "on the first worker"):
            splits = dataset.train, dataset.test
            overlap(list(record.hashes.values()), sorted_hashes(dataset.test), splits)


@click.command()
@click.option("--samples", default=1_000_000, help="The number of rows.")
@click.option("--memory", is_flag=True, help="Measure memory instead of time.")
def main(samples: int, memory: bool) -> None:
    """Measure a table in three file formats."""
    rng = np.random.default_rng(0)
    x = rng.standard_normal((samples, FEATURES), np.float32).round(3)
    y = rng.integers(0, 2, samples)
    table = pa.table({f"f{index}": column for index, column in enumerate(x.T)} | {"label": y})
    with tempfile.TemporaryDirectory() as folder:
        os.environ["XDG_CACHE_HOME"] = folder
        csv.write_csv(table, f"{folder}/text.csv")
        parquet.write_table(table, f"{folder}/columns.parquet")
        np.savez(f"{folder}/arrays.npz", x=x, y=y)
        if memory:
            tracemalloc.start()
        for name in ("text.csv", "columns.parquet", "arrays.npz"):
            measure(Path(folder, name))


if __name__ == "__main__":
    main()
