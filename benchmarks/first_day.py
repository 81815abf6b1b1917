"""Rehearse the guide's cluster commands with different numbers of granted GPUs.

Command: python benchmarks/first_day.py [--gpus 1 --gpus 3] [--log FILE]

The commands run from the preview to `ray down` against moto, a mock of AWS, in Linux namespaces
without a route to the outside. The GPUs are simulated, and only the data, the model and the rounds
are smaller. The GPUs train in lockstep, so the sweep ends only if none idles while a run waits.
Exits with 1 unless every rehearsal completes, and all give the same scores and models.

It needs tmux, rsync and user namespaces, and uses the AWS CLI if that is installed.
"""

from __future__ import annotations

import hashlib
import shutil
import sys
import tempfile
from contextlib import redirect_stdout
from functools import partial
from pathlib import Path
from typing import TextIO

import click
import pandas as pd

import fedscale as fs

sys.path.insert(0, str(Path(__file__).parents[1]))
from tests.support import cloud, first_day

RUNS = 24


def read_results(results: Path) -> tuple[pd.DataFrame, pd.DataFrame, dict[str, str]]:
    """Return the rounds and clients without their timings, and a hash of each run's model."""
    folder = results / "dfrost_eps"
    rounds = fs.load(folder, "rounds").sort_values(["run_id", "round"], ignore_index=True)
    clients = fs.load(folder, "clients")
    clients = clients.sort_values(["run_id", "round", "client"], ignore_index=True)
    hashes = {}
    for run_id in rounds["run_id"].unique():
        payload = fs.load_run(folder, run_id).payload
        content = b"".join(payload[name].tobytes() for name in sorted(payload))
        hashes[run_id] = hashlib.sha256(content).hexdigest()
    return _scores(rounds), _scores(clients), hashes


def _scores(table: pd.DataFrame) -> pd.DataFrame:
    numbers = table.set_index("run_id").select_dtypes("number")
    return numbers.drop(columns=numbers.filter(like="seconds").columns)


@click.command(help=__doc__)
@click.option("--gpus", "grants", type=click.IntRange(1, 8), multiple=True, default=(1, 3))
@click.option("--log", type=click.File("w", lazy=False), default="-", help="The commands' output.")
def main(grants: tuple[int, ...], log: TextIO) -> None:
    """Rehearse once for each number of GPUs, and compare the results."""
    if not cloud.is_available():
        raise click.UsageError(f"this needs user namespaces and {', '.join(cloud.TOOLS)}")
    commands = [first_day.shrink(line, first_day.SHRUNKEN) for line in first_day.guide_commands()]
    has_aws_cli = shutil.which("aws") is not None
    tell = partial(click.echo, err=True)
    outcomes = []
    for gpus in grants:
        # Ray's sockets need a short path.
        with tempfile.TemporaryDirectory(prefix="day", dir="/tmp") as root:
            with redirect_stdout(log):
                day = first_day.rehearse(Path(root), commands, gpus, RUNS, has_aws_cli, tell)
            first_day.check(day, gpus, RUNS)
            outcomes.append(read_results(day.results))
        pause = f"{day.longest_pause_s:.1f} s"
        print(
            f"{gpus} GPUs trained {day.runs_per_gpu} runs, and paused at most {pause} between two"
        )

    first_rounds, first_clients, first_models = outcomes[0]
    for rounds, clients, models in outcomes[1:]:
        pd.testing.assert_frame_equal(rounds, first_rounds, check_exact=True)
        pd.testing.assert_frame_equal(clients, first_clients, check_exact=True)
        assert models == first_models
        print(f"equal: {len(rounds)} rounds, {len(clients)} rows of clients, {len(models)} models")


if __name__ == "__main__":
    main()
