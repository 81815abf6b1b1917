"""DENSE: the server distills the client models into one model, using generated images.

Zhang et al. 2022, DENSE: Data-Free One-Shot Federated Learning, arXiv:2112.12371. Details that the
paper omits follow the authors' experiments: each epoch trains a new generator jointly with its
noise and keeps the images of its best step, and the student trains on all images so far.

`distil` is the entry point. `cnn` is the architecture, and `payload` has the client models'
parameters. `cnn.logits` returns (models, images, classes), so `[0]` selects the single student.
`CLASSES.losses` is the per-sample cross-entropy.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from fedscale.core import seeds
from fedscale.core.payload import Payload
from fedscale.local.optimizers import SGD, Adam
from fedscale.models.builtin.convnet import initial_weights
from fedscale.models.fast.vmap import VmapPasses
from fedscale.models.full.stacked import Stacked, fast_passes
from fedscale.tasks.classification import CLASSES

Params = dict[str, Tensor]
"""Model parameters by name; client parameters have a leading client axis."""

DistillationBatches = Iterable[tuple[Tensor, Tensor]]
"""Batches of images with the teacher ensemble's logits."""
Boost = Callable[..., tuple[Tensor, DistillationBatches]]
"""Co-Boosting's step, which returns new ensemble weights and the batches to distill on."""

NOISE_DIM = 256
"""Dimension of the generator's noise input (nz in the paper)."""

TEMPERATURE = 20.0
GENERATOR_LR = 1e-3
GENERATOR_BETAS = (0.5, 0.999)
MOMENTUM = 0.9

WEIGHTS, SAMPLES, ORDER, DIRECTIONS = range(4)
"""IDs of each server epoch's independent random streams: for the generator's initial weights, its
noise and labels, the order of the student's batches, and Co-Boosting's perturbations."""


class Cnn:
    """The architecture that the clients and the student share, which `learner` runs."""

    dtype = torch.float32

    def __init__(self, learner: Stacked) -> None:
        self._learner = learner
        self._passes = fast_passes(learner) or VmapPasses(learner)
        self.device = learner.device
        self.num_classes = learner.classes
        self.channels, self.image_size, _ = learner._input_transform.shape

    def initial(self, clients: Sequence[int], *, seed: int) -> Payload:
        """Return the weights from which clients start if they share their initialization."""
        return initial_weights(self._learner, clients, seed, init="shared")

    def logits(self, models: Params, images: Tensor) -> Tensor:
        """Return logits that are differentiable in the models' parameters and in the images."""
        return self._passes.shared_logits(Payload(models), images)


def distil(
    cnn: Cnn,
    payload: Params,
    samples: Sequence[int],
    *,
    epochs: int,
    lr: float,
    batch: int,
    seed: int,
    generator_steps: int = 30,
    generator_width: int = 64,
    student_steps: int = 0,
    temperature: float = TEMPERATURE,
    boost: Boost | None = None,
) -> Params:
    """Distill the client models into one student model without real data.

    Args:
        cnn: the architecture of the clients and the student.
        payload: the clients' parameters, with a leading axis of size C.
        samples: (C,) the clients' sample counts; empty clients are excluded from the ensemble.
        epochs: the number of generators; after each, the student trains on all images so far.
        lr: the student's learning rate.
        batch: the batch size of the generator and the student, at least 2.
        seed: the run's seed; the student uses the initialization of client 0.
        generator_steps: the number of Adam steps per generator.
        generator_width: the number of channels in the generator's last hidden layer.
        student_steps: the maximum number of student steps per epoch; 0 = a full pass.
        temperature: the distillation temperature.
        boost: Co-Boosting's update of the ensemble weights and batches, which also makes the
            generator favor hard samples; None = plain DENSE.

    Returns:
        The student's parameters, with a leading axis of size 1.
    """
    teachers, teacher_weights = select_teachers(payload, samples)
    student = cnn.initial([0], seed=seed)
    momentum_buffers = SGD(momentum=MOMENTUM).init(student)
    is_boosted = boost is not None
    all_images: list[Tensor] = []
    # DENSE stores the teacher's logits for each image. Co-Boosting stores the labels instead and
    # lets `boost` compute the logits, because they change with the ensemble weights.
    all_targets: list[Tensor] = []
    for epoch in range(epochs):
        images, labels = synthesise(
            cnn,
            teachers,
            teacher_weights,
            student,
            steps=generator_steps,
            width=generator_width,
            batch=batch,
            seed=seed,
            epoch=epoch,
            hard=is_boosted,
        )
        all_images.append(images)
        with torch.no_grad():
            all_targets.append(
                labels if boost else ensemble(cnn, teachers, images, teacher_weights)
            )
        x = torch.cat(all_images)
        y = torch.cat(all_targets)
        index_batches = shuffle_batches(len(x), batch, student_steps, seed=seed, epoch=epoch)
        teacher_batches: DistillationBatches
        if boost:
            teacher_weights, teacher_batches = boost(
                cnn, teachers, teacher_weights, x, y, index_batches, seed=seed, epoch=epoch
            )
        else:
            teacher_batches = ((x[indices], y[indices]) for indices in index_batches)
        train_student(
            cnn, student, momentum_buffers, teacher_batches, lr=lr, temperature=temperature
        )
    return student


def select_teachers(payload: Params, samples: Sequence[int]) -> tuple[Params, Tensor]:
    """Choose the teachers for distillation: the models of all clients that have training data.

    Return their parameters and their ensemble weights, which are all equal.
    """
    clients = [client for client, count in enumerate(samples) if count > 0]
    chosen = {name: value[clients] for name, value in payload.items()}
    return chosen, torch.full_like(chosen["head.bias"][:, 0], 1 / len(clients))


def synthesise(
    cnn: Cnn,
    payload: Params,
    weights: Tensor,
    student: Params,
    *,
    steps: int,
    width: int,
    batch: int,
    seed: int,
    epoch: int,
    hard: bool = False,
) -> tuple[Tensor, Tensor]:
    """Train a new generator and return one batch of synthetic (images, labels) for distillation.

    The labels are drawn uniformly. Adam optimizes both the generator and its input noise, and the
    images of the step with the lowest `generator_loss` are returned.
    """
    generator = draw_generator(cnn, width, seeds.stream(seed, "generator", epoch, WEIGHTS))
    rng = seeds.stream(seed, "generator", epoch, SAMPLES)
    noise = torch.tensor(
        rng.standard_normal((batch, NOISE_DIM)), dtype=cnn.dtype, device=cnn.device
    )
    labels = torch.tensor(rng.integers(cnn.num_classes, size=batch), device=cnn.device)
    optimized = {**generator, "noise": noise}
    # This optimizer is functional: `init` returns its state, and `update` works in place, given a
    # learning rate per tensor and the step number.
    optimizer = Adam(beta1=GENERATOR_BETAS[0], beta2=GENERATOR_BETAS[1])
    adam_state = optimizer.init(optimized)
    learning_rates = dict.fromkeys(optimized, GENERATOR_LR)
    best_images = torch.empty(0)
    lowest_loss = float("inf")
    for step in range(steps):
        trainable = {name: value.requires_grad_() for name, value in optimized.items()}
        images = generate(trainable, trainable["noise"], cnn)
        teacher_logits = ensemble(cnn, payload, images, weights)
        loss = generator_loss(teacher_logits, cnn.logits(student, images)[0], labels, hard)
        grads = torch.autograd.grad(loss, list(trainable.values()))
        if step == 0 or float(loss.detach()) < lowest_loss:
            best_images = images.detach()
            lowest_loss = float(loss.detach())
        with torch.no_grad():
            optimizer.update(
                optimized,
                dict(zip(optimized, grads, strict=True)),
                adam_state,
                learning_rates,
                step + 1,
            )
    return best_images.contiguous(), labels


def draw_generator(cnn: Cnn, width: int, rng: np.random.Generator) -> Params:
    """Return random initial parameters for the image generator of data-free distillation.

    A linear layer produces 2·width feature maps at a quarter of the image size. Three 3×3
    convolutions map them to 2·width, width and finally the image's channels. Weights are drawn from
    N(0, 0.02²) and BatchNorm scales from N(1, 0.02²); biases are zero.
    """
    quarter = -(-cnn.image_size // 4)  # The division rounds up.
    shapes: dict[str, tuple[int, ...]] = {
        "input.weight": (2 * width * quarter**2, NOISE_DIM),
        "norm1.weight": (2 * width,),
        "conv1.weight": (2 * width, 2 * width, 3, 3),
        "norm2.weight": (2 * width,),
        "conv2.weight": (width, 2 * width, 3, 3),
        "norm3.weight": (width,),
        "conv3.weight": (cnn.channels, width, 3, 3),
    }
    generator: Params = {}
    for name, shape in shapes.items():
        values = rng.normal(1.0 if name.startswith("norm") else 0.0, 0.02, shape)
        generator[name] = torch.tensor(values, dtype=cnn.dtype, device=cnn.device)
        bias = torch.zeros(shape[0], dtype=cnn.dtype, device=cnn.device)
        generator[name.replace("weight", "bias")] = bias
    return generator


def generate(generator: Params, z: Tensor, cnn: Cnn) -> Tensor:
    """Generate one synthetic image, with values from −1 to 1, for each noise vector in `z`.

    The images have the input shape of `cnn`. The generator uses batch normalization, so `z` should
    have at least two rows.
    """
    quarter = -(-cnn.image_size // 4)  # Both divisions round up.
    half = -(-cnn.image_size // 2)
    x = F.linear(z, generator["input.weight"], generator["input.bias"])
    x = _norm(x.view(len(z), -1, quarter, quarter), generator, "norm1")
    x = _conv(F.interpolate(x, size=(half, half)), generator, "conv1")
    x = F.leaky_relu(_norm(x, generator, "norm2"), 0.2)
    x = _conv(F.interpolate(x, size=(cnn.image_size, cnn.image_size)), generator, "conv2")
    x = F.leaky_relu(_norm(x, generator, "norm3"), 0.2)
    return torch.tanh(_conv(x, generator, "conv3"))


def _conv(x: Tensor, generator: Params, name: str) -> Tensor:
    x = x.contiguous(memory_format=torch.channels_last)
    return F.conv2d(x, generator[f"{name}.weight"], generator[f"{name}.bias"], padding=1)


def _norm(x: Tensor, generator: Params, name: str) -> Tensor:
    scale = generator[f"{name}.weight"]
    shift = generator[f"{name}.bias"]
    return F.batch_norm(x, None, None, scale, shift, training=True)


def ensemble(cnn: Cnn, payload: Params, images: Tensor, weights: Tensor) -> Tensor:
    """Return the weighted mean of the client models' logits for `images`, as (images, classes)."""
    return weighted_mean(cnn.logits(payload, images), weights)


def weighted_mean(logits: Tensor, weights: Tensor) -> Tensor:
    """Average (clients, images, classes) logits over the clients, with weights of any sum."""
    # In float32, ten weights of 0.1 would not sum to exactly 1.
    total = weights.sum(dtype=torch.float64)
    return torch.einsum("c,cbk->bk", weights, logits) / total


def generator_loss(teacher: Tensor, student: Tensor, labels: Tensor, hard: bool = False) -> Tensor:
    """Return the loss that trains the image generator in data-free distillation (DENSE).

    It is the teacher's cross-entropy on the target labels, minus the KL divergence between teacher
    and student on the images for which they predict different classes.

    The paper's BatchNorm term is omitted because the client models have no BatchNorm layers.

    Args:
        teacher: logits of the ensemble.
        student: logits of the student.
        labels: (B,) the target classes of the generated images.
        hard: whether to weight each image's cross-entropy by its difficulty, as in Co-Boosting.
            The difficulty is 1 minus the teacher's probability of the label.
    """
    cross_entropy = CLASSES.losses(teacher, labels)
    if hard:
        difficulty = (1 - teacher.softmax(1).gather(1, labels[:, None])[:, 0]).detach()
        cross_entropy = cross_entropy * difficulty
    divergence = F.kl_div(
        student.log_softmax(1), teacher.log_softmax(1), reduction="none", log_target=True
    )
    predictions_differ = student.argmax(1) != teacher.argmax(1)
    return cross_entropy.mean() - (predictions_differ * divergence.sum(1)).mean()


def shuffle_batches(total: int, batch: int, limit: int, *, seed: int, epoch: int) -> list[Tensor]:
    """Shuffle `total` sample indices and split them into mini-batches of size `batch`.

    At most `limit` batches are returned; 0 means no limit.
    """
    order = torch.from_numpy(seeds.stream(seed, "generator", epoch, ORDER).permutation(total))
    batches = list(order.split(batch))
    return batches[:limit] if limit else batches


def train_student(
    cnn: Cnn,
    student: Params,
    moments: Payload,
    lessons: DistillationBatches,
    *,
    lr: float,
    temperature: float,
) -> None:
    """Train the student model in place, with one SGD step per (images, teacher logits) batch."""
    optimizer = SGD(momentum=MOMENTUM)
    learning_rates = dict.fromkeys(student, lr)
    for images, teacher_logits in lessons:
        params = {name: value.detach().requires_grad_() for name, value in student.items()}
        loss = distillation_loss(cnn.logits(params, images)[0], teacher_logits, temperature)
        grads = torch.autograd.grad(loss, list(params.values()))
        # `moments` holds the momentum buffers. SGD does not use the last argument, the step number.
        optimizer.update(
            student, dict(zip(student, grads, strict=True)), moments, learning_rates, 1
        )


def distillation_loss(student: Tensor, teacher: Tensor, temperature: float) -> Tensor:
    """Return the KL divergence between the teacher's and the student's softened predictions.

    Both sets of logits are divided by `temperature`, and the loss is multiplied by its square.
    """
    s, t = ((logits / temperature).log_softmax(1) for logits in (student, teacher))
    return temperature**2 * F.kl_div(s, t, reduction="batchmean", log_target=True)
