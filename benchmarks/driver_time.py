"""Measure the driver's serial time per run with a slow S3 store, and simulate a large cluster.

Command: python benchmarks/driver_time.py [--runs 1000] [--python OTHER_RELEASE/.venv/bin/python]

A grid of one-round runs trains on the hosts of `cluster_faults.py`, with two workers and 30 ms
added to each request to SeaweedFS. The serial time is what the scheduling thread spends outside
`ray.wait`, from the first completed run to the last, so the machine must otherwise be idle.

The simulation replays the measured times in order: a worker whose run has ended waits until the
driver has served it. It omits the growth of Ray Tune's own work with the number of workers.

With version 0.9 on 2 cores of a 2.0 GHz Xeon, the serial time was 0.044 s per run, and at most
0.7 s at once. In the simulation, runs of 20 s then kept 256 workers 99 % busy.
"""

from __future__ import annotations

import heapq
import json
import shlex
import subprocess
import sys
from itertools import cycle, islice
from pathlib import Path

import click
import numpy as np

sys.path.insert(0, str(Path(__file__).parents[1]))
from tests.support import hosts

PROXY_PORT = 9000
PROXY = f"""
import asyncio, contextlib, os, re

async def forward(reader, writer):
    with contextlib.suppress(OSError):
        while data := await reader.read(2**18):
            if re.match(rb"(GET|PUT|POST|HEAD|DELETE) /", data):
                await asyncio.sleep(0.03)
            writer.write(data)
            await writer.drain()
    writer.close()

async def serve(reader, writer):
    replies, requests = await asyncio.open_connection(os.environ["HOST_ADDRESS"], {hosts.S3_PORT})
    await asyncio.gather(forward(reader, requests), forward(replies, writer))

async def main():
    server = await asyncio.start_server(serve, os.environ["HOST_ADDRESS"], {PROXY_PORT})
    await server.serve_forever()

asyncio.run(main())
"""
SWEEP = """
import json, pathlib, sys, time
import fedscale as fs
from fedscale.sweep.tune_runner import import_tune

import_tune()
import ray
from fedscale.sweep.output.progress import Display

wait, measured, waited, marks = ray.wait, Display.measured, 0.0, []

def timed_wait(*args, **kwargs):
    global waited
    start = time.perf_counter()
    ready = wait(*args, **kwargs)
    waited += time.perf_counter() - start
    return ready

def mark(display, result):
    measured(display, result)
    marks.append((time.perf_counter() - waited, time.thread_time(), time.process_time()))

ray.wait, Display.measured = timed_wait, mark
tiny = {"data.name": "synthetic", "backbone.name": "linear", "data.clients": 2, "rounds": 1}
tiny |= {"data.synthetic_samples": 100, "data.partition": "iid"}
sweep = fs.Sweep("fedavg", seeds=int(sys.argv[1]), overrides=tiny, report=lambda *_: [])
sweep.run(results=sys.argv[2], address=sys.argv[3])
pathlib.Path("marks.json").write_text(json.dumps(marks))
"""


def measure(python: str, runs: int) -> np.ndarray:
    """Return each run's serial seconds, and the CPU seconds of that thread and of all threads."""
    with hosts.isolated_network(python) as network:
        head, store, worker = map(network.add, ("head", "store", "w1"))
        store.start_s3()
        store.run(shlex.join(["setsid", "-f", "python", "-c", PROXY]))
        head.start_ray(cpus=0)
        worker.start_ray(cpus=2)
        arguments = [str(runs), hosts.s3_uri(PROXY_PORT), f"{head.address}:6379"]
        command = shlex.join(["python", "-c", SWEEP, *arguments])
        with head.start(command, stdout=subprocess.PIPE, text=True) as driver:
            for number, line in enumerate(driver.stdout):
                if number % 20 == 0 or not line.startswith("run "):
                    print(f"  {line.rstrip()[:160]}", flush=True)
        return np.diff(json.loads((head.disk / "marks.json").read_text()), axis=0)


def utilization(serial_seconds: np.ndarray, workers: int = 256, run_s: float = 20) -> float:
    """Return the share of their time for which workers train, in a sweep of 100,000 runs."""
    num_runs = 100_000
    free_at = [0.0] * workers
    driver_free_at = 0.0
    for seconds in islice(cycle(serial_seconds), num_runs):
        driver_free_at = max(driver_free_at, free_at[0]) + seconds
        heapq.heapreplace(free_at, driver_free_at + run_s)
    return num_runs * run_s / (workers * max(free_at))


@click.command(help=__doc__)
@click.option("--runs", default=1000, show_default=True, type=click.IntRange(2))
@click.option("--python", default=sys.executable, help="The interpreter of the release to measure.")
def main(runs: int, python: str) -> None:
    """Print the driver's costs, and the use of 256 workers that each of them would allow."""
    if reason := hosts.missing_prerequisite():
        raise click.UsageError(f"this benchmark {reason}")
    names = ("serial time", "CPU time of the scheduling thread", "CPU time of the whole driver")
    for name, seconds in zip(names, measure(python, runs).T, strict=True):
        print(
            f"{name}: {seconds.mean():.3f} s per run, at most {seconds.max():.2f} s; "
            f"256 workers with runs of 20 s would be {utilization(seconds):.0%} busy"
        )


if __name__ == "__main__":
    main()
