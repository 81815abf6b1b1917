"""Measure whole runs of privacy.name=dp_sgd beside an Opacus loop in `client_update`.

Each run gets a new process, forked after the imports, and the variants take turns. The data are
random 28 × 28 images, or padded sequences of tokens, on four clients of unequal size. The models
mlp and cnn use ghost clipping, and those in `MODULES` do not.
"""

from __future__ import annotations

import multiprocessing
import resource
import time
import warnings
from typing import Any

import click
import numpy as np
import torch
import torch.nn.functional as F
from opacus import PrivacyEngine
from opacus.layers import DPLSTM
from torch import Tensor, nn, optim

import fedscale as fs
from fedscale.engine.client_actors import import_worker

SHARES = (0.4, 0.3, 0.2, 0.1)
TEST_SAMPLES = 200
CLASSES = 10
VOCABULARY = 2000
TOKENS = 32
WIDTH = 64


class Block(nn.Module):
    """A transformer block of layers that Opacus has rules for."""

    def __init__(self) -> None:
        super().__init__()
        self.qkv = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 3 * WIDTH))
        self.projection = nn.Linear(WIDTH, WIDTH)
        hidden = nn.Linear(WIDTH, 2 * WIDTH), nn.GELU(), nn.Linear(2 * WIDTH, WIDTH)
        self.mlp = nn.Sequential(nn.LayerNorm(WIDTH), *hidden)

    def forward(self, x: Tensor) -> Tensor:
        """Apply attention with four heads, and then the MLP."""
        query, key, value = self.qkv(x).unflatten(2, (3, 4, -1)).permute(2, 0, 3, 1, 4)
        attended = F.scaled_dot_product_attention(query, key, value)
        x = x + self.projection(attended.transpose(1, 2).flatten(2))
        output: Tensor = x + self.mlp(x)
        return output


class ViT(nn.Module):
    """A vision transformer with 16 patches and two blocks."""

    def __init__(self) -> None:
        super().__init__()
        self.patches = nn.Conv2d(1, WIDTH, 7, stride=7)
        self.positions = nn.Embedding(16, WIDTH)
        self.blocks = nn.Sequential(Block(), Block(), nn.LayerNorm(WIDTH))
        self.head = nn.Linear(WIDTH, CLASSES)

    def forward(self, x: Tensor) -> Tensor:
        """Return the logits of the mean token."""
        positions = self.positions(torch.arange(16, device=x.device).expand(len(x), -1))
        tokens = self.patches(x).flatten(2).mT + positions
        logits: Tensor = self.head(self.blocks(tokens).mean(1))
        return logits


class PaddedEmbedding(nn.Module):
    """A classifier of the mean embedding, in which token 0 is padding."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(VOCABULARY, WIDTH, padding_idx=0)
        self.head = nn.Linear(WIDTH, CLASSES)

    def forward(self, x: Tensor) -> Tensor:
        """Return the logits of a batch of token IDs."""
        logits: Tensor = self.head(self.embedding(x).mean(1))
        return logits


class Recurrent(nn.Module):
    """An LSTM over the rows of an image."""

    def __init__(self) -> None:
        super().__init__()
        self.lstm: nn.Module = nn.LSTM(28, WIDTH, batch_first=True)
        self.head = nn.Linear(WIDTH, CLASSES)

    def forward(self, x: Tensor) -> Tensor:
        """Return the logits of the last output."""
        outputs, _ = self.lstm(x[:, 0])
        logits: Tensor = self.head(outputs[:, -1])
        return logits


def opacus_lstm() -> nn.Module:
    """Return the LSTM with the layer that Opacus requires."""
    model = Recurrent()
    model.lstm = DPLSTM(28, WIDTH, batch_first=True)
    return model


def prelu() -> nn.Module:
    """Return an MLP with a trained activation."""
    return nn.Sequential(nn.Flatten(), nn.Linear(784, 64), nn.PReLU(), nn.Linear(64, CLASSES))


def conv1d() -> nn.Module:
    """Return a CNN that treats the rows of an image as channels."""
    layers = nn.Conv1d(28, WIDTH, 5), nn.ReLU(), nn.Conv1d(WIDTH, WIDTH, 5), nn.ReLU()
    return nn.Sequential(nn.Flatten(1, 2), *layers, nn.Flatten(), nn.Linear(20 * WIDTH, CLASSES))


MODULES = {
    "vit": ViT,
    "embedding": PaddedEmbedding,
    "prelu": prelu,
    "conv1d": conv1d,
    "lstm": Recurrent,
}


class OpacusLoop(fs.Algorithm):
    """DP-SGD as a user would write it with Opacus."""

    ghost: bool = False
    accounts: bool = True

    def client_update(self, client: fs.Client, message: dict[str, Any]) -> dict[str, Any]:
        """Train for one epoch, and log the client's ε."""
        engine = PrivacyEngine(accountant="rdp")
        engine.accountant.history = client.state.get("history", [])
        model, optimizer, *criterion, loader = engine.make_private(
            module=client.model,
            optimizer=client.optimizer(client.model.parameters()),
            data_loader=client.loader(),
            noise_multiplier=1.0,
            max_grad_norm=1.0,
            grad_sample_mode="ghost" if self.ghost else "hooks",
            criterion=nn.CrossEntropyLoss(),
        )
        loss = criterion[0] if self.ghost else client.loss
        for x, y in loader:
            optimizer.zero_grad()
            loss(model(x), y).backward()
            optimizer.step()
        client.state["history"] = engine.accountant.history
        if self.accounts:
            client.log("privacy_epsilon", engine.get_epsilon(1e-5))
        return {"model": client.model.state_dict()}


VARIANTS: dict[str, dict[str, Any]] = {
    "dp_sgd": {"privacy.name": "dp_sgd", "privacy.noise": 1.0},
    "Opacus": {"algorithm": OpacusLoop()},
    "Opacus without ε": {"algorithm": OpacusLoop(accounts=False)},
    "Opacus ghost without ε": {"algorithm": OpacusLoop(ghost=True, accounts=False)},
}


def measure(variant: str, model: str, samples: int, rounds: int) -> tuple[float, float, float]:
    """Return a run's CPU seconds, its process's peak memory in MiB, and its ε."""
    warnings.simplefilter("ignore")
    rng = np.random.default_rng(0)
    total = samples + TEST_SAMPLES
    x: np.ndarray = rng.integers(256, size=(total, 28, 28), dtype=np.uint8)
    if model == "embedding":
        is_token = np.arange(TOKENS) < rng.integers(1, TOKENS + 1, size=(total, 1))
        x = rng.integers(1, VOCABULARY, size=(total, TOKENS)) * is_token
    y = rng.integers(CLASSES, size=total)
    owners = rng.choice(len(SHARES), samples, p=SHARES)
    backbone: dict[str, object] = {"backbone.name": model}
    if model in MODULES:
        needs_replacement = model == "lstm" and variant != "dp_sgd"
        backbone = {"backbone": opacus_lstm if needs_replacement else MODULES[model]}
    settings = {
        "data": ((x[:samples], y[:samples], owners), (x[samples:], y[samples:])),
        "data.partition": "natural",
        **backbone,
        "local.batch_size": 64,
        "local.epochs": 1,
        "regime.participation": 1,
        "rounds": rounds,
        "cpus_per_worker": 1,
    }
    started = time.process_time()
    run = fs.run(fs.preset("fedavg", **settings, **VARIANTS[variant]))
    seconds = time.process_time() - started
    mebibytes = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
    return seconds, mebibytes, run.summary.get("privacy_epsilon", np.nan)


@click.command(help=__doc__)
@click.option("--models", default=",".join(["mlp", "cnn", *MODULES]), help="Built-in models too.")
@click.option("--samples", default=2000, help="Training samples of all clients together.")
@click.option("--rounds", default=3)
@click.option("--repeats", default=3)
def main(models: str, samples: int, rounds: int, repeats: int) -> None:
    """Print each variant's medians, and the ratio of DP-SGD's to them."""
    import_worker()
    optim.SGD(nn.Linear(1, 1).parameters()).step()  # The first step imports PyTorch's compiler.
    for model in models.split(","):
        names = [name for name in VARIANTS if model not in MODULES or "ghost" not in name]
        results: dict[str, list[tuple[float, float, float]]] = {name: [] for name in names}
        with click.progressbar(names * repeats, label=model) as variants:
            for variant in variants:
                with multiprocessing.get_context("fork").Pool(1) as pool:
                    results[variant].append(pool.apply(measure, (variant, model, samples, rounds)))
        own_seconds, own_mebibytes, _ = np.median(results["dp_sgd"], axis=0)
        for variant, measured in results.items():
            seconds, mebibytes, epsilon = np.median(measured, axis=0)
            click.echo(
                f"{variant:24} {seconds:6.2f} s (ratio {own_seconds / seconds:.2f}) "
                f"{mebibytes:6.0f} MiB (ratio {own_mebibytes / mebibytes:.2f})  ε = {epsilon:.4f}"
            )


if __name__ == "__main__":
    main()
