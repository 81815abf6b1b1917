"""Time prompt tuning of a causal language model in fedscale and in a loop that uses `peft`.

Command: python benchmarks/language.py

Both variants start from the same prompts and take the same Adam steps on Shakespeare, with one
speaker per client. They are interleaved in one process, and their losses and prompts are compared
at the end. The first token is masked in `peft`, because fedscale excludes it from the loss.
"""

from __future__ import annotations

import os
import statistics
import sys
from pathlib import Path
from typing import Any

import click
import numpy as np
import torch
from rich.console import Console
from rich.table import Table
from steps import describe_machine, interleaved
from torch import Tensor

import fedscale as fs
from fedscale.config import RunConfig
from fedscale.engine.devices import keep_freed_memory
from fedscale.engine.problems import load_problem, partition_data
from fedscale.local.optimizers import Adam
from fedscale.models import hub, passes
from fedscale.payload import Payload

INSTALL = "this benchmark compares with peft: pip install --no-deps peft accelerate"
LEARNING_RATE = 0.01
TOLERANCE = 1e-3
"""The allowed relative difference between the losses of the two variants."""


def configuration(name: str, clients: int, length: int, prompts: int) -> RunConfig:
    """Return a run with a speaker per client."""
    return fs.preset(
        "fedprompt",
        precision="float32",
        overrides={
            "task.name": "tokens",
            "backbone.name": f"hf:{name}",
            "backbone.length": length,
            "data.name": "shakespeare",
            "data.partition": "natural",
            "data.clients": clients,
            "prompts.count": prompts,
        },
    )


def batches(run: RunConfig, dataset: Any, size: int) -> Tensor:
    """Return unpadded token sequences with shape (steps, clients, size, length)."""
    tokens = dataset.train.images[0]
    unpadded = [rows[tokens[rows, -1] >= 0] for rows in partition_data(run, dataset)[0]]
    steps = min(map(len, unpadded)) // size
    if not steps:
        raise click.UsageError("a client cannot fill one batch; lower --batch or --length")
    return torch.tensor(
        np.stack([tokens[rows[: steps * size]].reshape(steps, size, -1) for rows in unpadded], 1)
    )


class Batched:
    """fedscale's step, which batches the sequences of several clients."""

    def __init__(self, learner: Any, initial: Tensor, steps: Tensor) -> None:
        self.learner, self.steps = learner, steps
        self.payload = Payload({"prompts": initial.clone()})
        self.rule = Adam()
        self.moments, self.losses = self.rule.init(self.payload), list[Tensor]()

    def step(self) -> None:
        """One Adam step of every client."""
        sequences = self.steps[len(self.losses) % len(self.steps)]
        x = sequences.flatten(0, 1)
        counts = [sequences.shape[1]] * len(sequences)
        grads, losses = self.learner.gradients(self.payload, x, x[:, 1:], counts)
        self.losses.append(losses)
        rates = {"prompts": LEARNING_RATE}
        self.rule.update(self.payload, grads, self.moments, rates, len(self.losses))

    @property
    def prompts(self) -> Tensor:
        """The clients' prompts, with shape (clients, prompts, width)."""
        return self.payload["prompts"]


class Loop:
    """The baseline, which trains one client at a time with `transformers` and `peft`."""

    def __init__(self, folder: Path, initial: Tensor, steps: Tensor) -> None:
        from peft import PromptTuningConfig, get_peft_model
        from transformers import AutoModelForCausalLM

        model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
        config = PromptTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=initial.shape[1])
        self.steps, self.losses = steps, list[Tensor]()
        # Dropout is disabled because the variants would draw different masks.
        self.clients = [get_peft_model(model, config).eval() for _ in initial]
        self.parameters = [
            next(p for p in each.parameters() if p.requires_grad) for each in self.clients
        ]
        for parameter, value in zip(self.parameters, initial, strict=True):
            parameter.data.copy_(value)
        self.optimizers = [
            torch.optim.Adam([parameter], lr=LEARNING_RATE) for parameter in self.parameters
        ]

    def step(self) -> None:
        """One Adam step of every client."""
        losses = []
        sequences = self.steps[len(self.losses) % len(self.steps)]
        for client, optimizer, x in zip(self.clients, self.optimizers, sequences, strict=True):
            labels = x.clone()
            labels[:, 0] = -100
            optimizer.zero_grad()
            loss = client(input_ids=x, attention_mask=torch.ones_like(x), labels=labels).loss
            loss.backward()
            optimizer.step()
            losses.append(loss.detach())
        self.losses.append(torch.stack(losses))

    @property
    def prompts(self) -> Tensor:
        """The clients' prompts, with shape (clients, prompts, width)."""
        return torch.stack([parameter.detach() for parameter in self.parameters])


def compare(console: Console, initial: Tensor, variants: dict[str, Any], repeats: int) -> float:
    """Print one row per variant and return the largest relative difference in loss."""
    seconds = interleaved({name: variant.step for name, variant in variants.items()}, repeats)
    ours, loop = variants.values()
    tokens = ours.steps[0].numel()
    base = statistics.median(seconds["transformers and peft"])
    table = Table(
        "", "seconds per step", "tokens/s", "faster", "initial loss", "final loss", box=None
    )
    for name, variant in variants.items():
        median = statistics.median(seconds[name])
        table.add_row(
            name,
            f"{median:.2f} ({min(seconds[name]):.2f}–{max(seconds[name]):.2f})",
            f"{tokens / median:.0f}",
            f"{base / median:.2f}×",
            *(f"{variant.losses[at].mean():.4f}" for at in (0, -1)),
        )
    console.print(table)
    actual, expected = (torch.stack(variant.losses) for variant in (ours, loop))
    error = float(((actual - expected).abs() / expected).max())
    distance = float((ours.prompts - loop.prompts).norm() / (loop.prompts - initial).norm())
    console.print(
        f"after {len(expected)} steps losses differ by {error:.0e} (relative), prompts by "
        f"{distance:.0e} of their total update"
    )
    return error


@click.command(help=__doc__)
@click.option("--model", "name", default="distilbert/distilgpt2", show_default=True)
@click.option("--clients", type=click.IntRange(1), default=8, show_default=True)
@click.option("--batch", type=click.IntRange(1), default=4, show_default=True, help="Batch size.")
@click.option("--length", type=click.IntRange(2), default=48, show_default=True, help="Tokens.")
@click.option("--prompts", type=click.IntRange(1), default=10, show_default=True)
@click.option("--threads", type=click.IntRange(1), multiple=True, help="default: 1, then all cores")
@click.option(
    "--repeats", type=click.IntRange(1), default=9, show_default=True, help="Repetitions."
)
def main(
    name: str,
    clients: int,
    batch: int,
    length: int,
    prompts: int,
    threads: tuple[int, ...],
    repeats: int,
) -> None:
    """Print a table for each number of threads; exit with 1 if the losses differ."""
    try:
        import peft  # noqa: F401
    except ImportError:
        raise click.UsageError(INSTALL) from None
    console, kept, errors = Console(width=120), keep_freed_memory(), []
    run = configuration(name, clients, length, prompts)
    problem = load_problem(run)
    learner = run.backbone.learner(run, problem, "float32", "cpu")
    initial = learner.initial(range(clients), count=prompts, init="per_client", seed=0)["prompts"]
    steps = batches(run, problem.dataset, batch)
    folder = hub.fetch(name, "config.json").parent
    console.print(f"{clients} clients × {batch} sequences of {length} tokens × {prompts} prompts")
    for count in dict.fromkeys(threads or (1, os.cpu_count() or 1)):
        describe_machine(console, count, kept)
        passes.use_threads(count)  # for fedscale
        torch.set_num_threads(count)  # for the loop
        variants = {
            "fedscale": Batched(learner, initial, steps),
            "transformers and peft": Loop(folder, initial, steps),
        }
        errors.append(compare(console, initial, variants, repeats))
    if max(errors) > TOLERANCE:
        sys.exit("the losses do not agree: the variants computed different updates")


if __name__ == "__main__":
    main()
