"""Pretrains the bundled `skills` ViT, which classifies the object that its prompts point to.

    python -m tools.pretraining.skills --steps 1200 --out skills.safetensors

Training starts from the `nano` ViT. Each step uses images of four objects, with prompt tokens that
encode attributes of the target such as its hue, and single-object images without prompts. The CLS
feature is trained to classify and reconstruct the target. The learned prompt tokens and the heads
are then discarded, so prompt tuning has to rediscover the tokens.

An image of four objects, one per quadrant, is called a scene. A curriculum makes the scenes harder
as the model learns to find the target. While its `level` rises from 0 to 1, the prompts name more
attributes and become noisier.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click
import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from fedscale.core.seeds import stream
from fedscale.models.base import Nano
from fedscale.models.prompted.bundled import BundledViT
from fedscale.models.prompted.fast import has_native_bfloat16
from tools.pretraining import formula, pretrain, scenes

VARIANTS = 4
"""Number of learned prompt tokens per object attribute."""

PROMPTS_PER_MICROBATCH = (8, 4, 0, 4)
"""Number of prompt tokens in each micro-batch of a step; 0 uses single objects, not scenes."""

ACCURACY_NAMES = ("object location", "object class", "image class")
"""Names of the training accuracies: target location, target class and single-image class."""

Report = Callable[[int, dict[str, float], BundledViT], None]


@dataclass(frozen=True)
class Recipe:
    """Hyperparameters for pretraining the bundled vision transformer named `skills`.

    Attributes:
        steps: the number of optimizer steps.
        part: the size of each of a step's four micro-batches.
        lr: AdamW's peak learning rate, with cosine decay to 0. Attribute tokens use 10 times this.
        warmup: the number of warmup steps.
        decay: weight decay for the backbone's matrices.
        objects: the size of the object pool for scenes.
        seed: seeds the shapes, the images and the initial tokens.
    """

    steps: int = 1200
    part: int = 64
    lr: float = 1e-3
    warmup: int = 100
    decay: float = 0.05
    objects: int = 20_000
    seed: int = 0

    def rate(self, step: int) -> float:
        """Return the learning rate at optimizer step 1, 2, …: linear warmup with cosine decay."""
        rise = min(1.0, step / self.warmup)
        return self.lr * rise * (1 + math.cos(math.pi * step / self.steps)) / 2


def train(recipe: Recipe, on_step: Report | None = None, threads: int = 2) -> BundledViT:
    """Pretrain the `skills` ViT, starting from the `nano` ViT, and return the frozen model.

    Matrix products run in bfloat16 if the CPU supports it; the weights stay float32.

    Args:
        recipe: the hyperparameters.
        on_step: called after each step with the step, the accuracies by name and the backbone.
        threads: the number of micro-batches computed in parallel; it does not affect the result.
    """
    student = Student(recipe.seed)
    # `shapes` defines the synthetic classes, and `objects` is a pool of small images of them.
    shapes = formula.make_shapes(recipe.seed)
    objects = scenes.objects(shapes, recipe.seed, recipe.objects)
    groups = _parameter_groups(student, recipe)
    parameters = [parameter for group in groups for parameter in group["params"]]
    optimizer = torch.optim.AdamW(groups, weight_decay=0.0, betas=(0.9, 0.98), fused=True)
    use_bfloat16 = has_native_bfloat16()
    level = 0.0  # the curriculum's difficulty, from 0 to 1
    location_accuracy = 0.25  # a moving average, which starts at chance level

    def run_microbatch(number: int) -> tuple[tuple[Tensor | None, ...], dict[str, float]]:
        """Return a micro-batch's gradient of each parameter (None if unused) and its accuracies.

        This function reads the current `step` and `level` from the training loop below.
        """
        # The streams 0 to 2 belong to the shapes, the objects and the initial tokens.
        rng = stream(recipe.seed, "pretrain", step, client=3 + number)
        prompt_count = PROMPTS_PER_MICROBATCH[number]
        # Disable the autocast cache: threads would share its tensors and their autograd graphs.
        with torch.autocast("cpu", torch.bfloat16, enabled=use_bfloat16, cache_enabled=False):
            if prompt_count:
                max_attributes = 1 + int(3 * level)  # The prompts of a scene name up to this many.
                batch = scenes.compose(objects, rng, recipe.part, most=max_attributes)
                loss, accuracies = _scene_loss(student, batch, prompt_count, level, rng)
            else:
                loss, accuracies = _image_loss(student, shapes, recipe.part, rng)
        return torch.autograd.grad(loss, parameters, allow_unused=True), accuracies

    microbatches = len(PROMPTS_PER_MICROBATCH)
    with ThreadPoolExecutor(threads, initializer=torch.set_num_threads, initargs=(1,)) as pool:
        for step in range(1, recipe.steps + 1):
            results = list(pool.map(run_microbatch, range(microbatches)))
            gradients, reports = zip(*results, strict=True)
            # `grads` has one parameter's gradient from each micro-batch.
            for parameter, *grads in zip(parameters, *gradients, strict=True):
                parameter.grad = sum(grad for grad in grads if grad is not None) / microbatches
            for group in optimizer.param_groups:
                group["lr"] = recipe.rate(step) * group["lr_factor"]
            nn.utils.clip_grad_norm_(parameters, 1.0)
            optimizer.step()
            means = {
                name: float(np.mean([report[name] for report in reports if name in report]))
                for name in ACCURACY_NAMES
            }
            location_accuracy = 0.95 * location_accuracy + 0.05 * means["object location"]
            if location_accuracy > 0.7:  # The task gets harder while the model finds most targets.
                level = min(1.0, level + 0.01)
            if on_step:
                on_step(step, means, student.body)
    return student.body.eval().requires_grad_(requires_grad=False)


def _parameter_groups(student: Student, recipe: Recipe) -> list[dict[str, Any]]:
    """Return AdamW's parameter groups; `lr_factor` multiplies a group's learning rate."""
    matrices = [parameter for parameter in student.body.parameters() if parameter.ndim > 1]
    vectors = [parameter for parameter in student.body.parameters() if parameter.ndim == 1]
    return [
        {"params": matrices, "weight_decay": recipe.decay, "lr_factor": 1},
        {"params": [*vectors, *student.heads.parameters()], "lr_factor": 1},
        {"params": [student.marks], "lr_factor": 10},
    ]


class Student(nn.Module):
    """The model used to pretrain the `skills` backbone: a ViT with prompts and auxiliary heads.

    The learned prompt tokens represent ten object attributes, such as hues. The heads start at
    zero.
    """

    def __init__(self, seed: int) -> None:
        super().__init__()
        self.body = Nano().module().requires_grad_().train()
        width = self.body.embed_dim
        # The "target" heads read the CLS feature, and the others the mean patch token of each
        # quadrant: "early_attributes" before the first block, and the rest before the last one.
        output_sizes = {
            "target_class": formula.CLASSES,
            "target_pixels": pretrain.THUMBNAIL**2,
            "quadrant_class": formula.CLASSES,
            "is_target": 1,
            "early_attributes": scenes.ATTRIBUTES,
            "late_attributes": scenes.ATTRIBUTES,
        }
        self.heads = nn.ModuleDict(
            {name: pretrain.zero_head(width, size) for name, size in output_sizes.items()}
        )
        # `stream` returns a seeded NumPy generator. There are no clients here, so its argument
        # `client` only selects an independent stream.
        rng = stream(seed, "pretrain", client=2)
        # These are the learned prompt tokens, several for each attribute.
        self.marks = nn.Parameter(_random_prompts(rng, (scenes.ATTRIBUTES, VARIANTS, width)))

    def forward(self, images: Tensor, tokens: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        """Return the CLS features, and the mean patch token of each image quadrant at two depths.

        Args:
            images: (batch, 3, 32, 32), with values from 0 to 1.
            tokens: (batch, prompts, width), inserted between the CLS token and the patch tokens.

        Returns:
            The CLS features (batch, width), the quadrant means (batch, 4, width) at the input of
            the first block, and those at the input of the last block.
        """
        x = self.body.embed(pretrain.normalise(images))  # the CLS token and 16 patch tokens
        early = _quadrants(x)
        x = torch.cat([x[:, :1], tokens.to(x.dtype), x[:, 1:]], 1)
        *blocks, last = self.body.blocks
        for block in blocks:
            x = block(x)
        return self.body.norm(_apply_block_to_cls(last, x)), early, _quadrants(x)

    def tokens(
        self, known: scenes.Scenes, n: int, level: float, rng: np.random.Generator
    ) -> Tensor:
        """Return `n` prompt tokens per image that tell the model which of its objects to classify.

        `known` is a batch of B scenes. Scene b lists `known.count[b]` attributes, such as hues, at
        the start of `known.relevant[b]`. The target is the only object that has one of them.

        The first prompts name these attributes in turn. Each later prompt repeats a random one of
        them or, with probability `level / 2`, is pure noise. A prompt that names an attribute is a
        learned token plus noise scaled by `level`. The result has the shape (B, n, width).
        """
        # Choose an attribute for each prompt. With 4 prompts and 2 relevant attributes, a row of
        # `source_slot` could be [0, 1, 1, 0], where the last two entries are random.
        slot = np.arange(n)
        relevant_count = known.count[:, None]  # (B, 1)
        is_first_mention = slot < relevant_count  # (B, n)
        repeated_slot = (rng.random((len(relevant_count), n)) * relevant_count).astype(int)
        source_slot = np.where(is_first_mention, slot, repeated_slot)
        attribute = np.take_along_axis(known.relevant, source_slot, 1)  # (B, n)

        # A later prompt keeps its attribute with probability 1 − level / 2.
        keeps_attribute = rng.random(attribute.shape) < 1 - level / 2
        has_attribute = torch.from_numpy(is_first_mention | keeps_attribute)[..., None]  # (B, n, 1)

        variant = rng.integers(0, VARIANTS, attribute.shape)
        learned = self.marks[torch.from_numpy(attribute), torch.from_numpy(variant)]
        noise = _random_prompts(rng, (*attribute.shape, self.marks.shape[2]), max_scale=1.2)
        return learned * has_attribute + noise * torch.where(has_attribute, level, 1.0)


def _random_prompts(
    rng: np.random.Generator, shape: tuple[int, ...], max_scale: float = 0.0
) -> Tensor:
    """Sample random prompt vectors from the uniform distribution that initializes prompt tuning.

    If `max_scale` is nonzero, each vector is multiplied by a random factor from 0 to `max_scale`.
    """
    # This is the Xavier initialization of a layer that maps a patch to a token.
    patch_values = 3 * 8 * 8  # an RGB patch of `nano`
    x = rng.uniform(-1, 1, shape) * math.sqrt(6 / (patch_values + shape[-1]))
    if max_scale:
        x *= rng.uniform(0, max_scale, (*shape[:-1], 1))
    return torch.from_numpy(x.astype(np.float32))


def _quadrants(x: Tensor) -> Tensor:
    """Average the patch tokens by image quadrant, giving the shape (batch, 4, width).

    `x` has the shape (batch, tokens, width), and its last 16 tokens are the patches.
    """
    width = x.shape[2]
    # The 4×4 patches get the axes (quadrant row, row within it, quadrant column, column within it).
    return x[:, -16:].reshape(-1, 2, 2, 2, 2, width).mean((2, 4)).view(-1, 4, width)


def _apply_block_to_cls(block: Any, x: Tensor) -> Tensor:
    """Return `block(x)[:, 0]`, the output of a transformer block for the CLS token alone."""
    count, length, width = x.shape
    attention = block.attn
    weight = attention.qkv.weight
    bias = attention.qkv.bias
    y = block.norm1(x)
    # The rows of `qkv` are the query, key and value projections in turn. Only CLS needs a query.
    q = F.linear(y[:, :1], weight[:width], bias[:width])
    kv = F.linear(y, weight[width:], bias[width:])
    # `q` becomes (count, heads, 1, head width), and `k` and `v` (count, heads, length, head width).
    q = q.view(count, 1, attention.num_heads, -1).transpose(1, 2)
    k, v = kv.view(count, length, 2, attention.num_heads, -1).permute(2, 0, 3, 1, 4)
    mixed = (q * attention.scale @ k.transpose(-2, -1)).softmax(-1) @ v
    x = x[:, 0] + attention.proj(mixed.transpose(1, 2).reshape(count, width))
    return x + block.mlp(block.norm2(x))


def _scene_loss(
    student: Student, batch: scenes.Scenes, num_prompts: int, level: float, rng: np.random.Generator
) -> tuple[Tensor, dict[str, float]]:
    """Return the loss and accuracies on scenes whose prompts have the noise level `level`."""
    heads = student.heads
    target_quadrant = batch.place
    rows = torch.arange(len(target_quadrant))
    cls, early, late = student(batch.images, student.tokens(batch, num_prompts, level, rng))
    logits = heads["target_class"](cls).float()
    # The CLS loss alone is too weak to learn the tokens, so each quadrant also predicts its
    # object's class (`batch.labels`), its attributes (`batch.marks`), and whether it is the target.
    quadrant_logits = heads["quadrant_class"](late).float()
    loss = 0.5 * F.cross_entropy(quadrant_logits.flatten(0, 1), batch.labels.flatten())
    early_attributes = heads["early_attributes"](F.layer_norm(early, early.shape[2:]))
    late_attributes = heads["late_attributes"](late)
    loss = loss + 0.5 * _attribute_loss(early_attributes, batch.marks)
    loss = loss + 0.25 * _attribute_loss(late_attributes, batch.marks)
    label = batch.labels[rows, target_quadrant]
    loss = loss + F.cross_entropy(logits, label)
    location_logits = heads["is_target"](late).float()[..., 0]  # (batch, 4)
    loss = loss + F.cross_entropy(location_logits, target_quadrant)
    reconstruction = heads["target_pixels"](cls).float()
    # `batch.grey` has each object's greyscale pixels. They are rescaled from [0, 1] to [−2, 2], the
    # range that `pretrain.thumbnails` gives the reconstruction targets in `_image_loss`.
    target_pixels = 4 * batch.grey[rows, target_quadrant].flatten(1) - 2
    loss = loss + F.mse_loss(reconstruction, target_pixels)
    return loss, {
        "object location": _accuracy(location_logits, target_quadrant),
        "object class": _accuracy(logits, label),
    }


def _attribute_loss(logits: Tensor, attributes: Tensor) -> Tensor:
    """Return the loss for predicting the visual attributes of synthetic objects.

    Both arguments have the shape (batch, 4, attributes). The first `scenes.HUES` attributes are a
    one-hot hue, which gets a cross-entropy loss. The last two say whether the object is inverted
    and whether it is framed, and get a binary cross-entropy loss.
    """
    hue_logits, flag_logits = logits.float().flatten(0, 1).tensor_split([scenes.HUES], 1)
    hues, flags = attributes.flatten(0, 1).float().tensor_split([scenes.HUES], 1)
    hue_loss = F.cross_entropy(hue_logits, hues.argmax(1))
    return hue_loss + F.binary_cross_entropy_with_logits(flag_logits, flags)


def _image_loss(
    student: Student, shapes: formula.Shapes, count: int, rng: np.random.Generator
) -> tuple[Tensor, dict[str, float]]:
    """Return the loss and accuracy on single-object images without prompts."""
    labels = formula.sample_labels(rng, count)
    # `easy` is the fraction of the images that show a grey shape on black, without augmentation.
    images = formula.render(shapes, labels, rng, easy=0.15)
    truth = torch.from_numpy(labels)
    no_prompts = torch.zeros(count, 0, student.marks.shape[2])
    cls, _, late = student(images, no_prompts)
    logits = student.heads["target_class"](cls).float()
    loss = F.cross_entropy(logits, truth)
    # The image has only one object, so the quadrants' class head reads the mean of all four.
    loss = loss + 0.5 * F.cross_entropy(
        student.heads["quadrant_class"](late.mean(1)).float(), truth
    )
    reconstruction = student.heads["target_pixels"](cls).float()
    loss = loss + F.mse_loss(reconstruction, pretrain.thumbnails(images))
    return loss, {"image class": _accuracy(logits, truth)}


def _accuracy(logits: Tensor, truth: Tensor) -> float:
    return float((logits.argmax(1) == truth).float().mean())


def provenance(recipe: Recipe, step: int, began: tuple[float, float], told: str) -> dict[str, str]:
    """Return the training metadata to store in the weights file.

    `began` holds the wall-clock and CPU times at the start, and `told` the formatted accuracies.
    """
    clock = (time.perf_counter() - began[0]) / 60
    cpu = (time.process_time() - began[1]) / 60
    return {
        "command": f"python -m tools.pretraining.skills --steps {recipe.steps} "
        f"--seed {recipe.seed}",
        "seed": str(recipe.seed),
        "steps": f"{step} of {recipe.steps}",
        "images": str(step * recipe.part * len(PROMPTS_PER_MICROBATCH)),
        "minutes": f"{clock:.1f}, {cpu:.1f} of CPU time",
        "precision": "bfloat16" if has_native_bfloat16() else "float32",
        "training accuracy": told,
        **pretrain.versions(),
    }


@click.command()
@click.option("--steps", default=Recipe.steps, show_default=True, type=click.IntRange(1))
@click.option("--seed", default=Recipe.seed, show_default=True, type=click.IntRange(0))
@click.option(
    "--out", default="skills.safetensors", show_default=True, type=click.Path(path_type=Path)
)
@click.option("--every", default=100, show_default=True, help="Steps between checkpoints.")
@click.option("--threads", default=2, show_default=True, type=click.IntRange(1, 4))
def main(steps: int, seed: int, out: Path, every: int, threads: int) -> None:
    """Pretrain the `skills` ViT on synthetic images, starting from the bundled `nano` ViT."""
    recipe = Recipe(steps=steps, seed=seed)
    began = time.perf_counter(), time.process_time()
    sums: dict[str, float] = {}

    def on_step(step: int, accuracies: dict[str, float], model: BundledViT) -> None:
        for key, value in accuracies.items():
            sums[key] = sums.get(key, 0) + value
        if step % every and step != recipe.steps:
            return
        steps_since_report = step % every or every  # the last report may cover fewer steps
        text = ", ".join(f"{key} {total / steps_since_report:.3f}" for key, total in sums.items())
        sums.clear()
        notes = provenance(recipe, step, began, text)
        pretrain.save(model, out, notes)
        click.echo(f"step {notes['steps']}, {notes['minutes']}: {text}")

    train(recipe, on_step, threads)


if __name__ == "__main__":
    main()
