"""Check that one command of a tuned sweep survives seeded schedules of faults on separate hosts.

Command: python benchmarks/cluster_faults.py [--schedules 10] [--first 0]

Each schedule starts a head, three workers and a store in Linux namespaces without a route to the
outside. That needs root, and SeaweedFS's `weed` on PATH. One worker is misconfigured. In a seeded
order, the others are killed, suspended and cut off, and the store fails for 60 s: S3 is cut off for
even seeds, and a shared disk is full for odd ones. Every third schedule also kills the driver, and
repeats the command. Exits with 1 unless all winners, rows and models equal an undisturbed sweep's.
"""

from __future__ import annotations

import io
import random
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import redirect_stdout
from functools import partial
from pathlib import Path
from typing import NamedTuple

import click
import psutil

from fedscale.records.lock import LEASE_SECONDS

sys.path.insert(0, str(Path(__file__).parents[1]))
from tests.support import hosted_sweep, hosts

OPTIONS = "--tune 8 --tuner race --seeds 0-3"
ROUND_S = 8.0
"""The duration of a round while faults remain, which makes the sweep outlast them."""
OUTAGE_S = 60.0
MISCONFIGURATIONS = ("lacks a package", "lacks a file", "has another NumPy", "has a broken package")


class Fault(NamedTuple):
    """A fault that lasts for a number of seconds."""

    description: str
    seconds: float
    begin: Callable[[], None]
    end: Callable[[], None]


def misconfigure(host: hosts.Host, kind: str) -> None:
    """Apply one of the `MISCONFIGURATIONS`. Two of them show only when a run fails."""
    if kind == "lacks a package":
        (host.disk / hosted_sweep.PACKAGE).unlink()
    elif kind == "lacks a file":
        (host.disk / hosted_sweep.PAUSE).unlink()
    elif kind == "has a broken package":
        (host.disk / hosted_sweep.PACKAGE).write_text("")
    else:
        metadata = host.disk / "site-packages/numpy-1.0.dist-info/METADATA"
        metadata.parent.mkdir()
        metadata.write_text("Name: numpy\nVersion: 1.0\n")


def reboot(host: hosts.Host) -> None:
    """Let a host join the cluster as a new node."""
    host.kill()
    host.boot()
    host.start_ray()


def worker_faults(workers: list[hosts.Host], generator: random.Random) -> list[Fault]:
    """Return faults of which some outlast Ray's health checks. One worker always returns."""
    first, second = generator.sample(workers, 2)
    killed = generator.choice(workers)
    duration = partial(generator.uniform, 5, 60)

    def reconnect() -> None:
        second.connect()
        time.sleep(10)  # A node that Ray has declared dead writes for a moment, and then exits.
        reboot(second)

    return [
        Fault(f"{killed.name} is killed", duration(), killed.kill, partial(reboot, killed)),
        Fault(f"{first.name} is suspended", duration(), first.suspend, first.resume),
        Fault(f"{second.name} is cut off", duration(), second.disconnect, reconnect),
    ]


def start_store(network: hosts.Network, uses_s3: bool) -> tuple[str, Fault]:
    """Return the URI for the results, and the store's fault."""
    store = network.add("store")
    if uses_s3:
        store.start_s3()
        return hosts.s3_uri(), Fault("S3 is cut off", OUTAGE_S, store.disconnect, store.connect)
    fill = partial(store.run, f"cat /dev/zero >{network.shared}/other || true")
    empty = partial(store.run, f"rm {network.shared}/other")
    return f"file://{network.shared}/results", Fault("the disk is full", OUTAGE_S, fill, empty)


def run_schedule(network: hosts.Network, seed: int) -> Path:
    """Run the sweep under the faults of one seed, and return a copy of its results."""
    generator = random.Random(seed)
    results, store_fault = start_store(network, uses_s3=seed % 2 == 0)
    head, *workers, bad = map(network.add, ("head", "w1", "w2", "w3"))
    hosted_sweep.set_up_head(head.disk)
    head.start_ray(cpus=0)
    for host in (*workers, bad):
        hosted_sweep.set_up_worker(host.disk, ROUND_S)
        host.start_ray()
    kind = MISCONFIGURATIONS[seed // 2 % len(MISCONFIGURATIONS)]
    misconfigure(bad, kind)
    print(f"schedule {seed}: {bad.name} {kind}", flush=True)
    faults = [store_fault, *worker_faults(workers, generator)]
    generator.shuffle(faults)

    driver = hosted_sweep.Driver(head, results, OPTIONS)
    driver.wait_for("run 1/")
    for fault in faults:
        time.sleep(generator.uniform(0, ROUND_S))
        assert driver.process.poll() is None, f"the sweep has ended too early:\n{driver.output}"
        print(f"  {fault.description} for {fault.seconds:.0f} s", flush=True)
        fault.begin()
        time.sleep(fault.seconds)
        fault.end()
    if seed % 3 == 2 and driver.process.poll() is None:
        print("  the driver is killed", flush=True)
        for process in psutil.Process(driver.process.pid).children():
            process.kill()
        time.sleep(LEASE_SECONDS + 5)
        driver = hosted_sweep.Driver(head, results, OPTIONS)
    for host in workers:
        host.run(f"echo 0 >next; mv next {hosted_sweep.PAUSE}")
    return driver.download()


@click.command(help=__doc__)
@click.option("--schedules", default=10, show_default=True)
@click.option("--first", default=0, show_default=True, help="The seed of the first schedule.")
def main(schedules: int, first: int) -> None:
    """Print each schedule's faults and verdict."""
    if reason := hosts.missing_prerequisite():
        raise click.UsageError(f"this benchmark {reason}")
    num_identical = 0
    with tempfile.TemporaryDirectory() as folder:
        print("running the undisturbed sweep ...", flush=True)
        with redirect_stdout(io.StringIO()):
            expected = hosted_sweep.run_undisturbed(Path(folder), OPTIONS)
        for seed in range(first, first + schedules):
            try:
                with hosts.isolated_network() as network:
                    hosted_sweep.assert_same_results(run_schedule(network, seed), expected)
            except AssertionError as error:
                print(f"  FAILED: {error}", flush=True)
            else:
                num_identical += 1
                print("  identical winners, rows and models", flush=True)
    print(f"{num_identical} of {schedules} schedules ended like the undisturbed sweep")
    sys.exit(num_identical < schedules)


if __name__ == "__main__":
    main()
