"""Time `fedscale runs list` beside `fedscale.load` on a sweep with many stored runs.

    python benchmarks/listing_runs.py [--runs 10000]

The sweep consists of copies of one real run's row, each with its own learning rate and a
checkpoint file. Only the table `runs` is loaded, which is the cheapest call of `fedscale.load`.
"""

from __future__ import annotations

import argparse
import io
import statistics
import tempfile
import time
from contextlib import redirect_stdout
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq

import fedscale as fs
from fedscale._cli.runs.listing import print_folder
from fedscale.records.packs import SIZE

REPEATS = 5


def write_sweep(root: Path, count: int) -> Path:
    """Write a sweep with `count` runs, and return its folder."""
    small = {"data.name": "synthetic", "backbone.name": "linear", "data.clients": 2, "rounds": 1}
    fs.run(fs.preset("fedavg", overrides=small), results=str(root))
    template = pq.read_table(next(root.glob("runs/runs/run-*")))
    (row,) = template.to_pylist()
    folder = root / "large"
    for name in ("runs", "_state"):
        (folder / name).mkdir(parents=True)
    rows = []
    for number in range(count):
        run_id = f"fedavg-s0-{number:012x}"
        rows.append(row | {"run_id": run_id, "local.lr": (number + 1) / count})
        (folder / "_state" / f"{run_id}.safetensors").write_bytes(b"0")
    for first in range(0, count, SIZE):
        pack = pa.Table.from_pylist(rows[first : first + SIZE], template.schema)
        pq.write_table(pack, folder / "runs" / f"pack-{first // SIZE + 1:05d}.parquet")
    return folder


def main() -> None:
    """Print the median CPU times of interleaved calls, and their ratio."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=int, default=10_000)
    count = parser.parse_args().runs
    loading = []
    listing = []
    with tempfile.TemporaryDirectory() as root, redirect_stdout(io.StringIO()):
        folder = write_sweep(Path(root), count)
        for _ in range(REPEATS):
            start = time.process_time()
            fs.load(folder, "runs")
            loaded = time.process_time()
            print_folder(str(folder), [])
            loading.append(loaded - start)
            listing.append(time.process_time() - loaded)
    load_seconds = statistics.median(loading)
    list_seconds = statistics.median(listing)
    ratio = list_seconds / load_seconds
    print(f"{count} runs: load {load_seconds:.2f} s, list {list_seconds:.2f} s, ratio {ratio:.2f}")


if __name__ == "__main__":
    main()
