"""Check that a sweep gives identical results when its processes are killed at random.

Command: python benchmarks/chaos.py [--search | --sampled]

A small sweep runs twice. The second time, SIGKILL hits its workers, its trial actors, its driver or
its whole process tree at seeded random moments, and the driver is restarted. Half of the kills wait
until a result or checkpoint file is being written; some hit processes that are still recovering.
The tables must then be identical, apart from timings, and contain every round exactly once.

Clients use a stateful custom component that imports a second file. With `--sampled` they run
SCAFFOLD with client sampling, and their state is large enough for sharded checkpoints.
"""

from __future__ import annotations

import contextlib
import os
import random
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import click
import pandas as pd
import psutil
from rich.console import Console

import fedscale
from fedscale.store.io.files import StoreError
from fedscale.store.parquet import reading

ROOT = Path(__file__).parent.parent
SWEEP = "dfrost_eps"
TIMINGS = ["train_seconds", "merge_seconds", "measure_seconds", "start", "seconds"]
GRID = ["--seeds", "0,1"]
SEARCH = ["--seeds", "0,1", "--search", "optuna", "--num-samples", "12", "--prune"]
KEYS = [
    "eval_every=1",
    "precision=float32",
    "backbone.weights=random",
    "data.clients=8",
    "data.train_size=40",
    "data.test_size=20",
    "graph.degree=3",
    "merge.steps=5",
    "local.epochs=1",
]
SAMPLED = [
    *("-c", "from fedscale.cli.main import main; main()", "sweep", "scaffold"),
    *("--name", SWEEP, "--seeds", "0"),
    "eval_every=1",
    "backbone.name=mlp",
    "backbone.width=2500",
    "data.name=synthetic",
    "data.synthetic_samples=20",
    "data.clients=100",
    "regime.clients_per_round=10",
    "local.steps=2",
    "local.lr=0.001",
]
COMPONENT_FILES = {
    "blend.py": """
import fedscale as fs


class Blend(fs.Local):
    def initial(self, clients):
        return clients.trained.under("kept.mean")

    def train(self, clients):
        import halves

        params = clients.fit(clients.trained).params
        mean = halves.blended(clients.payload.inside("kept.mean"), params)
        return mean | mean.under("kept.mean")
""",
    "halves.py": "SHARE = 0.5\ndef blended(a, b): return SHARE * a + (1 - SHARE) * b\n",
}
"""The source files of a stateful custom component."""
KINDS = ("worker", "trial", "driver", "whole tree")
NAMES = {"worker": ("ray::ClientWorker",), "trial": ("ray::ResourceTrainable", "ray::Trial")}


def start(results: Path, log: Path, arguments: Sequence[str]) -> subprocess.Popen[bytes]:
    """Start the sweep in a new process group; `arguments` are passed to Python."""
    command = [sys.executable, *arguments, "--address", "local"]
    command += ["--results", str(results), "--workers", "2"]
    with log.open("ab") as sink:
        return subprocess.Popen(command, stdout=sink, stderr=sink, start_new_session=True)


def victims(driver: subprocess.Popen[bytes], kind: str) -> list[psutil.Process]:
    """Return the driver's live workers or trials, or for other kinds the driver itself."""
    try:
        root = psutil.Process(driver.pid)
        if kind not in NAMES:
            return [root]
        descendants = root.children(recursive=True)
        return [p for p in descendants if " ".join(p.cmdline()).startswith(NAMES[kind])]
    except psutil.NoSuchProcess:
        return []


def kill(victim: psutil.Process, kind: str) -> None:
    """Kill a process, including its descendants if the kind is "whole tree"."""
    descendants = victim.children(recursive=True) if kind == "whole tree" else []
    for process in [victim, *descendants]:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()


def files(results: Path) -> set[str]:
    """Return the paths of all result and checkpoint files, including partial ones."""
    paths = set()
    for folder, _, names in os.walk(results / SWEEP):
        if "_tune" not in folder:
            paths.update(f"{folder}/{name}" for name in names)
    return paths


def await_new(
    results: Path, driver: subprocess.Popen[bytes], seconds: float, pause: float = 0.1
) -> bool:
    """Wait for a new file; return False on timeout or if the driver exits."""
    seen, limit = files(results), time.monotonic() + seconds
    while time.monotonic() < limit and driver.poll() is None:
        if files(results) - seen:
            return True
        time.sleep(pause)
    return False


def disturb(
    results: Path,
    log: Path,
    arguments: Sequence[str],
    kills: int,
    seed: int,
    limit: float,
    runs: int,
) -> tuple[Counter[str], int]:
    """Run the sweep to completion while killing its processes.

    Returns:
        The kill counts by kind, plus "while writing", and the number of driver starts.
    """
    rng, done, starts = random.Random(seed), Counter[str](), 1
    driver, deadline = start(results, log, arguments), time.monotonic() + limit
    while time.monotonic() < deadline:
        left = kills - sum(done[kind] for kind in KINDS)
        if driver.poll() is not None:
            if complete(results, runs):
                if left > 0:
                    raise SystemExit(f"the sweep ended with {left} kills to go; lower --kills")
                return done, starts
            driver, starts = start(results, log, arguments), starts + 1
        if left <= 0:
            time.sleep(0.2)
            continue
        kind = rng.choices(KINDS, (6, 3, 1, 1))[0]
        # Repeated failures without a checkpoint abort a run, so most kills wait for one.
        if rng.random() < 0.7 and not await_new(results, driver, 120):
            continue
        time.sleep(rng.uniform(0, 1))
        if not victims(driver, "worker"):  # Training has not started yet.
            continue
        writing = rng.random() < 0.5 and await_new(results, driver, 3, pause=0.001)
        if candidates := victims(driver, kind):
            kill(rng.choice(candidates), kind)
            done[kind] += 1
            done["while writing"] += writing
    kill(psutil.Process(driver.pid), "whole tree")
    raise SystemExit(f"timed out after {limit:.0f} s: {dict(done)}, {starts} starts")


def complete(results: Path, count: int) -> bool:
    """Return whether the sweep has `count` runs, all of them completed or pruned."""
    try:
        runs = fedscale.load(results / SWEEP, "runs")
    except StoreError:
        return False
    return len(runs) == count and runs["status"].isin(["completed", "pruned"]).all()


def differences(a: Path, b: Path) -> list[str]:
    """List the differences between two sweeps, and any duplicate or missing rounds."""
    problems = []
    for table in ("runs", "rounds", "clients"):
        left, right = (
            fedscale.load(place / SWEEP, table).drop(columns=TIMINGS, errors="ignore")
            for place in (a, b)
        )
        try:
            pd.testing.assert_frame_equal(left, right, check_exact=True)
        except AssertionError as error:
            problems.append(f"{table}: {' '.join(str(error).split())}")
    for place in (a, b):
        rows = pd.read_parquet(place / SWEEP / "rounds")
        counts = rows.groupby(["run_id", "round"], observed=True).size()
        if (counts != 1).any():
            problems.append(f"{place.name}: rounds are repeated up to {counts.max()} times")
        runs = fedscale.load(place / SWEEP, "runs")
        ended = set(runs["run_id"][runs["status"] == "completed"])
        if short := ended - reading.completed_run_ids(place, SWEEP):
            problems.append(f"{place.name}: rounds are missing from {', '.join(sorted(short))}")
    return problems


@click.command(help=__doc__)
@click.option("--kills", default=30, show_default=True)
@click.option("--rounds", default=20, show_default=True, help="Rounds per run.")
@click.option("--search", is_flag=True, help="Run a search with pruning instead of a grid.")
@click.option("--sampled", is_flag=True, help="Run SCAFFOLD with client sampling instead.")
@click.option("--seed", default=0, show_default=True)
@click.option("--minutes", default=20.0, show_default=True, help="Time limit per sweep.")
def main(kills: int, rounds: int, search: bool, sampled: bool, seed: int, minutes: float) -> None:
    """Run both sweeps and exit with status 1 if they differ."""
    if search and sampled:
        raise click.UsageError("--search and --sampled cannot be combined")
    console = Console(soft_wrap=True, highlight=False)
    with tempfile.TemporaryDirectory(prefix="fedscale-chaos-") as folder:
        clean, killed, log = Path(folder, "clean"), Path(folder, "killed"), Path(folder, "log")
        for name, text in COMPONENT_FILES.items():
            Path(folder, name).write_text(text)
        arguments = [str(ROOT / "sweeps" / f"{SWEEP}.py"), *KEYS, *(SEARCH if search else GRID)]
        arguments.append(f"local.name={folder}/blend.py:Blend")
        arguments = [*(SAMPLED if sampled else arguments), f"rounds={rounds}"]
        if start(clean, log, arguments).wait(60 * minutes):
            raise SystemExit(f"the undisturbed sweep failed:\n{log.read_text()}")
        runs = fedscale.load(clean / SWEEP, "runs")
        if sampled and not any(".shards/" in path for path in files(clean)):
            raise SystemExit("the checkpoint has no shards; raise --rounds")
        began = time.monotonic()
        done, starts = disturb(killed, log, arguments, kills, seed, 60 * minutes, len(runs))
        kinds = ", ".join(f"{kind} {done[kind]}" for kind in KINDS)
        console.print(
            f"kills: {sum(done[kind] for kind in KINDS)} ({kinds}; {done['while writing']} as a "
            f"file was written), driver started {starts} times, {time.monotonic() - began:.0f} s"
        )
        problems = differences(clean, killed)
        for line in problems:
            console.print(f"differs: {line}", markup=False)
        rows, ended = len(fedscale.load(killed / SWEEP)), runs["status"].value_counts().to_dict()
        console.print(f"runs, rounds, clients equal: {not problems} (runs {ended}, {rows} rounds)")
    sys.exit(1 if problems else 0)


if __name__ == "__main__":
    main()
