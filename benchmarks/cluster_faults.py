"""Check that one command of a tuned sweep survives seeded schedules of faults on separate hosts.

Command: python benchmarks/cluster_faults.py [--schedules 20] [--first 0]

Each schedule starts a head, three workers and a store in Linux namespaces without a route to the
outside. That needs root, and SeaweedFS's `weed` on PATH. One worker is misconfigured. In a seeded
order, the others are killed, suspended and cut off, and the store fails for 60 s: S3 is cut off for
even seeds, and a shared disk is full for odd ones. Every third schedule also kills the driver, and
repeats the command. Exits with 1 unless all winners, rows and models equal an undisturbed sweep's.

In schedules 10 to 19, each run has two client actors on different hosts, there is a fourth worker,
and the killed host is that of an orchestrator. They use both tuners, and 10, 13, 16 and 19 give
each actor half of a simulated GPU. The eight schedules whose bad worker gets no runs were last
measured before failed runs began to wait for other nodes (`OTHER_NODES_S`).

SeaweedFS keeps sockets with fixed names in /tmp, so commands that run at once each need their own.
"""

from __future__ import annotations

import io
import random
import shutil
import sys
import tempfile
import time
import traceback
from collections.abc import Callable
from contextlib import redirect_stdout
from functools import partial
from pathlib import Path
from typing import NamedTuple

import click
import psutil

from fedscale.store.io.lock import LEASE_SECONDS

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


class Layout(NamedTuple):
    """What determines the results of a schedule's sweep."""

    workers: int = 1
    tuner: str = "race"
    gpus: float = 0

    @staticmethod
    def of(seed: int) -> Layout:
        """Return the layout of a schedule."""
        if seed % 20 < 10:
            return Layout()
        return Layout(2, "tpe" if seed // 2 % 2 else "race", 0.5 if seed % 3 == 1 else 0)

    def start_driver(self, head: hosts.Host, results: str) -> hosted_sweep.Driver:
        """Start the sweep's command."""
        if self.workers == 1:
            return hosted_sweep.Driver(head, results, OPTIONS)
        # No fault may be taken for a hang, although some last longer than this limit.
        options = f"{OPTIONS} --tuner {self.tuner} --workers {self.workers} --max-silence 45"
        return hosted_sweep.Driver(head, results, options, "OnEveryWorker", self.gpus)

    def start_worker(self, host: hosts.Host, round_s: float, cpus: int = 1) -> None:
        """Let a host join the cluster."""
        hosted_sweep.set_up_worker(host.disk, round_s)
        if self.gpus:
            (host.disk / hosts.GPU).mkdir()
        host.start_ray(cpus)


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


def orchestrator_fault(workers: list[hosts.Host], seconds: float) -> Fault:
    """Return the loss of a host on which a run's orchestrator is training at that moment."""
    killed: list[hosts.Host] = []

    def kill() -> None:
        deadline = time.monotonic() + 600
        while not killed:
            assert time.monotonic() < deadline, "no healthy host has an orchestrator"
            time.sleep(0.5)
            killed.extend(host for host in workers if host.has_orchestrator())
        killed[0].kill()

    return Fault("an orchestrator's host is killed", seconds, kill, lambda: reboot(killed[0]))


def start_store(network: hosts.Network, uses_s3: bool) -> tuple[str, Fault]:
    """Return the URI for the results, and the store's fault."""
    store = network.add("store")
    if uses_s3:
        store.start_s3()
        return hosts.s3_uri(), Fault("S3 is cut off", OUTAGE_S, store.disconnect, store.connect)
    fill = partial(store.run, f"cat /dev/zero >{network.shared}/other || true")
    empty = partial(store.run, f"rm {network.shared}/other")
    return f"file://{network.shared}/results", Fault("the disk is full", OUTAGE_S, fill, empty)


def run_undisturbed(layout: Layout, folder: Path) -> Path:
    """Return the results of a sweep without faults. Several client actors share one host."""
    print(f"running the undisturbed sweep for {layout} ...", flush=True)
    if layout.workers == 1:
        with redirect_stdout(io.StringIO()):
            return hosted_sweep.run_undisturbed(folder, OPTIONS)
    with hosts.isolated_network() as network:
        head, worker = map(network.add, ("head", "w1"))
        hosted_sweep.set_up_head(head.disk)
        head.start_ray(cpus=0)
        layout.start_worker(worker, round_s=0, cpus=layout.workers)
        driver = layout.start_driver(head, f"file://{network.shared}/results")
        return Path(shutil.copytree(driver.download(), folder))


def run_schedule(network: hosts.Network, seed: int) -> Path:
    """Run the sweep under the faults of one seed, and return a copy of its results."""
    generator = random.Random(seed)
    results, store_fault = start_store(network, uses_s3=seed % 2 == 0)
    layout = Layout.of(seed)
    names = [f"w{number}" for number in range(1, layout.workers + 3)]
    head, *workers, bad = map(network.add, ("head", *names))
    hosted_sweep.set_up_head(head.disk)
    head.start_ray(cpus=0)
    for host in (*workers, bad):
        layout.start_worker(host, ROUND_S)
    kind = MISCONFIGURATIONS[seed // 2 % len(MISCONFIGURATIONS)]
    misconfigure(bad, kind)
    print(f"schedule {seed}: {bad.name} {kind}", flush=True)
    kill, *other_faults = worker_faults(workers, generator)
    if layout.workers > 1:
        kill = orchestrator_fault(workers, kill.seconds)
    faults = [store_fault, kill, *other_faults]
    generator.shuffle(faults)

    driver = layout.start_driver(head, results)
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
        driver = layout.start_driver(head, results)
    for host in workers:
        host.run(f"echo 0 >next; mv next {hosted_sweep.PAUSE}")
    return driver.download()


def compare(actual: Path, expected: Path) -> None:
    """Require equal results. Otherwise, keep both folders and the sweep's output."""
    try:
        hosted_sweep.assert_same_results(actual, expected)
    except AssertionError as error:
        kept = Path(tempfile.mkdtemp(prefix="cluster-faults-"))
        shutil.copytree(actual, kept / "actual")
        shutil.copytree(expected, kept / "expected")
        shutil.copy(actual.with_name("sweep.log"), kept)
        raise AssertionError(f"the results in {kept} differ:\n{traceback.format_exc()}") from error


@click.command(help=__doc__)
@click.option("--schedules", default=20, show_default=True)
@click.option("--first", default=0, show_default=True, help="The seed of the first schedule.")
def main(schedules: int, first: int) -> None:
    """Print each schedule's faults and verdict."""
    if reason := hosts.missing_prerequisite():
        raise click.UsageError(f"this benchmark {reason}")
    num_identical = 0
    with tempfile.TemporaryDirectory() as folder:
        undisturbed: dict[Layout, Path] = {}
        for seed in range(first, first + schedules):
            layout = Layout.of(seed)
            if layout not in undisturbed:
                undisturbed[layout] = run_undisturbed(layout, Path(folder, str(seed)))
            expected = undisturbed[layout]
            try:
                with hosts.isolated_network() as network:
                    compare(run_schedule(network, seed), expected)
            except AssertionError as error:
                print(f"  FAILED: {error}", flush=True)
            else:
                num_identical += 1
                print("  identical winners, rows and models", flush=True)
    print(f"{num_identical} of {schedules} schedules ended like the undisturbed sweep")
    sys.exit(num_identical < schedules)


if __name__ == "__main__":
    main()
