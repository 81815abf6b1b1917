"""Time a run of the example sweep and a run of SSD-FL's CNN, beside another checkout.

Command: python benchmarks/paper_runs.py [example] [cnn] [--against CHECKOUT] [--steps N]

`example` is D-FROST as `make sweep` runs it, and its time is all of `fs.run`. `cnn` has the model,
batches and optimizers of SSD-FL's table I, with fewer steps. Its time is that of the rounds that
train, including their mixing and checks. It is also compared with a PyTorch loop, in the default
layout (`loop`) and channels-last (`nhwc`). Each system has its own process with one thread, and
they take turns.

With version 0.9 on a 2.0 GHz Xeon, `cnn` took 0.85 of the loop's time and 1.11 of that of `nhwc`,
with 1.7 GB against 1.4. A run of `example` needs 1.2 GB.
"""

from __future__ import annotations

import copy
import sys
import time
from collections.abc import Callable
from pathlib import Path

import click
import torch
import torch.nn.functional as F
from named import Fedscale
from own_methods import compare
from systems.lockstep import finish, peak_gb, wait_for_turn

import fedscale as fs
from fedscale.config import RunConfig
from fedscale.engine.problems import load_problem
from fedscale.local.optimizers import assign_optimizers
from fedscale.papers.report.experiments import Experiments
from fedscale.papers.ssdfl import UNCALIBRATED

ONE_THREAD = {"cpus_per_worker": 1, "gpus_per_worker": "0", "workers": 0}
LOOP_LAYOUTS = {"loop": torch.contiguous_format, "nhwc": torch.channels_last}
ROUNDS = 2
"""The timed rounds of the CNN."""


def time_example() -> float:
    """Return the CPU seconds of a run, after a tiny run that completes the imports."""
    config = fs.preset("dfrost", overrides=ONE_THREAD)
    fs.run(config.replace({"rounds": 1, "local.steps": 1, "data.test_size": 10}))
    started = time.process_time()
    fs.run(config, on_measure=wait_for_turn)
    return time.process_time() - started


def cnn_config(steps: int) -> RunConfig:
    """Return the first run of SSD-FL in table I, with `steps` local steps per round."""
    table = UNCALIBRATED.items[0]
    position = next(position for position in table.positions if position[0] == "SSD-FL")
    config = Experiments(UNCALIBRATED).cell(table, position).config
    return config.replace(ONE_THREAD | {"local.steps": steps, "precision": "float32"})


def fedscale_rounds(config: RunConfig) -> Callable[[], int]:
    """Return a function that runs the next round, and returns its number of steps."""
    system = Fedscale(config, load_problem(config))
    return lambda: system.train(system.sample())


def loop_rounds(config: RunConfig, layout: torch.memory_format) -> Callable[[], int]:
    """Return the same for a loop with a module and an optimizer per client. It does not mix."""
    problem = load_problem(config)
    cnn = config.backbone.learner(config, problem, "float32", "cpu")
    images = cnn.ready(cnn.inputs(problem.dataset.train.images[0]))
    labels = torch.tensor(problem.dataset.train.labels)
    clients = []
    for _, mu, momentum in assign_optimizers(config.seed, range(config.data.clients)):
        model = copy.deepcopy(cnn.network.module).requires_grad_().to(memory_format=layout)
        optimizer = torch.optim.SGD(model.parameters(), config.local.lr, momentum)
        anchors = [(weight, weight.detach().clone()) for weight in model.parameters() if mu]
        clients.append((model, optimizer, mu, anchors))

    def train() -> int:
        for model, optimizer, mu, anchors in clients:
            for rows in torch.randint(len(labels), (config.local.steps, config.local.batch_size)):
                F.cross_entropy(model(images[rows]), labels[rows]).backward()
                for weight, anchor in anchors:
                    weight.grad.add_(weight.detach() - anchor, alpha=mu)
                optimizer.step()
                optimizer.zero_grad()
        return len(clients) * config.local.steps

    return train


def time_rounds(train: Callable[[], int]) -> float:
    """Return the CPU seconds of the first `ROUNDS` rounds in which the clients take steps."""
    seconds: list[float] = []
    while len(seconds) < ROUNDS:
        wait_for_turn()
        started = time.process_time()
        if train():
            seconds.append(time.process_time() - started)
    return sum(seconds)


def run_child(system: str, case: str, steps: str) -> None:
    """Measure one system, and print the result for `interleave`."""
    if case == "example":
        seconds = time_example()
    elif system in LOOP_LAYOUTS:
        seconds = time_rounds(loop_rounds(cnn_config(int(steps)), LOOP_LAYOUTS[system]))
    else:
        seconds = time_rounds(fedscale_rounds(cnn_config(int(steps))))
    finish({"seconds": seconds, "peak_gb": peak_gb()})


@click.command(help=__doc__)
@click.argument("cases", nargs=-1, type=click.Choice(["example", "cnn"]))
@click.option("--against", type=click.Path(exists=True, path_type=Path), help="Another checkout.")
@click.option("--steps", type=click.IntRange(1), default=5, help="The CNN's steps per round.")
def main(cases: tuple[str, ...], against: Path | None, steps: int) -> None:
    """Print a line for each case and system."""
    for case in cases or ("example", "cnn"):
        systems = ["fedscale", *LOOP_LAYOUTS] if case == "cnn" else ["fedscale"]
        compare(__file__, systems, against, case, str(steps))


if __name__ == "__main__":
    run_child(*sys.argv[2:]) if sys.argv[1:2] == ["--child"] else main()
