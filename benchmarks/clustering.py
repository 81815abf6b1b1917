"""Time SSD-FL's clustering beside another checkout, and check that the clusters are the same.

Command: python benchmarks/clustering.py [--against CHECKOUT] [--devices N]

The time is that of a whole run without cycles, on the bundled Fashion-MNIST images and the paper's
link probability. Each checkout has its own process with one thread, and they take turns.

With version 0.12 on a 2.0 GHz Xeon, 300 devices took 5.8 CPU seconds.
"""

from __future__ import annotations

import sys
import tempfile
import time
from pathlib import Path

import click
import peers
from systems.lockstep import finish, interleave, wait_for_turn

import fedscale as fs

SETTINGS = {"graph.probability": 0.1, "rounds": 0, "cpus_per_worker": 1, "workers": 0}
SEEDS = range(3)


def run_child(devices: str) -> None:
    """Cluster the devices with each seed, and print the result for `interleave`."""
    fs.run(fs.preset("ssdfl", overrides=SETTINGS))  # This small run completes the imports.
    size = {"data.clients": int(devices), "data.train_size": 0}
    seconds = 0.0
    clusters = []
    for seed in SEEDS:
        wait_for_turn()
        started = time.process_time()
        run = fs.run(fs.preset("ssdfl", overrides=SETTINGS | size, seed=seed))
        seconds += time.process_time() - started
        for row in run.clusters.itertuples():
            clusters.append([row.chosen, [[*map(int, cluster)] for cluster in row.clusters]])
    result = {"seconds": seconds / len(SEEDS), "clusters": clusters}
    finish(result)


@click.command(help=__doc__)
@click.option("--against", type=click.Path(exists=True, path_type=Path), help="Another checkout.")
@click.option("--devices", type=click.IntRange(2), default=300, help="The number of devices.")
def main(against: Path | None, devices: int) -> None:
    """Print the CPU seconds of each checkout."""
    checkouts = [peers.ROOT, against.resolve()] if against else [peers.ROOT]
    child = [sys.executable, __file__, "--child", str(devices)]
    commands = [["env", f"PYTHONPATH={checkout}", *child] for checkout in checkouts]
    ours, *others = interleave(commands, peers.process_variables(tempfile.gettempdir()))
    print(f"fedscale {ours['seconds']:.1f} s")
    for other in others:
        ratio = ours["seconds"] / other["seconds"]
        verdict = "the same" if ours["clusters"] == other["clusters"] else "DIFFERENT"
        print(f"checkout {other['seconds']:.1f} s; fedscale takes {ratio:.2f} of it")
        print(f"the candidate partitions and the chosen one are {verdict}")


if __name__ == "__main__":
    run_child(*sys.argv[2:]) if sys.argv[1:2] == ["--child"] else main()
