"""Estimate the duration of runs by counting operations, without data or weights.

The numbers of gradients and forward passes follow from a run's settings. They are multiplied by the
operations that `model_cost` has counted, and divided by the speeds in `rates`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from fedscale.cluster import capacity, sessions
from fedscale.config import RunConfig, gpu_share
from fedscale.engine.problems import evaluated_clients
from fedscale.merge.distilled import Distilled
from fedscale.regimes.ssdfl.formation import GRADIENT_SAMPLES
from fedscale.sweep.estimates import model_cost, rates
from fedscale.sweep.estimates.sample_counts import gradient_count, split_size, training_size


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
        if self.is_gpu:
            return f"assuming {rates.GPU_FLOPS / 1e12:g} TFLOPS each"
        return f"assuming {rates.CORE_FLOPS / 1e9:g} GFLOPS each"


def wall_seconds(runs: Sequence[RunConfig], hardware: Hardware, workers: int = 1) -> float | None:
    """Return the runs' wall time, or None if one of their models cannot be built.

    `workers` is the number of processes among which a single run divides its clients.
    """
    if not all(map(model_cost.of, runs)):
        return None
    durations = [run_seconds(run, hardware.is_gpu) for run in runs]
    # Runs share the hardware evenly, but the sweep cannot end before its longest run does.
    longest = max(durations, default=0.0) / max(workers, 1)
    return max(sum(durations) / hardware.count, longest)


def training_passes(run: RunConfig) -> float:
    """Return roughly the cost of a run's training, in forward passes of one sample.

    The gradient of one sample costs three passes: the forward pass itself, one pass for the
    activations' gradients, and one for the weights' gradients. A frozen model needs only the first
    two of them.
    """
    passes_per_gradient = 2 if run.backbone.frozen else 3
    return passes_per_gradient * _gradients(run) + _other_training_passes(run)


def _gradients(run: RunConfig) -> float:
    """Return the number of per-sample gradients over all rounds."""
    if not run.rounds:  # Clustering takes two gradients on a sample of each client's images.
        return 2 * min(GRADIENT_SAMPLES * run.data.clients, training_size(run))
    return gradient_count(run)


def _other_training_passes(run: RunConfig) -> float:
    """Return the forward passes of a closed-form classifier and of distillation."""
    passes = training_size(run) if run.head.from_statistics else 0.0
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
    """Return the duration of a run on a single GPU or CPU core. Its model's cost must be known."""
    cost = model_cost.of(run)
    assert cost is not None
    num_samples = training_size(run) + split_size(run, train=False)
    forward_passes = _other_training_passes(run) + evaluation_passes(run)
    operations = num_samples * cost.preparation_flops
    operations += _gradients(run) * cost.gradient_flops + forward_passes * cost.forward_flops
    if not is_gpu:
        passes = training_passes(run) + evaluation_passes(run)
        return operations / rates.CORE_FLOPS + passes * rates.CORE_PASS_SECONDS
    steps = gradient_count(run) / run.local.batch_size if run.trains else 0
    return max(operations / rates.GPU_FLOPS, steps * rates.GPU_STEP_SECONDS)
