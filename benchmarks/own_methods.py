"""Time whole leaderboard runs of a user's methods, beside a plain loop and another checkout.

Command: python benchmarks/own_methods.py [CASE...] [--against CHECKOUT] [--scale N] [--rounds N]

fedscale's time is all of `fs.run`: loading the data, checking the model, training, evaluation and
checkpoints. The loop has the same model, loss, partition and cohorts, and its time starts when the
data is loaded. Imports are not timed. Each system has its own process with one thread, and they
take turns after each evaluation. A checkout without `client_loss` runs the same method as a loop.
"""

from __future__ import annotations

import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import click
import peers
import torch
import torch.nn.functional as F
from named import Fedscale
from systems.lockstep import finish, interleave, peak_gb, wait_for_turn
from systems.named_loop import Loop
from torch import Tensor

import fedscale as fs
from fedscale.config import RunConfig
from fedscale.engine.problems import load_problem


class OwnLoop(fs.Algorithm):
    """FedAvg with label smoothing, written as a training loop."""

    smoothing: float = 0.1

    def client_update(self, client: fs.Client, message: dict[str, Any]) -> dict[str, Any]:
        """Train the model."""
        model = client.model
        optimizer = client.optimizer(model.parameters())
        for _ in range(client.config.local.epochs):
            for x, y in client.loader():
                optimizer.zero_grad()
                F.cross_entropy(model(x), y, label_smoothing=self.smoothing).backward()
                optimizer.step()
        return {"model": model.state_dict()}


class OwnLoss(fs.Algorithm):
    """The same method, written as a loss."""

    smoothing: float = 0.1

    def client_loss(self, client: fs.Client, outputs: Tensor, y: Tensor) -> Tensor:
        """Return the smoothed cross-entropy."""
        return F.cross_entropy(outputs, y, label_smoothing=self.smoothing)


class OwnAggregate(fs.Algorithm):
    """FedAvg with a hand-written average."""

    def aggregate(self, server: fs.Server, updates: list[fs.Update]) -> None:
        """Load the weighted mean of the clients' models."""
        mean = {
            key: sum(update.weight * update["model"][key] for update in updates)
            for key in server.model.state_dict()
        }
        server.model.load_state_dict(mean)


LOSS_METHOD = OwnLoss if hasattr(fs.Algorithm, "client_loss") else OwnLoop
CASES: dict[str, tuple[str | type[fs.Algorithm], str]] = {
    "fedavg": ("fedavg", "fmnist-server-v3"),
    "loss": (LOSS_METHOD, "fmnist-server-v3"),
    "aggregate": (OwnAggregate, "fmnist-server-v3"),
    "loop": (OwnLoop, "fmnist-server-v3"),
    "ring-loss": (LOSS_METHOD, "fmnist-ring-v3"),
    "ring-loop": (OwnLoop, "fmnist-ring-v3"),
}


def configuration(case: str, scale: int, rounds: int) -> RunConfig:
    """Return a case with `scale` times the clients; `rounds=0` keeps the benchmark's rounds."""
    method, benchmark = CASES[case]
    config = fs.preset(method, benchmark=benchmark, cpus_per_worker=1, gpus_per_worker="0")
    changes = {"data.clients": scale * config.data.clients, "rounds": rounds or config.rounds}
    if scale > 1:  # A skewed partition would leave some of these clients without samples.
        return config.replace(changes | {"data.partition": "iid"})
    return config.replace(changes)


def time_fedscale(config: RunConfig) -> float:
    """Return the CPU seconds of a run, after a tiny run that completes the imports."""
    tiny = {"data.train_size": 4000, "data.test_size": 10, "data.partition": "iid"}
    with tempfile.TemporaryDirectory() as folder:
        fs.run(config.replace(tiny | {"rounds": 1, "local.steps": 1}), results=f"{folder}/tiny")
        started = time.process_time()
        fs.run(config, results=f"{folder}/whole", on_measure=wait_for_turn)
        return time.process_time() - started


def time_loop(config: RunConfig) -> float:
    """Return the CPU seconds of the plain loop."""
    problem = load_problem(config)
    cohorts = [step.cohort.ids.tolist() for step in Fedscale(config, problem).run.steps]
    torch.optim.SGD([torch.zeros(1)])  # This imports the compiler.
    started = time.process_time()
    loop = Loop(config, problem, getattr(config.algorithm, "smoothing", 0.0))
    for number, cohort in enumerate(cohorts, 1):
        loop.train(cohort)
        if number % config.eval_every == 0 or number == config.rounds:
            loop.evaluate()
            wait_for_turn()
    return time.process_time() - started


def run_child(system: str, case: str, scale: str, rounds: str) -> None:
    """Measure one system, and print the result for `interleave`."""
    config = configuration(case, int(scale), int(rounds))
    seconds = time_loop(config) if system == "loop" else time_fedscale(config)
    finish({"seconds": seconds, "peak_gb": peak_gb()})


def compare(
    script: str, systems: list[str], against: Path | None, case: str, *options: str
) -> None:
    """Run a child of `script` for each system and for the checkout `against`; print the results."""
    checkouts = dict.fromkeys(systems, peers.ROOT)
    if against:
        checkouts["checkout"] = against.resolve()
    commands = [
        ["env", f"PYTHONPATH={checkout}", sys.executable, script, "--child", system, case, *options]
        for system, checkout in checkouts.items()
    ]
    results = interleave(commands, peers.process_variables(tempfile.gettempdir()))
    for system, result in zip(checkouts, results, strict=True):
        ratio = results[0]["seconds"] / result["seconds"]
        figures = f"{result['seconds']:6.1f} s {result['peak_gb']:5.2f} GB"
        print(f"{case:10} {system:9}{figures}  fedscale takes {ratio:.2f} of it", flush=True)


@click.command(help=__doc__)
@click.argument("cases", nargs=-1, type=click.Choice([*CASES]))
@click.option("--against", type=click.Path(exists=True, path_type=Path), help="Another checkout.")
@click.option("--scale", type=click.IntRange(1), default=1, help="Multiplies the clients.")
@click.option("--rounds", type=click.IntRange(0), default=0, help="Shortens the runs.")
def main(cases: tuple[str, ...], against: Path | None, scale: int, rounds: int) -> None:
    """Print a line for each case and system."""
    for case in cases or CASES:
        compare(__file__, ["fedscale", "loop"], against, case, str(scale), str(rounds))


if __name__ == "__main__":
    run_child(*sys.argv[2:]) if sys.argv[1:2] == ["--child"] else main()
