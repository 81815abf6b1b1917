"""Time batched optimal-transport aggregation against a loop, and its share of a round.

Command: python benchmarks/ot_merge.py
"""

from __future__ import annotations

import math
import platform
import statistics
import time
from collections.abc import Callable

import click
import numpy as np
import torch
from rich.console import Console
from rich.table import Table
from steps import interleaved
from torch import Tensor

from fedscale.config import RunConfig, preset
from fedscale.data.catalogue import CATALOGUE
from fedscale.engine.devices import keep_freed_memory
from fedscale.graphs import mixing
from fedscale.graphs.base import Regular
from fedscale.local import cohort
from fedscale.merge.ot import merge_neighbourhoods
from fedscale.merge.transport import ot_merge
from fedscale.models.base import FROZEN_BACKBONES
from fedscale.models.prompted.fast import FastPrompted
from fedscale.models.prompted.learner import PromptLearner
from fedscale.payload import mean_merge

Merge = Callable[[], Tensor]


def plain(
    omega: Tensor, phi: Tensor, steps: int, epsilon: float = 0.01, lam: float = 1e-3
) -> Tensor:
    """Apply Eq. (6), (8) and (9) of D-FROST directly for one client, in the input's dtype."""
    for _ in range(steps):
        cost = (
            omega.square().sum(1, keepdim=True) + phi.square().sum(1) - 2 * omega @ phi.T
        ).clamp(min=0) / 2
        plan = torch.softmax(-cost / epsilon, dim=1) / len(omega)
        phi = plan.T @ omega / (plan.sum(0) + lam).unsqueeze(1)
    return phi


def merges(clients: int, degree: int, prompts: int, width: int, steps: int) -> dict[str, Merge]:
    """Return implementations that aggregate the same prompts over a regular graph."""
    rng = np.random.default_rng(0)
    graph = Regular(degree=degree).draw(clients, rng)
    weights = mixing.metropolis(graph)
    support = torch.from_numpy(weights > 0)
    base = rng.uniform(-0.05, 0.05, (prompts, width))
    drift = rng.normal(0, 0.02, (2, clients, prompts, width))
    start, updated = torch.from_numpy((base + drift).astype(np.float32))
    receivers = torch.arange(clients)

    def each(merge: Callable[[Tensor, Tensor], Tensor]) -> Tensor:
        return torch.stack(
            [merge(updated[support[u]].flatten(0, 1), start[u]) for u in range(clients)]
        )

    return {
        "batched": lambda: merge_neighbourhoods(support, updated, start, receivers, steps=steps)[0],
        "ot_merge per client": lambda: each(lambda z, f: ot_merge(z, f, steps=steps).phi),
        "plain loop float64": lambda: each(lambda z, f: plain(z.double(), f.double(), steps)),
        "plain loop float32": lambda: each(lambda z, f: plain(z, f, steps)),
        "index-wise mean": lambda: mean_merge(weights, updated),
    }


def train_seconds_per_client_round(config: RunConfig, precision: str, max_images: int) -> float:
    """Estimate one client's local training time per round.

    The time is measured on at most `max_images` random images and extrapolated linearly.
    """
    sizes = (d.train_size for d in CATALOGUE[config.data.name])
    cap = config.data.train_size
    images = sum(min(size, cap) if cap else size for size in sizes) / config.data.clients
    clients = min(config.data.clients, max(1, max_images // config.local.batch_size))
    used = max(1, min(math.ceil(images), max_images // clients))
    spec = config.backbone.spec
    model = FastPrompted(
        FROZEN_BACKBONES[config.backbone.display_name](weights="random").module(),
        spec,
        precision="bfloat16" if precision == "bfloat16" else "float32",
    )
    rng = np.random.default_rng(0)
    shape = (clients * used, spec.image_size, spec.image_size, 3)
    tokens = model.tokens(rng.integers(0, 256, shape, dtype=np.uint8))
    data = cohort.CohortData(
        inputs=tokens,
        labels=torch.from_numpy(rng.integers(0, 10, len(tokens))),
        rows=np.split(np.arange(len(tokens)), clients),
    )
    learner = PromptLearner(model)
    payload = learner.initial(
        range(clients),
        count=config.prompts.count,
        patch=spec.patch,
        num_classes=10,
        seed=0,
    )
    settings = config.local.model_copy(update={"epochs": 1})
    seconds = []
    for round in range(3):
        started = time.perf_counter()
        cohort.train(
            learner,
            payload,
            data,
            settings,
            config.optimizer,
            seed=0,
            round=round,
            clients=range(clients),
            active=np.ones(clients, dtype=bool),
        )
        seconds.append(time.perf_counter() - started)
    return min(seconds) / (clients * used) * images * config.local.epochs


@click.command()
@click.option("--clients", default=50, show_default=True)
@click.option("--degree", default=5, show_default=True, help="Neighbours per client.")
@click.option("--prompts", default=10, show_default=True)
@click.option("--width", default=768, show_default=True)
@click.option("--steps", default=50, show_default=True)
@click.option("--repeats", default=7, show_default=True)
@click.option("--threads", default="1,2", show_default=True, help="Thread counts to try.")
@click.option(
    "--scale", type=click.Choice(["offline", "paper"]), default="offline", show_default=True
)
@click.option("--precision", type=click.Choice(["float32", "bfloat16"]), default="float32")
@click.option("--images", default=2000, show_default=True, help="Images that training is timed on.")
def main(
    clients: int,
    degree: int,
    prompts: int,
    width: int,
    steps: int,
    repeats: int,
    threads: str,
    scale: str,
    precision: str,
    images: int,
) -> None:
    """Time the aggregation of one round and compare it with the training time."""
    keep_freed_memory()
    console = Console()
    console.print(
        f"{clients} clients × ({(degree + 1) * prompts} prompts → {prompts}, width {width}), "
        f"S = {steps}; torch {torch.__version__}, {platform.machine()}; interleaved, "
        f"median of {repeats}"
    )
    config = preset("dfrost", scale)
    spec = config.backbone.spec
    shape = (config.data.clients, config.graph.degree, config.prompts.count, spec.width)
    for count in (int(word) for word in threads.split(",")):
        torch.set_num_threads(count)
        variants = merges(clients, degree, prompts, width, steps)
        exact = variants["plain loop float64"]()
        table = Table("merge", "seconds", "per client", "÷ batched", "difference")
        seconds = interleaved(variants, repeats)
        for name, each in seconds.items():
            ratio = statistics.median(a / b for a, b in zip(each, seconds["batched"], strict=True))
            error = float((variants[name]() - exact).abs().max() / exact.abs().max())
            median = statistics.median(each)
            table.add_row(
                name,
                f"{median:.4f}",
                f"{1e3 * median / clients:.2f} ms",
                f"{ratio:.2f}",
                "" if "mean" in name else f"{error:.0e}",
            )
        console.print(f"\n{count} thread{'s' if count > 1 else ''}")
        console.print(table)
        batched = {"batched": merges(*shape, config.merge.steps)["batched"]}
        merge = statistics.median(interleaved(batched, repeats)["batched"]) / config.data.clients
        train = train_seconds_per_client_round(config, precision, images)
        console.print(
            f"round of one client at --scale {scale} ({config.backbone.display_name}, "
            f"{precision}): train {train:.3f} s (fastest of 3, timed on at most {images} "
            f"images, then extrapolated), merge {1e3 * merge:.2f} ms, merge share "
            f"{100 * merge / (merge + train):.2g} % (the paper: 0.63 of 42.93 s, 1.5 %)"
        )


if __name__ == "__main__":
    main()
