"""Count the S3 requests that a sweep makes for each run and for each further evaluation.

Command: python benchmarks/store_requests.py [--runs 128]

Real runs train in this process and are then packed, as a sweep's workers and driver do it. The
server is moto, because the number of requests depends only on the client.

With `--runs 16`, a run of one round takes 9.1 requests of its worker and 12.9 of the driver, in the
background. Each further evaluation takes 3 and 4. A worker needs three requests to register its
attempt, and writes six files. For packing, pyarrow needs two requests to read a file and four to
delete a folder. About two of the driver's requests per run belong to the pack itself, which in a
large sweep holds 128 runs.
"""

from __future__ import annotations

import os
import sys
from collections import Counter
from pathlib import Path

import click
from rich.progress import track

import fedscale as fs
from fedscale.engine.client_actors import InlinePool
from fedscale.engine.orchestrator import RoundOrchestrator, Sink
from fedscale.engine.problems import load_problem
from fedscale.store.parquet import listing, packs

TINY = {"data.name": "synthetic", "backbone.name": "linear", "data.clients": 2, "eval_every": 1}
TINY |= {"data.synthetic_samples": 100, "data.partition": "iid"}


def count(root: str, requests: list[str], runs: int, rounds: int) -> dict[str, Counter[str]]:
    """Return the requests by HTTP method with which `runs` runs are trained and packed."""
    sink = Sink(root, f"rounds{rounds}")
    first = fs.preset("fedavg", overrides=TINY | {"rounds": rounds})
    configs = [first.replace({"local.lr": 0.1 / (number + 1)}) for number in range(runs)]
    problem = load_problem(first)
    pool = InlinePool(1, "cpu")
    packer = packs.Packer(listing.list_results(*listing.folder_of(root, sink.sweep)))
    requests.clear()
    for config in track(configs, "training", transient=True):
        run = RoundOrchestrator(config, problem, problem.dataset, pool, sink, resume=True)
        while not run.done:
            run.advance()
    training = Counter(requests)
    packer.add_live([config.run_id for config in configs])
    return {"worker": training, "driver": Counter(requests) - training}


def show(title: str, counts: Counter[str], runs: int) -> None:
    """Print the mean number of requests, in total and by method."""
    methods = ", ".join(f"{method} {total / runs:.1f}" for method, total in sorted(counts.items()))
    print(f"{title}: {counts.total() / runs:.1f} ({methods})")


@click.command(help=__doc__)
@click.option("--runs", default=packs.SIZE, show_default=True, type=click.IntRange(1))
def main(runs: int) -> None:
    """Print the requests of workers and of the driver."""
    sys.path.insert(0, str(Path(__file__).parents[1]))
    from tests.support.object_stores import s3_bucket

    os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
    with s3_bucket() as (root, requests):
        one_round = count(root, requests, runs, rounds=1)
        two, three = (count(root, requests, 1, rounds) for rounds in (2, 3))
    for who, counts in one_round.items():
        show(f"{who}, one-round run", counts, runs)
        show(f"{who}, further evaluation", three[who] - two[who], 1)


if __name__ == "__main__":
    main()
