"""Compare the CPU time per client update of FedBuff and FedAvg on 100,000 clients.

python benchmarks/asynchronous.py
"""

from __future__ import annotations

import time

import click
import numpy as np

import fedscale as fs

CLIENTS, SAMPLES, ROUNDS, UPDATES = 100_000, 20, 200, 10
METHODS = {
    "fedavg": {"regime.clients_per_round": UPDATES},
    "fedbuff": {"regime.concurrency": 100, "regime.buffer": UPDATES},
}


def microseconds_per_update(config: fs.RunConfig) -> float:
    """Return the median over evaluation intervals, which leaves out the start-up."""
    times: list[float] = []
    fs.run(config, address="local", on_measure=lambda _: times.append(time.process_time()))
    return float(1e6 * np.median(np.diff(times)) / (ROUNDS * UPDATES))


@click.command(help=__doc__)
def main() -> None:
    """Print both costs and their ratio, for a linear model and an MLP."""
    x = np.random.default_rng(0).standard_normal((CLIENTS * SAMPLES + 100, 20), np.float32)
    y = x[:, :10].argmax(1)
    common = {
        "data": ((x[100:], y[100:]), (x[:100], y[:100])),
        "data.clients": CLIENTS,
        "data.partition": "iid",
        "data.eval_clients": 1,
        "local.batch_size": 10,
        "rounds": 4 * ROUNDS,
        "eval_every": ROUNDS,
        "cpus_per_worker": 1,
    }
    for model in ("linear", "mlp"):
        plain, buffered = (
            microseconds_per_update(fs.preset(method, overrides=common | keys, backbone=model))
            for method, keys in METHODS.items()
        )
        print(
            f"{model}: FedAvg {plain:.0f} µs, FedBuff {buffered:.0f} µs, {buffered / plain:.2f} ×"
        )


if __name__ == "__main__":
    main()
