"""Repeat Flower's FedProx baseline: MNIST, 1,000 clients and 90 % stragglers.

    python benchmarks/stragglers.py mnist.npz

The file has the arrays x, y, x_test and y_test. The setup follows
https://github.com/adap/flower/tree/main/baselines/fedprox.
"""

from __future__ import annotations

import click
import numpy as np

import fedscale as fs

CLIENTS, EPOCHS = 1000, 10
SETTINGS = {
    "data.clients": CLIENTS,
    "data.eval_clients": 1,
    "backbone.name": "linear",
    "regime.clients_per_round": 10,
    "local.epochs": EPOCHS,
    "local.batch_size": 10,
    "local.lr": 0.03,
    "rounds": 100,
    "eval_every": 1,
    "cpus_per_worker": 1,
    "devices.sample_flops": 1e9,
    "devices.deadline": 1.00001,
}
METHODS = {
    "FedAvg, stragglers dropped": ("fedavg", {}),
    "FedProx, mu=0": ("fedavg", {"devices.late": "partial"}),
    "FedProx, mu=2": ("fedprox", {"devices.late": "partial", "local.mu": 2}),
}


def two_labels_each(labels: np.ndarray, rng: np.random.Generator) -> list[np.ndarray]:
    """Give each client two adjacent labels in log-normal amounts, and hold out a tenth."""
    parts: list[list[int]] = [[] for _ in range(CLIENTS)]
    for label in range(10):
        rows = rng.permutation(np.flatnonzero(labels == label))
        owners = [client for client in range(CLIENTS) if (label - client) % 10 < 2]
        shares = rng.lognormal(0, 2, len(owners))
        counts = 5 + (shares / shares.sum() * (len(rows) - 5 * len(owners))).astype(int)
        for client, piece in zip(owners, np.split(rows, counts.cumsum()), strict=False):
            parts[client].extend(piece)
    return [rng.permutation(part)[len(part) // 10 :] for part in parts]


def stragglers(sizes: list[int]) -> fs.Devices:
    """Return devices that manage all epochs in a second, but only 1 to 9 in 90 % of the rounds."""

    class Stragglers(fs.Devices):
        def device(self, client: int, rng: np.random.Generator) -> fs.Device:
            return fs.Device(speed=EPOCHS * sizes[client], upload=1e20, download=1e20)

        def slowdown(self, client: int, rng: np.random.Generator) -> float:
            return EPOCHS / int(rng.integers(1, EPOCHS)) if rng.random() < 0.9 else 1.0

    return Stragglers()


@click.command(help=__doc__)
@click.argument("file", type=click.Path(exists=True, dir_okay=False))
@click.option("--seeds", default=5, show_default=True, type=click.IntRange(2))
def main(file: str, seeds: int) -> None:
    """Print each method's mean test accuracy over rounds 80 to 100."""
    mnist, scores = np.load(file), {name: list[float]() for name in METHODS}
    train, test = (
        (mnist[name].reshape(-1, 784).astype(np.float32) / 255 - 0.1307) / 0.3081
        for name in ("x", "x_test")
    )
    for seed in range(seeds):
        parts = two_labels_each(mnist["y"], np.random.default_rng(seed))
        rows, sizes = np.concatenate(parts), [*map(len, parts)]
        owners = np.repeat(np.arange(CLIENTS), sizes)
        data = (train[rows], mnist["y"][rows], owners), (test, mnist["y_test"])
        common = {"data": data, "data.partition": "natural", "data.scale": "none", "seed": seed}
        for name, (method, keys) in METHODS.items():
            overrides = {"devices": stragglers(sizes), **common, **SETTINGS, **keys}
            run = fs.run(fs.preset(method, overrides=overrides), address="local")
            assert run.client_stats["samples"].tolist() == sizes
            scores[name].append(100 * run.rounds["accuracy_mean"].iloc[79:].mean())
            late = run.rounds["late_clients"].mean() / 10
            print(f"seed {seed}, {name}: {scores[name][-1]:.1f} %, {late:.0%} late", flush=True)
    for name, values in scores.items():
        print(f"{name}: {np.mean(values):.1f} ± {np.std(values, ddof=1):.1f} %")


if __name__ == "__main__":
    main()
