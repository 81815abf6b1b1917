"""Measure the peak memory of each process when gossip runs on one or four Ray nodes.

Command: python benchmarks/gossip_nodes.py [--clients N]...

D-PSGD trains an MLP of 0.7 MB for two rounds on a 4-regular graph and writes a checkpoint. All
nodes run on this machine, which needs Linux and about 12 GB of memory. Peaks include the pages of
Ray's object store that a process has touched. The difference between two populations is the memory
that client state takes.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import click
import psutil
from systems.lockstep import peak_gb

import fedscale as fs
from fedscale.engine import memory
from fedscale.engine.problems import load_problem
from fedscale.placement import local, sessions

NODES = 4
NODE = {"num_cpus": 1, "num_gpus": 0, "object_store_memory": 3 * 10**8, "include_dashboard": False}
TITLES = {"worker": "ray::ClientWorker", "orchestrator": "ray::_Session"}
SETTINGS = {
    "rounds": 2,
    "eval_every": 2,
    "cpus_per_worker": 1,
    "backbone.name": "mlp",
    "backbone.width": 2500,
    "data.name": "synthetic",
    "data.synthetic_samples": 20,
    "data.partition": "iid",
    "data.test_size": 20,
    "data.eval_clients": 20,
    "local.steps": 1,
    "graph.degree": 4,
}


@contextmanager
def cluster() -> Iterator[str]:
    """Start Ray nodes with one CPU each on the loopback interface and yield the address."""
    sessions.import_ray()
    from ray.cluster_utils import Cluster

    with (
        local.loopback_only(),
        tempfile.TemporaryDirectory(dir="/tmp") as folder,
        # Otherwise Ray would replace the saved address of a cluster that is already running.
        local.environment_variable("RAY_TMPDIR", folder),
    ):
        Path(folder, "ray").mkdir()
        nodes = Cluster(initialize_head=True, head_node_args={"temp_dir": folder, **NODE})
        try:
            for _ in range(NODES - 1):
                nodes.add_node(**NODE)
            with sessions.session(sessions.resolve(nodes.address)):
                yield nodes.address
        finally:
            nodes.shutdown()


def measure(address: str, clients: int, workers: int) -> dict[str, float]:
    """Run D-PSGD and return the largest peak of each kind of process, in GB."""
    config = fs.preset("dpsgd", workers=workers, **SETTINGS, **{"data.clients": clients})
    peaks: dict[str, list[float]] = {role: [] for role in TITLES}

    def read_peaks(_: object) -> None:
        for process in psutil.Process().children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                for role, title in TITLES.items():
                    if " ".join(process.cmdline()).startswith(title):
                        peaks[role].append(peak_gb(process.pid))

    fs.run(config, address=address, on_measure=read_peaks)
    return {role: max(values) for role, values in peaks.items()} | {
        "driver so far": peak_gb(),
        "worker estimate": memory.estimate(config, load_problem(config)).worker_bytes / 1e9,
    }


@click.command(help=__doc__)
@click.option("--clients", multiple=True, default=(400, 4000), show_default=True)
def main(clients: tuple[int, ...]) -> None:
    """Print one row per population and worker count."""
    with cluster() as address:
        for size in clients:
            for workers in (1, NODES):
                peaks = measure(address, size, workers)
                text = ", ".join(f"{name} {gb:.2f} GB" for name, gb in peaks.items())
                print(f"{size} clients, {workers} worker(s): {text}", flush=True)


if __name__ == "__main__":
    main()
