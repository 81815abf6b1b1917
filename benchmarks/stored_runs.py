"""Measure the CPU time and memory of commands that read a sweep with many stored runs.

Command: python benchmarks/stored_runs.py [--runs 10000] [--against OTHER_RELEASE/.venv/bin/python]

The sweep consists of copies of one real run with 20 rounds and 4 evaluations, as a grid of learning
rates with 4 seeds. The runs of one further rate have diverged. Each step runs in a new process, and
its time excludes the imports. `plan` is a dry run in an empty folder, and `resume` repeats the
whole command without its report. `watch` is one refresh after 32 further runs have started.
`--against` takes turns with another release, except for the table `final`.

docs/results/performance.md has the times for 10,000 runs. The table `final` costs as much as
`fs.load`, and `list` and `watch` half as much. With version 0.12 on a busy 2.0 GHz Xeon, ten times
the runs took 8 to 12 times as long, and up to 3.7 GB.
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
from fedscale.cli.runs.listing import print_folder
from fedscale.config.run import run_id_of
from fedscale.report import dispatch, watch
from fedscale.store.parquet import packs, schemas, store

SWEEP = "large"
SEEDS = 4
STEPS = ("plan", "resume", "load", "final", "list", "watch", "report")
TINY = {"data.name": "synthetic", "backbone.name": "linear", "data.clients": 2}
TINY |= {"data.synthetic_samples": 100, "rounds": 20, "eval_every": 5}


def with_column(rows: pa.Table, name: str, values: object) -> pa.Table:
    """Return the table with other values in one column."""
    field = rows.schema.field(name)
    column = pa.array(values).cast(field.type)
    return rows.set_column(rows.schema.get_field_index(name), field, column)


def write_sweep(root: Path, count: int) -> None:
    """Write the sweep, with the file names and columns that another release can read too."""
    example = fs.preset("fedavg", overrides=TINY | {"local.lr": 0.01})
    fs.run(example, results=str(root))
    content = example.content()
    template = {path.parent.name: pq.read_table(path) for path in root.glob("runs/*/run-*")}
    template["runs"] = template["runs"].drop_columns(["attempt_id", "host"])
    shutil.rmtree(root / "runs")
    config = json.loads(template["runs"]["config"][0].as_py())
    for name in (*template, "_state"):
        (root / SWEEP / name).mkdir(parents=True)
    total = count + SEEDS
    for number, first in enumerate(range(0, total, packs.SIZE), 1):
        points, seeds = np.divmod(np.arange(first, min(first + packs.SIZE, total)), SEEDS)
        rates = (points + 1) / count
        variants = [*zip(seeds.tolist(), rates.tolist(), strict=True)]
        run_ids = [run_id_of(content | {"seed": seed, "local.lr": rate}) for seed, rate in variants]
        configs = [
            json.dumps(config | {"seed": seed, "local": config["local"] | {"lr": rate}})
            for seed, rate in variants
        ]
        for table, rows in template.items():
            pack = rows.take(np.tile(np.arange(len(rows)), len(run_ids)))
            columns = {"run_id": np.repeat(run_ids, len(rows))}
            if table == "runs":
                columns |= {"seed": seeds, "local.lr": rates, "config": configs}
                columns["status"] = np.where(points < count // SEEDS, "completed", "diverged")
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


def run_command(sweep: fs.Sweep, *options: str) -> None:
    """Run a sweep's command line in this process, and exit if it fails."""
    try:
        with patch("sys.argv", [SWEEP, *options, "--address", "local"]):
            sweep.main()
    except SystemExit as end:
        if end.code:
            raise


def time_step(step: str, root: str, count: int) -> float:
    """Run one step in this process, and return its CPU seconds."""
    load = fs.load  # This imports its module.
    grid = {"local.lr": [(point + 1) / count for point in range(count // SEEDS)]}
    sweep = fs.Sweep(
        "fedavg", grid=grid, seeds=SEEDS, overrides=TINY, name=SWEEP, report=lambda *_: []
    )
    start = time.process_time()
    if step == "watch":
        return time_refresh(root)
    if step == "load":
        load(f"{root}/{SWEEP}")
    elif step == "final":
        load(f"{root}/{SWEEP}", "final")
    elif step == "list":
        print_folder(f"{root}/{SWEEP}", [])
    elif step == "plan":
        run_command(sweep, "--results", f"{root}/empty", "--dry-run")
    elif step == "resume":
        run_command(sweep, "--results", root)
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
            seconds = time_step(steps[0], measure, runs)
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
            for python in filter(None, (sys.executable, None if step == "final" else against)):
                options = ["--runs", str(runs), "--step", step, "--measure", root]
                subprocess.run([python, __file__, *options], check=True)


if __name__ == "__main__":
    main()
