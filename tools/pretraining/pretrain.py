"""Pretrains the `nano` backbone on synthetic images and evaluates it with a linear probe.

    python -m tools.pretraining.pretrain --images 1000000 --out nano.safetensors --seed 0
    python -m tools.pretraining.pretrain --probe [PATH]

The model learns to classify the objects of `formula.py` (formula-driven supervised learning, after
Kataoka et al. 2022, arXiv:2206.09132), and the classifier is then discarded. The weights file
records the training command, which `--probe` prints.
"""

from __future__ import annotations

import math
import os
import platform
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click
import numpy as np
import torch
from rich.console import Console
from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn, TimeRemainingColumn
from safetensors.torch import save_file
from torch import Tensor, nn

from fedscale.models.base import Nano
from fedscale.models.pretrained import weights
from fedscale.models.prompted.bundled import BundledViT
from fedscale.models.prompted.fast import has_native_bfloat16
from tools.pretraining import formula

THUMBNAIL = 16
"""Side, in pixels, of the greyscale image that the auxiliary loss reconstructs."""
_EMBEDDINGS = ("pos_embed", "cls_token")


@dataclass(frozen=True)
class Recipe:
    """Hyperparameters for pretraining `nano`, the small bundled vision transformer.

    Attributes:
        images: the number of training images, rounded up to whole batches. None is repeated.
        batch: the batch size.
        lr: AdamW's peak learning rate, followed by cosine decay to 0.
        decay: weight decay, not applied to norms, biases and embeddings.
        warmup: the fraction of steps with linear warmup.
        easy: the final fraction of plain grey-on-black images. It falls from 1 over the first 40 %
            of steps; without this curriculum the CLS feature collapses to a constant.
        patches: the weight of an auxiliary classification loss on the mean patch token, which
            trains the blocks before CLS has learned where to attend.
        thumbnail: the weight of an auxiliary MSE loss that reconstructs a 16×16 greyscale image
            from CLS. Without it, CLS encodes shape but not brightness.
        seed: seeds the shapes, the images and the initial weights.
    """

    images: int = 1_000_000
    batch: int = 256
    lr: float = 1e-3
    decay: float = 0.05
    warmup: float = 0.04
    easy: float = 0.15
    patches: float = 0.5
    thumbnail: float = 1.0
    seed: int = 0

    @property
    def steps(self) -> int:
        """Number of optimizer steps."""
        return math.ceil(self.images / self.batch)

    def easy_share(self, step: int) -> float:
        """Return the fraction of easy (unaugmented) images in the batch of an optimizer step.

        The fraction falls as training proceeds. Steps are counted from 1.
        """
        # The fraction stays 1 for the first 8 % of the steps, and falls over the next 32 %.
        passed = min(1.0, max(0.0, step / self.steps - 0.08) / 0.32)
        return 1 - (1 - self.easy) * passed

    def rate(self, step: int) -> float:
        """Return the learning rate at optimizer step 1, 2, …: linear warmup, then cosine decay."""
        warmup_steps = max(1, round(self.warmup * self.steps))
        if step <= warmup_steps:
            return self.lr * step / warmup_steps
        angle = math.pi * (step - warmup_steps) / max(1, self.steps - warmup_steps)
        return self.lr / 2 * (1 + math.cos(angle))


def train(
    recipe: Recipe, on_step: Callable[[int, float, float, BundledViT], None] | None = None
) -> BundledViT:
    """Pretrain the small `nano` ViT from scratch on synthetic images; return the frozen model.

    Matrix products run in bfloat16 if the CPU supports it; the weights stay float32.

    Args:
        recipe: the hyperparameters.
        on_step: called after every step with (step, loss, accuracy on the batch, the model).
    """
    model: Any = weights.build_random(Nano().network, recipe.seed).requires_grad_().train()
    head_sizes = (formula.CLASSES, formula.CLASSES, THUMBNAIL**2)
    heads = nn.ModuleList(zero_head(model.embed_dim, size) for size in head_sizes)
    class_head, patch_head, thumbnail_head = heads
    parameters = dict([*model.named_parameters(), *heads.named_parameters(prefix="classifiers")])
    optimizer = _optimizer(parameters, recipe)
    geometry = formula.make_shapes(recipe.seed)
    use_bfloat16 = has_native_bfloat16()
    for step in range(1, recipe.steps + 1):
        easy = recipe.easy_share(step)
        images, labels = formula.batch(geometry, recipe.seed, step, recipe.batch, easy)
        for group in optimizer.param_groups:
            group["lr"] = recipe.rate(step)
        with torch.autocast("cpu", torch.bfloat16, enabled=use_bfloat16):
            # Token 0 is CLS, and the others are the patches.
            tokens = model.forward_features(normalise(images))
            logits = class_head(tokens[:, 0]).float()
            patch_logits = patch_head(tokens[:, 1:].mean(1)).float()
            reconstruction = thumbnail_head(tokens[:, 0]).float()
        loss = nn.functional.cross_entropy(logits, labels)
        loss = loss + recipe.patches * nn.functional.cross_entropy(patch_logits, labels)
        loss = loss + recipe.thumbnail * nn.functional.mse_loss(reconstruction, thumbnails(images))
        optimizer.zero_grad()
        loss.backward()
        nn.utils.clip_grad_norm_(parameters.values(), 1.0)
        optimizer.step()
        if on_step:
            accuracy = (logits.detach().argmax(1) == labels).float().mean()
            on_step(step, loss.item(), accuracy.item(), model)
    model.eval().requires_grad_(requires_grad=False)
    return model


def zero_head(width: int, outputs: int) -> nn.Linear:
    """Return a linear head whose weight and bias are zero."""
    with torch.random.fork_rng(devices=[]):  # nn.Linear consumes global random numbers
        head = nn.Linear(width, outputs)
    nn.init.zeros_(head.weight)
    nn.init.zeros_(head.bias)
    return head


def _optimizer(parameters: dict[str, nn.Parameter], recipe: Recipe) -> torch.optim.Optimizer:
    """Return AdamW with weight decay for all parameters except norms, biases and embeddings."""
    decayed = []
    not_decayed = []
    for name, parameter in parameters.items():
        if parameter.ndim > 1 and name not in _EMBEDDINGS:
            decayed.append(parameter)
        else:
            not_decayed.append(parameter)
    groups: list[dict[str, Any]] = [
        {"params": decayed, "weight_decay": recipe.decay},
        {"params": not_decayed},
    ]
    return torch.optim.AdamW(
        groups,
        lr=recipe.lr,
        weight_decay=0.0,
        betas=(0.9, 0.98),
        fused=True,
    )


def thumbnails(images: Tensor) -> Tensor:
    """Return reconstruction targets (B, 256): the images in greyscale at 16×16 pixels.

    Values are scaled from [0, 1] to [-2, 2], which gives a variance near 1.
    """
    grey = images.mean(1, keepdim=True)
    return 4 * nn.functional.adaptive_avg_pool2d(grey, THUMBNAIL).flatten(1) - 2


def normalise(images: Tensor) -> Tensor:
    """Normalize RGB images with values in [0, 1] by the `nano` backbone's mean and std."""
    spec = Nano().spec
    mean = torch.tensor(spec.mean)
    std = torch.tensor(spec.std)
    return (images - mean[:, None, None]) / std[:, None, None]


def save(model: nn.Module, path: str | Path, notes: dict[str, str]) -> None:
    """Save the model's weights as float16 safetensors, with the training metadata `notes`."""
    path = Path(path)
    path.parent.mkdir(parents=True, exist_ok=True)
    state = {key: value.detach().half().contiguous() for key, value in model.state_dict().items()}
    temporary = path.with_name(f".{path.name}.part")
    save_file(state, temporary, metadata=notes)
    os.replace(temporary, path)


def provenance(recipe: Recipe, step: int, seconds: float, accuracy: float) -> dict[str, str]:
    """Return the training metadata to store in the weights file."""
    return {
        "command": f"python -m tools.pretraining.pretrain --images {recipe.images} "
        f"--seed {recipe.seed} --batch {recipe.batch} --lr {recipe.lr:g}",
        "seed": str(recipe.seed),
        "images": str(step * recipe.batch),
        "steps": f"{step} of {recipe.steps}",
        "seconds": f"{seconds:.0f}",
        "threads": str(torch.get_num_threads()),
        "precision": "bfloat16" if has_native_bfloat16() else "float32",
        "training accuracy": f"{accuracy:.3f} over {formula.CLASSES} classes",
        **versions(),
    }


def versions() -> dict[str, str]:
    """Return the Python, PyTorch and NumPy versions, which affect training results."""
    return {
        "python": platform.python_version(),
        "torch": torch.__version__,
        "numpy": np.__version__,
    }


@click.command()
@click.option("--images", default=Recipe.images, show_default=True, type=click.IntRange(1))
@click.option("--batch", default=Recipe.batch, show_default=True, type=click.IntRange(2))
@click.option("--lr", default=Recipe.lr, show_default=True, type=click.FloatRange(0, min_open=True))
@click.option("--seed", default=Recipe.seed, show_default=True, type=click.IntRange(0))
@click.option(
    "--out", default="nano.safetensors", show_default=True, type=click.Path(path_type=Path)
)
@click.option("--every", default=250, show_default=True, help="Steps between checkpoints.")
@click.option("--threads", default=0, help="Number of PyTorch threads; 0 uses the default.")
@click.option(
    "--probe",
    "probed",
    is_flag=False,
    flag_value="pretrained",
    help="Skip training and evaluate a linear probe on PATH (default: the bundled weights).",
)
def main(
    *,
    images: int,
    batch: int,
    lr: float,
    seed: int,
    out: Path,
    every: int,
    threads: int,
    probed: str | None,
) -> None:
    """Pretrain the `nano` ViT on synthetic images, or evaluate its weights with a linear probe."""
    if threads:
        torch.set_num_threads(threads)
    # `probed` is the value of --probe: a weights file, or "pretrained" for the bundled one.
    if probed is None:
        _train_and_save(Recipe(images=images, batch=batch, lr=lr, seed=seed), out, every)
    else:
        _print_probe(probed)


def _train_and_save(recipe: Recipe, out: Path, every: int) -> None:
    """Train with a progress bar, and save the weights to `out` every `every` steps."""
    began = time.perf_counter()
    columns = (TextColumn("{task.description}"), BarColumn(), TimeElapsedColumn())
    with Progress(*columns, TimeRemainingColumn(), refresh_per_second=1) as progress:
        task = progress.add_task("nano", total=recipe.steps)
        mean_loss = 0.0
        mean_accuracy = 0.0

        def on_step(step: int, loss: float, accuracy: float, model: BundledViT) -> None:
            nonlocal mean_loss, mean_accuracy
            decay = min(0.98, 1 - 1 / step)  # a plain mean for 50 steps, then a moving average
            mean_loss = decay * mean_loss + (1 - decay) * loss
            mean_accuracy = decay * mean_accuracy + (1 - decay) * accuracy
            seconds = time.perf_counter() - began
            text = (
                f"step {step}/{recipe.steps} loss {mean_loss:.3f} accuracy {mean_accuracy:.3f} "
                f"{step * recipe.batch / seconds:.0f} images/s"
            )
            progress.update(task, completed=step, description=text)
            if step % every == 0 or step == recipe.steps:
                save(model, out, provenance(recipe, step, seconds, mean_accuracy))
                progress.console.print(text, highlight=False)

        train(recipe, on_step)


def _print_probe(weights_name: str) -> None:
    """Print a weights file's metadata, and its probe accuracies beside an untrained model's."""
    from tools.pretraining import probe  # only the probe reads datasets

    console = Console()
    try:
        models = {
            "untrained": Nano(weights="random").module(),
            "trained": Nano(weights=weights_name).module(),
        }
        metadata = weights.read_metadata(_weights_file(weights_name))
    except weights.WeightsUnavailableError as error:
        raise click.ClickException(str(error)) from None
    for key, value in sorted(metadata.items()):
        console.print(f"{key}: {value}", highlight=False)
    console.print(probe.table(probe.probe("nano", models)))
    console.print(probe.PROTOCOL, highlight=False)


def _weights_file(name: str) -> Path:
    return weights.ASSETS / "nano.safetensors" if name == "pretrained" else Path(name)


if __name__ == "__main__":
    main()
