"""Measure the CPU time and memory of commands that read a sweep with many stored runs.

Command: python benchmarks/stored_runs.py [--runs 10000] [--against OTHER_RELEASE/.venv/bin/python]

The sweep consists of copies of one real run with 20 rounds and 4 evaluations, as a grid of learning
rates with 4 seeds. Each step runs in a new process, and its time excludes the imports. `resume`
finds the completed runs and cleans up, which is the storage's share of repeating a command. `watch`
is one refresh after 32 further runs have started. `--against` takes turns with another release.
"""

from __future__ import annotations

import io
import json
import os
import resource
import shutil
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import redirect_stdout, suppress
from multiprocessing import get_context
from pathlib import Path
from unittest.mock import patch

import click
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

import fedscale as fs
from fedscale._cli.runs.listing import print_folder
from fedscale.records import packs, reading, schemas, store
from fedscale.report import dispatch, watch

SWEEP = "large"
SEEDS = 4
STEPS = ("load", "list", "watch", "resume", "report")
TINY = {"data.name": "synthetic", "backbone.name": "linear", "data.clients": 2}
TINY |= {"data.synthetic_samples": 100, "rounds": 20, "eval_every": 5}


def with_column(rows: pa.Table, name: str, values: object) -> pa.Table:
    """Return the table with other values in one column."""
    field = rows.schema.field(name)
    column = pa.array(values).cast(field.type)
    return rows.set_column(rows.schema.get_field_index(name), field, column)


def write_sweep(root: Path, count: int) -> None:
    """Write the sweep, with the file names and columns that earlier releases read too."""
    fs.run(fs.preset("fedavg", overrides=TINY), results=str(root))
    template = {path.parent.name: pq.read_table(path) for path in root.glob("runs/*/run-*")}
    template["runs"] = template["runs"].drop_columns(["attempt_id", "host"])
    shutil.rmtree(root / "runs")
    config = json.loads(template["runs"]["config"][0].as_py())
    for name in (*template, "_state"):
        (root / SWEEP / name).mkdir(parents=True)
    for number, first in enumerate(range(0, count, packs.SIZE), 1):
        points, seeds = np.divmod(np.arange(first, min(first + packs.SIZE, count)), SEEDS)
        run_ids = [f"fedavg-s{seed}-{n:012x}" for n, seed in zip(points, seeds, strict=True)]
        rates = (points + 1) / count
        configs = [
            json.dumps(config | {"seed": int(seed), "local": config["local"] | {"lr": rate}})
            for seed, rate in zip(seeds, rates, strict=True)
        ]
        for table, rows in template.items():
            pack = rows.take(np.tile(np.arange(len(rows)), len(run_ids)))
            columns = {"run_id": np.repeat(run_ids, len(rows))}
            if table == "runs":
                columns |= {"seed": seeds, "local.lr": rates, "config": configs}
            if table == "rounds":
                noise = np.random.default_rng(number).uniform(0.5, 1, len(pack))
                scores = pack["accuracy_mean"].to_numpy() * noise
                columns["accuracy_mean"] = pa.array(scores, from_pandas=True)
            for name, values in columns.items():
                pack = with_column(pack, name, values)
            path = root / SWEEP / table / f"pack-{number:05d}.parquet"
            pq.write_table(pack, path, compression="zstd")
        for run_id in run_ids:
            (root / SWEEP / "_state" / f"{run_id}.safetensors").write_bytes(b"0")


def time_refresh(root: str) -> float:
    """Return the CPU seconds between two pauses of `fedscale watch`."""
    stored = pq.read_table(f"{root}/{SWEEP}/runs/pack-00001.parquet").to_pylist()[:32]
    times = []

    def start_runs(_: float) -> None:
        if times:
            times.append(time.process_time())
            raise KeyboardInterrupt
        for row in stored:
            record = {name: row.get(name) for name in schemas.SCHEMAS["runs"].names}
            record |= {"run_id": f"{row['run_id']}x", "status": "running", "seed": row["seed"] + 9}
            store.write_run(root, SWEEP, record)
        times.append(time.process_time())

    os.environ["FORCE_COLOR"] = "1"  # Only a terminal is refreshed.
    with patch("time.sleep", start_runs), suppress(KeyboardInterrupt):
        watch.watch(root, [SWEEP], every=0, once=False)
    shutil.rmtree(f"{root}/{SWEEP}/_live")
    return times[1] - times[0]


def time_step(step: str, root: str) -> float:
    """Run one step in this process, and return its CPU seconds."""
    load = fs.load  # This imports its module.
    start = time.process_time()
    if step == "watch":
        return time_refresh(root)
    if step == "load":
        load(f"{root}/{SWEEP}")
    elif step == "list":
        print_folder(f"{root}/{SWEEP}", [])
    elif step == "resume":
        packs.pack(root, SWEEP)
        reading.completed_run_ids(root, SWEEP)
        packs.clean_up(root, SWEEP)
    else:
        dispatch.report_all(root, SWEEP)
    return time.process_time() - start


@click.command(help=__doc__)
@click.option("--runs", default=10_000, show_default=True)
@click.option("--step", "steps", multiple=True, default=STEPS, type=click.Choice(STEPS))
@click.option("--against", help="The interpreter of another release.")
@click.option("--measure", hidden=True, help="Run the step on this results folder.")
def main(runs: int, steps: tuple[str, ...], against: str | None, measure: str | None) -> None:
    """Print each step's CPU time and peak memory."""
    if measure:
        with redirect_stdout(io.StringIO()):
            seconds = time_step(steps[0], measure)
        unit = 1 if sys.platform == "darwin" else 1024
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit
        print(f"{steps[0]}, {fs.__version__}: {seconds:.2f} s, {peak / 1e9:.2f} GB")
        return
    with tempfile.TemporaryDirectory() as root:
        print(f"writing {runs:,} runs", flush=True)
        # The steps' processes would inherit this one's peak memory.
        with ProcessPoolExecutor(1, get_context("spawn")) as writer:
            writer.submit(write_sweep, Path(root), runs).result()
        for step in steps:
            for python in filter(None, (sys.executable, against)):
                subprocess.run([python, __file__, "--step", step, "--measure", root], check=True)


if __name__ == "__main__":
    main()
