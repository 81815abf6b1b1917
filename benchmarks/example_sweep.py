"""Compare the duration of `make sweep`, without installation, with that of another version.

Command: python benchmarks/example_sweep.py CHECKOUT [--seeds SEEDS]

CHECKOUT is a folder with release ad9028a or a later version. Both sweeps run at the same time, so
they see the same background load. CPU time includes all Ray processes.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path

import click
import psutil

ROOT = Path(__file__).resolve().parent.parent


def measure(checkout: Path, seeds: str) -> tuple[float, float]:
    """Run a checkout's example sweep and return its elapsed seconds and CPU seconds."""
    script = checkout / "sweeps/dfrost_eps.py"
    cpu_seconds: dict[int, float] = {}
    with tempfile.TemporaryDirectory() as folder:
        started = time.monotonic()
        sweep = subprocess.Popen(
            [sys.executable, script, "--seeds", seeds, "--address", "local", "--results", folder],
            cwd=folder,
            env=os.environ | {"PYTHONPATH": str(checkout)},
        )
        driver = psutil.Process(sweep.pid)
        while sweep.poll() is None:
            with suppress(psutil.NoSuchProcess):
                for process in [driver, *driver.children(recursive=True)]:
                    cpu_seconds[process.pid] = sum(process.cpu_times()[:2])
            time.sleep(0.5)
    if sweep.returncode:
        raise click.ClickException(f"{script} failed; see its output above")
    return time.monotonic() - started, sum(cpu_seconds.values())


@click.command(help=__doc__)
@click.argument("checkout", type=click.Path(exists=True, resolve_path=True, path_type=Path))
@click.option("--seeds", default="0,1,2", show_default=True)
def main(checkout: Path, seeds: str) -> None:
    """Print both versions' times and their ratios."""
    with ThreadPoolExecutor() as pool:
        ours, theirs = pool.map(partial(measure, seeds=seeds), (ROOT, checkout))
    for name, new, old in zip(("elapsed", "CPU"), ours, theirs, strict=True):
        print(f"{name}: {new:.0f} s, against {old:.0f} s in {checkout.name} ({new / old:.2f}×)")


if __name__ == "__main__":
    main()
