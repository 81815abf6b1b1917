"""The CNN of the SSD-FL paper, which `backbone.name=cnn` selects.

It has 3×3 convolutions (32, 64, 128, 128 and 256 channels, padding 1) with ReLU, and a linear head.
Each convolution is followed by 2×2 max pooling while that leaves at least 2×2 pixels:
28 → 14 → 7 → 3 and 32 → 16 → 8 → 4 → 2. On a single pixel, eight of a kernel's nine weights would
see only padding.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import TYPE_CHECKING, Any, ClassVar, Literal

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from fedscale.core import seeds
from fedscale.core.payload import Payload
from fedscale.models.base import Weights
from fedscale.models.builtin.cnn_sizes import MIN_POOLED_SIDE, pooled_sides
from fedscale.models.full.custom import ModuleBackbone
from fedscale.models.full.preprocessing import FALLBACK_IMAGE_SIZE, InputTransform
from fedscale.models.modules import check_arguments

if TYPE_CHECKING:
    from fedscale.data.catalogue import Dataset


class ConvNet(nn.Module):
    """The layers `conv1`, `conv2`, … with ReLU and pooling, and `head`."""

    def __init__(self, channels: int, side: int, widths: Sequence[int], num_classes: int) -> None:
        """Create the layers for square images, with `widths` as the convolutions' outputs."""
        super().__init__()
        for index, (inputs, outputs) in enumerate(pairwise([channels, *widths]), 1):
            self.add_module(f"conv{index}", nn.Conv2d(inputs, outputs, kernel_size=3, padding=1))
        self.depth = len(widths)
        last_side = pooled_sides(side, len(widths))[-1]
        self.head = nn.Linear(widths[-1] * last_side**2, num_classes)

    def forward(self, x: Tensor) -> Tensor:
        """Return the logits (batch, classes) of images (batch, channels, height, width)."""
        for index in range(1, self.depth + 1):
            x = getattr(self, f"conv{index}")(x)
            # Pooling first gives the same result and leaves ReLU a quarter of the work.
            if x.shape[2] >= MIN_POOLED_SIDE:
                x = F.max_pool2d(x, 2)
            x = F.relu(x)
        logits: Tensor = self.head(x.flatten(1))
        return logits


class ConvNetSource(ModuleBackbone):
    """Builds the modules of the backbone `CNN`, whose own settings must stay as they are stored."""

    pure: ClassVar[bool] = True
    _body_prefix: ClassVar[str] = ""

    widths: tuple[int, ...]
    conv_gain: float
    """The factor on the convolutions' initial weights."""

    @property
    def display_name(self) -> str:
        """The model's name in messages."""
        return "cnn"

    def _input_transform(self, dataset: Dataset, grey: bool) -> InputTransform:
        """Keep the size of training images that are all squares of one size, or else use 32."""
        # `images` has one array (samples, height, width, 3) per source dataset.
        sizes = {images.shape[1:3] for images in dataset.train.images}
        height, width = next(iter(sizes))
        size = (height, width) if len(sizes) == 1 and height == width else FALLBACK_IMAGE_SIZE
        test_sizes = {images.shape[1:3] for images in dataset.test.images}
        return InputTransform(
            shape=(1 if grey else 3, *size),
            has_images=True,
            mixed=len(sizes | test_sizes) > 1,
            averages_channels=grey,
        )

    def build(self, shape: tuple[int, ...], classes: int, weights: Weights) -> nn.Module:
        """Build the model, with weights from PyTorch's global generator."""
        channels, side, _ = shape
        module = ConvNet(channels, side, self.widths, classes)
        for layer in module.children():
            if isinstance(layer, nn.Conv2d):
                layer.weight.data *= self.conv_gain
        return module

    def with_arguments(self, arguments: Mapping[str, Any]) -> ModuleBackbone:
        """Return the source of a CNN with other numbers of channels.

        `channels="16-32"` gives the layers' output channels, and replaces `backbone.channels`.
        `width=24` is an upper limit for each layer, which would turn 16-32 into 16-24.
        """
        check_arguments(arguments, ("width", "channels"), "the model cnn")
        widths: Sequence[int] = self.widths
        if "channels" in arguments:
            widths = [int(word) for word in str(arguments["channels"]).split("-")]
        limit = arguments.get("width", max(widths))
        if not isinstance(limit, int) or limit < 1:
            raise ValueError(f"new_model(width={limit!r}): the width must be a positive integer")
        return self.model_copy(update={"widths": tuple(min(width, limit) for width in widths)})


def initial_weights(
    learner: Any, clients: Sequence[int], seed: int, init: Literal["shared", "per_client"]
) -> Payload:
    """Return the initial weights of the CNN that `learner` trains, with one row per client.

    Values are uniform within ±1/√fan_in, as in PyTorch, unless `backbone.conv_init` widens that
    range for the convolutions. With init="shared", all clients get the same weights.
    """
    rngs = seeds.initialization_streams(seed, "weights", clients, init)
    payload = Payload()
    for path, layer in learner.network.module.named_children():
        bound = math.prod(layer.weight.shape[1:]) ** -0.5
        gain = learner._backbone.conv_gain if isinstance(layer, nn.Conv2d) else 1.0
        for name, factor in (("weight", gain), ("bias", 1.0)):
            shape = getattr(layer, name).shape
            rows = np.array([factor * rng.uniform(-bound, bound, shape) for rng in rngs])
            stacked = torch.tensor(rows, dtype=torch.float32, device=learner.device)
            payload[f"{path}.{name}"] = stacked.view(len(rngs), *shape)
    return payload
