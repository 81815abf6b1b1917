"""Time runs with many sites beside the same runs of another checkout.

python benchmarks/site_metrics.py OTHER/.venv/bin/python

Each run has a process of its own, and the two checkouts alternate. The times are CPU seconds of the
run without imports, and the memory is the peak of the process.

By default, FedAvg trains an MLP on 1,000 sites of 100 rows, and records the ROC AUC after each of
20 rounds. These are the ratios to version 0.9, which computes only the pooled value, on 2 busy
cores of an AMD EPYC:

- Without options, the time is 0.93 and the memory 1.01.

- With `--sites 10000 --rounds 5 --repeats 1`, they are 1.13 and 1.00.

- With `--method local_only --rounds 10 --eval-every 10 --repeats 1`, they are 0.94 and 1.00.

- With `--metric cohen_kappa_score --eval-every 10 --repeats 1`, the memory is 1.01.
  docs/results/performance.md has the time, which is far higher.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile

import click
import numpy as np

RUN = """
import resource, sys, time
import numpy as np, pandas as pd, sklearn.metrics, torch
import fedscale as fs

method, metric, sites, rounds, eval_every = sys.argv[1:]
size = 100 * int(sites)
rng = np.random.default_rng(0)
rows = pd.DataFrame(rng.standard_normal((size, 20), np.float32)).add_prefix("f")
rows["label"] = (rows["f0"] + rng.standard_normal(size) > 0).astype(int)
rows["site"] = np.arange(size) % int(sites)
keys = {
    "data.client": "site",
    "backbone.name": "mlp",
    "metric.name": f"sklearn.metrics:{metric}",
    "regime.participation": 0.1,
    "rounds": int(rounds),
    "eval_every": int(eval_every),
    "cpus_per_worker": 1,
}
started = time.process_time()
fs.run(fs.preset(method, data=rows, **keys), results="results")
print(time.process_time() - started, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024)
"""


def measure(python: str, arguments: list[str]) -> list[float]:
    """Return the seconds and the MiB of one run."""
    with tempfile.TemporaryDirectory() as folder:
        output = subprocess.check_output([python, "-c", RUN, *arguments], cwd=folder, text=True)
    return [float(word) for word in output.split()[-2:]]


@click.command(help=__doc__)
@click.argument("other_python")
@click.option("--method", default="fedavg")
@click.option("--metric", default="roc_auc_score", help="A function of sklearn.metrics.")
@click.option("--sites", default=1000, help="The number of sites, each with 100 rows.")
@click.option("--rounds", default=20)
@click.option("--eval-every", default=1)
@click.option("--repeats", default=3)
def main(other_python: str, repeats: int, **options: object) -> None:
    """Print each pair of runs, and their median ratios."""
    names = ("method", "metric", "sites", "rounds", "eval_every")
    arguments = [str(options[name]) for name in names]
    ratios = []
    for _ in range(repeats):
        other = measure(other_python, arguments)
        own = measure(sys.executable, arguments)
        print(
            f"{own[0]:.2f} s and {own[1]:.0f} MiB against {other[0]:.2f} s and {other[1]:.0f} MiB"
        )
        ratios.append(np.divide(own, other))
    seconds, memory = np.median(ratios, axis=0)
    print(f"ratio of time {seconds:.2f}, of memory {memory:.2f}")


if __name__ == "__main__":
    main()
