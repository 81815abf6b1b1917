"""Time the planning of a large grid, beside another installation of fedscale.

Command: python benchmarks/planning.py [--runs 10000] [--beside OTHER/.venv/bin/python]

Each measurement is a process of its own, and the installations take turns. `plan` builds and
validates the runs, and `dry run` is the whole preview without its timed training steps. Exits with
1 if the installations plan other run IDs.

On an AMD EPYC, `--runs 100000` took 30 CPU seconds and 0.7 GB.
"""

from __future__ import annotations

import json
import statistics
import subprocess
import sys
import tempfile

import click

SEEDS = 5
PROGRAM = """
import contextlib, hashlib, io, json, resource, sys, time
import fedscale as fs
from fedscale.sweep.estimates import duration
from fedscale.sweep.planning.plan import Plan

class Mine(fs.Algorithm):
    beta: float = 0.9

def sweep(points):
    method = Mine if sys.argv[3] == "custom" else sys.argv[3]
    grid = {"local.lr": [(number + 1) / points for number in range(points)]}
    return fs.Sweep(method, grid=grid, seeds=int(sys.argv[2]), name="grid", rounds=1)

duration.BUDGET = 0
with contextlib.redirect_stdout(io.StringIO()):
    sweep(1).run(dry_run=True, address="local")  # This completes the imports.
    large = sweep(int(sys.argv[1]))
    started = time.process_time()
    run_ids = sorted(Plan.make(large, large._request()).run_ids)
    planned = time.process_time()
    large.run(dry_run=True, address="local")
print(json.dumps({
    "plan": planned - started,
    "dry run": time.process_time() - planned,
    "peak GB": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1e6,
    "run IDs": hashlib.sha256(" ".join(run_ids).encode()).hexdigest(),
}))
"""


def measure(python: str, runs: int, method: str) -> dict:
    """Return the CPU seconds, the peak memory and a hash of the run IDs of one process."""
    with tempfile.TemporaryDirectory() as folder:
        with open(f"{folder}/grid.py", "w") as script:
            script.write(PROGRAM)
        command = [python, "grid.py", str(runs // SEEDS), str(SEEDS), method]
        output = subprocess.run(command, cwd=folder, stdout=subprocess.PIPE, check=True).stdout
    return json.loads(output.splitlines()[-1])


@click.command(help=__doc__)
@click.option("--runs", default=10_000, show_default=True, type=click.IntRange(SEEDS))
@click.option("--method", default="fedavg", show_default=True, help='A name, or "custom".')
@click.option("--beside", default="", help="The Python of the other installation.")
@click.option("--repeats", default=3, show_default=True, type=click.IntRange(1))
def main(runs: int, method: str, beside: str, repeats: int) -> None:
    """Print the medians, and their ratios to those of the other installation."""
    own = []
    other = []
    for repeat in range(repeats):
        print(f"repeat {repeat + 1} of {repeats}", flush=True)
        own.append(measure(sys.executable, runs, method))
        if beside:
            other.append(measure(beside, runs, method))
    for name in ("plan", "dry run", "peak GB"):
        median = statistics.median(row[name] for row in own)
        line = f"{name}: {median:.2f}"
        if other:
            other_median = statistics.median(row[name] for row in other)
            line += f", beside {other_median:.2f} (ratio {median / other_median:.2f})"
        print(line)
    are_equal = len({row["run IDs"] for row in own + other}) == 1
    print("the run IDs are equal" if are_equal else "the run IDs DIFFER")
    sys.exit(not are_equal)


if __name__ == "__main__":
    main()
