"""Estimate the duration of runs by counting operations, without data or weights.

Costs are counted in forward passes of one image, multiplied by the model's operations per image,
and divided by an assumed speed.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from fedscale.cluster import capacity, sessions
from fedscale.config import RunConfig, gpu_share
from fedscale.engine.problems import evaluated_clients
from fedscale.merge.distilled import Distilled
from fedscale.models.base import CNN
from fedscale.models.builtin.cnn_sizes import parameter_shapes, pooled_sides
from fedscale.models.builtin.mlp import MLP
from fedscale.regimes.ssdfl.formation import GRADIENT_SAMPLES
from fedscale.sweep.estimates.sample_counts import gradient_count, split_size, training_size

GPU_FLOPS = 35e12
"""The assumed speed of one GPU, in operations per second."""
CORE_FLOPS = 50e9
"""The assumed speed of one CPU core."""
GPU_STEP_SECONDS = 0.002
"""The assumed minimum duration of an optimizer step on a GPU. It determines the speed of a model
that is too small to keep the GPU busy."""
CORE_PASS_SECONDS = 1.4e-6
"""The overhead of one image's pass on a CPU, which determines the speed of a very small model.
The value lies between those measured for SSD-FL's MLP on an AMD EPYC and on a 2.0 GHz Xeon."""
TRANSFORMERS = {
    "vit_b32": (768, 32),
    "hf:google/vit-base-patch32-224-in21k": (768, 32),
    "timm:vit_tiny_patch16_224.augreg_in21k_ft_in1k": (192, 16),
    "deit_b16": (768, 16),
    "convit_base": (768, 16),
    "clip_b16": (768, 16),
    "hf:facebook/dinov2-small": (384, 14),
}
"""The width and the patch size of the transformers, which all have 12 blocks."""
RESNET_FLOPS = {"timm:resnet18": 3.6e9, "timm:resnet50": 8.2e9}
"""The operations in a forward pass of one image of the full size."""
FULL_IMAGE_SIZE = 224


@dataclass(frozen=True)
class Hardware:
    """The GPUs that will train or, without any, the CPU cores."""

    count: int
    is_gpu: bool

    @classmethod
    def at(cls, address: str, run: RunConfig) -> Hardware:
        """Inspect this machine or a cluster, including the nodes that its autoscaler may add."""
        if address == "local":
            nodes = [capacity.Machine(sessions.cpu_count(), sessions.local_gpus())]
        else:
            with sessions.session(address):
                nodes = capacity.possible_nodes(address)
        gpus = int(sum(node.gpus for node in nodes))
        # `gpu_share` parses the setting, and returns 0 only if the run is told to use no GPU.
        if gpus and gpu_share(run.gpus_per_worker):
            return cls(gpus, is_gpu=True)
        return cls(max(1, int(sum(node.cpus for node in nodes))), is_gpu=False)

    def __str__(self) -> str:
        unit = "GPU" if self.is_gpu else "CPU core"
        return f"1 {unit}" if self.count == 1 else f"{self.count} {unit}s"

    @property
    def assumption(self) -> str:
        """A phrase that states the assumed speed, to print beside an estimate."""
        speed = f"{GPU_FLOPS / 1e12:g} TFLOPS" if self.is_gpu else f"{CORE_FLOPS / 1e9:g} GFLOPS"
        return f"assuming {speed} each"


def wall_seconds(runs: Sequence[RunConfig], hardware: Hardware, workers: int = 1) -> float | None:
    """Return the runs' wall time, or None if an override has chosen a model of unknown cost.

    `workers` is the number of processes among which a single run divides its clients.
    """
    if not all(map(forward_flops, runs)):
        return None
    durations = [run_seconds(run, hardware.is_gpu) for run in runs]
    # Runs share the hardware evenly, but the sweep cannot end before its longest run does.
    longest = max(durations, default=0.0) / max(workers, 1)
    return max(sum(durations) / hardware.count, longest)


def forward_flops(run: RunConfig) -> float:
    """Return the operations in a forward pass of one image, or 0 for an unknown model."""
    model = run.backbone
    side, channels = image_shape(run)
    if isinstance(model, MLP):
        return 2 * side**2 * channels * model.width
    if isinstance(model, CNN):
        widths = [int(width) for width in model.channels.split("-")]
        shapes = parameter_shapes(side, channels, widths, 1)
        input_sides = (side, *pooled_sides(side, len(widths) - 1))
        return sum(
            2 * math.prod(shapes[f"conv{layer}.weight"]) * input_side**2
            for layer, input_side in enumerate(input_sides, 1)
        )

    side = getattr(model, "image_size", 0) or FULL_IMAGE_SIZE
    if model.display_name in TRANSFORMERS:
        width, patch = TRANSFORMERS[model.display_name]
        tokens = (side // patch) ** 2 + 1 + (run.prompts.count if run.prompts else 0)
        per_block = 24 * tokens * width**2 + 4 * tokens**2 * width
        return 12 * per_block
    return RESNET_FLOPS.get(model.display_name, 0) * (side / FULL_IMAGE_SIZE) ** 2


def image_shape(run: RunConfig) -> tuple[int, int]:
    """Return the side length and the number of channels of a built-in dataset's images."""
    side, channels = (28, 1) if run.data.name in ("mnist", "fmnist", "fashion") else (32, 3)
    return run.data.image_size or side, channels


def training_passes(run: RunConfig) -> float:
    """Return the cost of a run's training, in forward passes of one image.

    The gradient of one sample costs three passes: the forward pass itself, one pass for the
    activations' gradients, and one for the weights' gradients. A frozen model needs only the first
    two of them.
    """
    if not run.rounds:  # Clustering takes two gradients on a sample of each client's images.
        return 2 * 3 * min(GRADIENT_SAMPLES * run.data.clients, training_size(run))
    gradients = gradient_count(run)  # This counts per-sample gradients over all rounds.
    # `held` is the number of prompts per client. Prompt tuning keeps the model frozen.
    if run.prompts and run.prompts.held:
        passes = 2.0 * gradients
        if run.head.from_statistics:  # A closed-form classifier needs the features of all samples.
            passes += training_size(run)
        return passes
    # Without gradients, or with only a trained head, the features are computed once.
    trains_features = gradients and getattr(run.backbone, "train", "") != "head"
    passes = 3.0 * gradients if trains_features else training_size(run)
    if isinstance(run.merge, Distilled):  # `run.merge` is the aggregation rule.
        passes += _distillation_passes(run, run.merge)
    return passes


def _distillation_passes(run: RunConfig, merge: Distilled) -> float:
    """Return the server's cost of distilling the clients' models, the teachers, into a student."""
    # In each epoch, the server trains an image generator for `generator_steps` steps, adds one
    # batch of its images to the student's data, and trains the student on all batches so far. The
    # student thus takes 1, 2, … steps in successive epochs, or about `epochs / 2` on average.
    mean_student_steps = merge.epochs / 2
    if merge.student_steps:  # This setting limits the steps of each epoch.
        mean_student_steps = min(mean_student_steps, merge.student_steps)
    steps = merge.epochs * (merge.generator_steps + mean_student_steps)
    # Every step is counted as 2 passes for each frozen teacher and 3 for the student.
    passes_per_image = 2 * run.data.clients + 3
    return steps * run.local.batch_size * passes_per_image


def evaluation_passes(run: RunConfig) -> float:
    """Return the number of forward passes with which a run evaluates its models."""
    if not run.rounds:
        return 0
    data = run.data
    test_images = split_size(run, train=False)

    # The final evaluation uses the whole test set. The earlier ones, every `eval_every` rounds, use
    # only `eval_size` images unless that setting is 0.
    earlier_evaluations = (run.rounds - 1) // run.eval_every
    earlier_images = data.eval_size or test_images
    models = 1
    if run.graph:
        # In gossip, each client has its own model. Their average is evaluated too.
        models = len(evaluated_clients(run)) + 1
    return models * (test_images + earlier_evaluations * earlier_images)


def run_seconds(run: RunConfig, is_gpu: bool) -> float:
    """Return the duration of a run on a single GPU or CPU core."""
    passes = training_passes(run) + evaluation_passes(run)
    operations = passes * forward_flops(run)
    if not is_gpu:
        return operations / CORE_FLOPS + passes * CORE_PASS_SECONDS
    steps = gradient_count(run) / run.local.batch_size if run.trains else 0
    return max(operations / GPU_FLOPS, steps * GPU_STEP_SECONDS)
