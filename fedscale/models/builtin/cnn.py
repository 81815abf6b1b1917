"""The CNN of the SSD-FL paper, trained for many clients at once with grouped convolutions.

It has 3×3 convolutions (32, 64, 128, 128 and 256 channels, padding 1) with ReLU, and a linear head.
Each convolution is followed by 2×2 max pooling while that leaves at least 2×2 pixels:
28 → 14 → 7 → 3 and 32 → 16 → 8 → 4 → 2. On a single pixel, eight of a kernel's nine weights would
see only padding.

Each client is one convolution group. The layout is channels-last, the only one for which PyTorch
vectorizes pooling on CPUs. benchmarks/cnn_cohort.py compares this with vmap and a loop.

`Cnn` is a `Learner`, the interface through which a run computes gradients and predictions. With a
`plain_reason`, training and evaluation take the plain path instead: one client at a time on an
ordinary module.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Literal

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from fedscale.core import seeds
from fedscale.core.containers.slicing import batch_slices
from fedscale.core.payload import Outputs, Payload
from fedscale.models.builtin.cnn_sizes import parameter_shapes, pooled_sides
from fedscale.models.builtin.convnet import CNNModules
from fedscale.models.client_axis import apply_heads
from fedscale.models.fast import choice, convolutions, operators
from fedscale.models.full.plain import ConvNetPath
from fedscale.models.learner import Learner
from fedscale.models.memory import pass_size
from fedscale.models.passes import (
    CLIENTS_PER_PASS,
    AdjacentBatches,
    group_adjacent_batches,
    parallel_map,
)
from fedscale.models.plain_path import PlainPath
from fedscale.models.resizing import resize_images
from fedscale.tasks.base import Task
from fedscale.tasks.classification import CLASSES

CHUNK_VALUES = {"cpu": 2**20, "cuda": 2**28}
"""Maximum activations of the first convolution per forward pass.

The CPU value was tuned with benchmarks/cnn_cohort.py; the CUDA value limits a pass to a few GB.
"""
_WHOLE_BATCH_FACTOR = 2
"""On a CPU, one client's batch may exceed that limit by this factor before it is split.

Every further pass reorders the weights and adds to their gradients, which outweighs cache misses.
"""


@dataclass(frozen=True)
class Cnn(Learner):
    """Computes outputs and gradients of the built-in CNN for many clients at once.

    It stores no weights. The `payload` argument of its methods maps parameter names, such as
    `conv1.weight` and `head.bias`, to tensors with a leading client axis. A client's results never
    depend on another client's parameters or images.

    Attributes:
        num_classes: the number of outputs.
        image_size: the side length to which images are resized.
        channels: input channels, 3 or 1; with 1, the RGB channels are averaged.
        widths: the output channels of each convolution.
        device: the device of payloads and gradients.
        dtype: the dtype of payloads and images, float32 or float64.
        half: whether convolutions run in bfloat16; parameters and sums stay in `dtype`.
        task: defines the loss and the score.
        plain_reason: why the model takes the plain path, or "" if it does not. That path serves
            `gradients`, the training loop and the inherited `evaluate`. `outputs` and `logits`
            always use grouped convolutions.
    """

    num_classes: int
    image_size: int = 32
    channels: int = 3
    widths: tuple[int, ...] = (32, 64, 128, 128, 256)
    device: torch.device = torch.device("cpu")  # noqa: RUF009
    dtype: torch.dtype = torch.float32
    half: bool = False
    task: Task = CLASSES
    plain_reason: str = ""
    _conv_gain: float = 1.0
    """The factor on the convolutions' initial weights."""

    @cached_property
    def _plain(self) -> PlainPath | None:
        """The plain path or None, which the training loop and `Learner.evaluate` also read."""
        return ConvNetPath(self) if self.plain_reason else None

    def _describe_path(self) -> str:
        """Return how clients are trained and why, which `--dry-run` prints."""
        if self.plain_reason:
            return f"plain module ({self.plain_reason})"
        return "fast path with grouped convolutions (the model is built in)"

    def _faster_operators(
        self, batch_size: int, *, in_hook: bool = False
    ) -> operators.Replacements:
        if self.device.type != "cpu" or self.plain_reason:
            return operators.NONE
        # No layers are given, because a client's rounding must not depend on who shares its pass.
        return choice.choose([], batch_size, bfloat16=self.half)

    @property
    def sides(self) -> tuple[int, ...]:
        """The side length of the feature map after each convolution and its pooling."""
        return pooled_sides(self.image_size, len(self.widths))

    @property
    def shapes(self) -> dict[str, tuple[int, ...]]:
        """The shape of each weight and bias of one client's CNN, by name, in layer order."""
        return parameter_shapes(self.image_size, self.channels, self.widths, self.num_classes)

    @property
    def width(self) -> int:
        """The number of features per sample that enter the output layer."""
        return self.shapes["head.weight"][1]

    @torch.no_grad()
    def inputs(self, images: np.ndarray, *, batch: int = 4096) -> Tensor:
        """Convert uint8 RGB images to a channels-first float tensor with values from −1 to 1.

        Images are resized to the CNN's input size if necessary, `batch` images at a time.
        """
        size = (self.image_size, self.image_size)
        scaled = torch.empty(
            len(images), self.channels, *size, dtype=self.dtype, device=self.device
        )

        def to_floats(pixels: Tensor) -> Tensor:
            x = pixels.to(self.dtype)
            return x if self.channels == 3 else x.mean(dim=1, keepdim=True)

        for rows in batch_slices(len(images), batch):
            x = torch.tensor(images[rows]).permute(0, 3, 1, 2)
            x = resize_images(x, size, "bilinear", self.device, to_floats)
            scaled[rows] = x / 127.5 - 1
        return scaled

    def _keeps_pixels(self, images: np.ndarray) -> bool:
        """Return whether `inputs` leaves these images at their size.

        Data augmentation asks this, because it may then crop and flip the cached result of `inputs`
        instead of preprocessing the original images again in every step.
        """
        return images.shape[1:3] == (self.image_size, self.image_size)

    def initial(
        self, clients: Sequence[int], *, seed: int, init: Literal["shared", "per_client"] = "shared"
    ) -> Payload:
        """Return random initial CNN weights, stacked with one row per client ID in `clients`.

        Values are uniform within ±1/√fan_in, as in PyTorch, unless `backbone.conv_init` widens that
        range for the convolutions. With init="shared", all clients get the same weights.
        """
        draws = [
            self._random_weights(rng)
            for rng in seeds.initialization_streams(seed, "weights", clients, init)
        ]
        payload = Payload()
        for name, shape in self.shapes.items():
            stacked = np.array([draw[name] for draw in draws]).reshape(len(draws), *shape)
            payload[name] = torch.tensor(stacked, dtype=self.dtype, device=self.device)
        return payload

    def _random_weights(self, rng: np.random.Generator) -> dict[str, np.ndarray]:
        draw: dict[str, np.ndarray] = {}
        for name, shape in self.shapes.items():
            if name.endswith("weight"):  # A bias follows its weight, and has the same bound.
                fan_in = float(np.prod(shape[1:]))
                bound = fan_in**-0.5
            draw[name] = rng.uniform(-bound, bound, shape)
            is_kernel = len(shape) == 4
            if is_kernel:
                draw[name] *= self._conv_gain
        return draw

    def logits(self, payload: Mapping[str, Tensor], images: Tensor) -> Tensor:
        """Return logits (clients, batch, classes) from the stacked parameters in `payload`.

        `images` has one batch per client, or a single batch that all clients share.
        """
        return self.outputs(payload, images).logits

    def outputs(
        self, payload: Mapping[str, Tensor], images: Tensor, training: bool = False
    ) -> Outputs:
        """Run every client's CNN; return the logits and the features that enter the classifier.

        Both have shape (clients, batch, …) and are differentiable in the parameters and images.

        Args:
            payload: the clients' stacked parameters.
            images: (clients, batch, channels, height, width), or one batch that all clients share.
            training: ignored; the model has no dropout or BatchNorm.
        """
        num_clients = len(payload["head.bias"])
        # The clients lie side by side: (batch, clients · channels, height, width).
        if images.ndim == 4:  # one batch that all clients share
            x = images.repeat(1, num_clients, 1, 1)
        else:
            x = images.transpose(0, 1).flatten(1, 2)
        if self.half:
            x = x.to(torch.bfloat16)
        for layer, side in enumerate(self.sides, 1):
            weight = payload[f"conv{layer}.weight"].flatten(0, 1).to(x.dtype)
            bias = payload[f"conv{layer}.bias"].flatten().to(x.dtype)
            if layer == 1 and num_clients == 1 and x.device.type == "cpu" and not self.half:
                x = self._first_conv_of_one_client(x, weight, bias)
            else:
                x = _conv(x, weight, bias, groups=num_clients)
            # Single-channel inputs have an ambiguous layout and may yield channels-first output.
            x = x.contiguous(memory_format=torch.channels_last)
            # Pooling first gives the same result and leaves ReLU a quarter of the work.
            if side != x.shape[2]:
                x = _max_pool(x)
            x = F.relu(x)
        features = x.to(self.dtype).unflatten(1, (num_clients, -1)).transpose(0, 1).flatten(2)
        logits = apply_heads(payload, features)
        return Outputs(logits, features)

    def _first_conv_of_one_client(self, x: Tensor, weight: Tensor, bias: Tensor) -> Tensor:
        could_share_pass = len(x) <= self._samples_per_pass()
        if could_share_pass:
            output: Tensor = _SingleClientConv.apply(x, weight, bias)
            return output
        # With one input channel, only the weight's strides can select a channels-last output.
        return _conv(x, weight.clone(memory_format=torch.channels_last), bias, groups=1)

    def gradients(
        self,
        payload: Payload,
        inputs: Tensor,
        labels: Tensor,
        counts: Sequence[int],
        *,
        pad: int | None = None,
        chunk: int | None = None,
    ) -> tuple[Payload, Tensor]:
        """Return each client's gradients and mean loss on its own mini-batch.

        `payload` holds the clients' stacked parameters. `inputs` and `labels` concatenate their
        batches, whose sizes are `counts`. A forward pass has at most `chunk` samples. Batches are
        never padded, so `pad` only tells the size of a full batch.
        """
        if self._plain:
            return self._plain.gradients(payload, inputs, labels, counts, chunk)
        grads = Payload({name: torch.zeros_like(value) for name, value in payload.items()})
        losses = torch.zeros(len(counts), dtype=self.dtype, device=inputs.device)

        def backward(batches: AdjacentBatches) -> tuple[slice, Payload, Tensor]:
            """Return a pass's clients, and its contribution to their gradients and mean losses."""
            clients = batches.clients
            params = Payload(
                {name: value[clients].detach().requires_grad_() for name, value in payload.items()}
            )
            images = inputs[batches.samples].unflatten(0, (-1, batches.samples_per_client))
            logits = self.logits(params, images)
            sample_losses = self.task.losses(logits.flatten(0, 1), labels[batches.samples])
            # Clients share a pass only if their batch sizes are equal. Dividing by the size of the
            # whole batch makes the parts of a split batch add up to its mean loss.
            batch_size = counts[clients.start]
            loss = sample_losses.view(-1, batches.samples_per_client).sum(1) / batch_size
            pass_grads = torch.autograd.grad(loss.sum(), list(params.values()))
            return clients, Payload(zip(params, pass_grads, strict=True)), loss.detach()

        passes = group_adjacent_batches(counts, chunk or self._samples_per_training_pass(pad))
        for clients, pass_grads, loss in parallel_map(backward, passes, self.device):
            for name, grad in pass_grads.items():
                grads[name][clients] += grad
            losses[clients] += loss
        return grads, losses

    def _module_factory(self, entries: Mapping[str, Tensor]) -> CNNModules:
        """Return the factory with which `Learner.modules` builds a client's `nn.Module`.

        The CNN's architecture is fixed, so it does not need the client's tensors, `entries`.
        """
        return CNNModules(self)

    def total(self, logits: Tensor, labels: Tensor) -> Tensor:
        """Return each client's loss summed over its batch, as a float64 tensor (clients,)."""
        return self.task.losses(logits, labels).double().sum(1)

    def scored_at_once(self, payload: Payload, inputs: Tensor) -> int:
        """Return the evaluation batch size for this device.

        `Learner.evaluate` runs `CLIENTS_PER_PASS` clients on the batch in one pass. Each client has
        its own activations, so they divide the limit of a pass among them.
        """
        return self._samples_per_pass() // CLIENTS_PER_PASS

    def clients_per_pass(self, clients: int, batch: Tensor) -> int:
        """Return how many clients share one forward pass; on a GPU, as many as fit into it."""
        if self.device.type == "cpu":
            return self.sharing
        return max(self.sharing, self._samples_per_pass() // max(1, len(batch)))

    def _samples_per_training_pass(self, batch_size: int | None) -> int:
        """Return the limit of a training pass, given the size of a full mini-batch."""
        limit = self._samples_per_pass()
        if self.device.type == "cpu" and batch_size and batch_size <= _WHOLE_BATCH_FACTOR * limit:
            return max(limit, batch_size)
        return limit

    def _samples_per_pass(self) -> int:
        """Return how many samples fit into one forward pass, counted over all of its clients."""
        max_activations = pass_size(
            CHUNK_VALUES.get(self.device.type, CHUNK_VALUES["cuda"]), self.device
        )
        if self.half:
            max_activations *= 2  # Twice as many bfloat16 values fit in the same memory.
        activations_per_sample = self.widths[0] * self.image_size**2
        return max(1, max_activations // activations_per_sample)


def _conv(x: Tensor, weight: Tensor, bias: Tensor, groups: int) -> Tensor:
    x = x.contiguous(memory_format=torch.channels_last)
    return F.conv2d(x, weight, bias, padding=1, groups=groups)


def _max_pool(x: Tensor) -> Tensor:
    pooled = convolutions.max_pool2d(x, 2)
    return F.max_pool2d(x, 2) if pooled is None else pooled


class _SingleClientConv(torch.autograd.Function):
    """The CNN's first convolution, used when a forward pass contains only one client.

    Its gradients have the same floating-point rounding as in a pass with several clients. With few
    channels and one group, oneDNN uses a different kernel for the weight gradient. A client's
    result would then depend on whether other clients share its pass.
    """

    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor, bias: Tensor) -> Tensor:
        ctx.save_for_backward(x, weight)
        return _conv(x, weight, bias, groups=1)

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor | None, ...]:
        x, weight = ctx.saved_tensors
        width, channels = weight.shape[:2]
        # Differentiate two copies of the client as two groups, and keep the first one's results.
        input_grad, weight_grad, bias_grad = torch.ops.aten.convolution_backward(
            grad_output=_doubled(grads[0]),
            input=_doubled(x),
            weight=weight.repeat(2, 1, 1, 1),
            bias_sizes=[2 * width],
            stride=[1, 1],
            padding=[1, 1],
            dilation=[1, 1],
            transposed=False,
            output_padding=[0, 0],
            groups=2,
            output_mask=list(ctx.needs_input_grad),
        )
        return (
            None if input_grad is None else input_grad[:, :channels],
            None if weight_grad is None else weight_grad[:width],
            None if bias_grad is None else bias_grad[:width],
        )


def _doubled(images: Tensor) -> Tensor:
    """Repeat the channels of a batch, in the channels-last layout."""
    return torch.cat([images, images], dim=1).contiguous(memory_format=torch.channels_last)
