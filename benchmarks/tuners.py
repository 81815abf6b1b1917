"""Compare the tuners of `--tune` by their speed-up on many CPUs.

python benchmarks/tuners.py simulate         speed-ups of the real proposers with equally long runs
python benchmarks/tuners.py sleep 12         a real race of a sleeping method on 8 logical CPUs

On 2 busy cores of a 2.0 GHz Xeon, `sleep 12 --seconds 60` had a speed-up of 5.8 from the first run
to the last, and `sleep 64` had 7.5.
"""

from __future__ import annotations

import math
import os
import tempfile
import time
from itertools import product
from pathlib import Path
from typing import Any
from unittest import mock

import click
import pandas as pd

import fedscale as fs
from fedscale.core import machine
from fedscale.store.searches import tuning
from fedscale.sweep import Request
from fedscale.sweep.execution.dispatcher import Dispatcher
from fedscale.sweep.planning.plan import Plan
from fedscale.sweep.tuning import tuning_stage
from fedscale.sweep.tuning.tuning_plan import TuningPlan

TEST_SEEDS = 5
SMALL = {"backbone.name": "mlp", "backbone.width": 16, "data.clients": 8, "local.epochs": 1}
SMALL |= {"local.batch_size": 16, "local.steps": 0, "rounds": 10, "eval_every": 10}
SMALL |= {"data.name": "synthetic", "data.synthetic_samples": 150, "regime.participation": 1}


@click.group(help=__doc__)
def main() -> None:
    """Run one of the measurements."""


@main.command()
def simulate() -> None:
    """Print the speed-ups over one CPU, including the test runs."""
    cases = [("tpe", 12, 0), ("tpe", 64, 0), ("race", 12, 0), ("race", 64, 0), ("race", 64, 32)]
    for (tuner, trials, batch), cpus in product(cases, (8, 64)):
        # Simulated runs store no losses in which a race could look for spikes.
        no_losses = mock.patch("fedscale.store.parquet.reading.load", return_value=pd.DataFrame())
        with tempfile.TemporaryDirectory() as folder, no_losses:
            request = Request(
                results=folder, address="local", tune=trials, tuner=tuner, tune_batch=batch
            )
            plan = TuningPlan.of(Plan.make(fs.Sweep("fedavg", tune=trials), request))
            duration = _count_waves(plan, cpus) + math.ceil(TEST_SEEDS / cpus)
        speed_up = (plan.searched + TEST_SEEDS) / duration
        print(f"{tuner}, {trials} trials, batch {batch or 'default'}, {cpus} CPUs: {speed_up:.1f}")


def _count_waves(plan: TuningPlan, cpus: int) -> int:
    dispatcher = Dispatcher(tuning_stage._proposers(plan, print), lambda run: None)
    num_waves = 0
    while True:
        runs = {slot: run for slot in map(str, range(cpus)) if (run := dispatcher.start(slot))}
        if not runs:
            return num_waves
        num_waves += 1
        for slot, run in runs.items():
            dispatcher.finish(slot, {"done": True, "conclusive": True, "score": run.local.lr})


class Sleeper(fs.Algorithm):
    """FedAvg whose first client sleeps, and notes when it began."""

    seconds: float = 0.0
    log_file: str = ""

    def client_update(self, client: fs.Client, message: Any) -> Any:
        """Sleep, and then train as usual."""
        if client.id == 0:
            with open(self.log_file, "a") as log:
                print(time.time(), file=log)
            time.sleep(self.seconds)
        return super().client_update(client, message)


@main.command()
@click.argument("trials", type=int)
@click.option("--cpus", default=8, help="The number of CPUs that Ray is told about.")
@click.option("--seconds", default=30.0, help="The duration of a run.")
def sleep(trials: int, cpus: int, seconds: float) -> None:
    """Print the sum of the runs' sleeps over the time from the first sleep to the last one."""
    with (
        tempfile.TemporaryDirectory() as folder,
        mock.patch.object(os, "sched_getaffinity", lambda pid: set(range(cpus))),
        mock.patch.object(machine, "_cpu_limits", tuple),
    ):
        log = Path(folder, "starts.txt")
        settings = {**SMALL, "data.clients": 2, "rounds": 1}
        method = Sleeper(seconds=seconds, log_file=str(log))
        sweep = fs.Sweep(method, tune=trials, tuner="race", seeds=TEST_SEEDS, overrides=settings)
        sweep.run(results=folder, address="local")
        starts = sorted(map(float, log.read_text().split()))
        (selection,) = tuning.read(Path(folder, sweep.name))
    print("starts:", *(round(start - starts[0]) for start in starts))
    speed_up = len(starts) * seconds / (starts[-1] + seconds - starts[0])
    print(f"{len(starts)} runs, speed-up {speed_up:.2f}, chosen {selection.chosen}")


if __name__ == "__main__":
    main()
