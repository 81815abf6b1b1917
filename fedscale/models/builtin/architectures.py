"""The models of the standard benchmarks, as plain PyTorch modules for images of any size."""

from __future__ import annotations

import math
from collections.abc import Sequence

from torch import Tensor, nn

from fedscale.models.full.errors import UnsupportedModelError

Shape = Sequence[int]
"""The shape of one sample: (channels, height, width) for images."""


def _flat_size(channels: int, shape: Shape, trims: Sequence[int]) -> int:
    """Count the features after stages that each convolve and then pool 2 × 2.

    `trims` has the pixels that each stage's convolutions remove from the height and the width.
    """
    sides = list(shape[1:])
    for removed in trims:
        sides = [(side - removed) // 2 for side in sides]
    if min(sides) < 1:
        raise UnsupportedModelError(
            f"images of {shape[1]} × {shape[2]} pixels are too small for this model; set "
            "data.image_size=28, for example"
        )
    return channels * math.prod(sides)


def two_nn(flatten: nn.Module, shape: Shape, classes: int, width: int) -> nn.Module:
    """Return a perceptron with two hidden layers."""
    return nn.Sequential(
        flatten,
        nn.Linear(math.prod(shape), width),
        nn.ReLU(),
        nn.Linear(width, width),
        nn.ReLU(),
        nn.Linear(width, classes),
    )


def fedavg_cnn(shape: Shape, classes: int, width: int, padding: bool) -> nn.Module:
    """Return two 5 × 5 convolutions with pooling, followed by two linear layers."""
    border = 2 if padding else 0
    trim = 4 - 2 * border  # An unpadded 5 × 5 convolution removes 4 pixels.
    features = _flat_size(2 * width, shape, trims=[trim, trim])
    return nn.Sequential(
        nn.Conv2d(shape[0], width, kernel_size=5, padding=border),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Conv2d(width, 2 * width, kernel_size=5, padding=border),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Flatten(),
        nn.Linear(features, 16 * width),
        nn.ReLU(),
        nn.Linear(16 * width, classes),
    )


def lenet(shape: Shape, classes: int) -> nn.Module:
    """Return LeNet-5 with ReLU and max pooling."""
    features = _flat_size(16, shape, trims=[4, 4])
    return nn.Sequential(
        nn.Conv2d(shape[0], 6, kernel_size=5),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Conv2d(6, 16, kernel_size=5),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Flatten(),
        nn.Linear(features, 120),
        nn.ReLU(),
        nn.Linear(120, 84),
        nn.ReLU(),
        nn.Linear(84, classes),
    )


def emnist_cnn(shape: Shape, classes: int, width: int) -> nn.Module:
    """Return two 3 × 3 convolutions and two linear layers, with dropout."""
    features = _flat_size(2 * width, shape, trims=[4])  # Each convolution removes 2 pixels.
    return nn.Sequential(
        nn.Conv2d(shape[0], width, kernel_size=3),
        nn.ReLU(),
        nn.Conv2d(width, 2 * width, kernel_size=3),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Dropout(0.25),
        nn.Flatten(),
        nn.Linear(features, 4 * width),
        nn.ReLU(),
        nn.Dropout(0.5),
        nn.Linear(4 * width, classes),
    )


def _convolution(inputs: int, outputs: int, size: int, stride: int, norm: str) -> list[nn.Module]:
    """Return a convolution and its normalization. GroupNorm has two groups if the width is even."""
    convolution = nn.Conv2d(inputs, outputs, size, stride=stride, padding=size // 2, bias=False)
    nn.init.kaiming_normal_(convolution.weight, mode="fan_out", nonlinearity="relu")
    if norm == "group":
        return [convolution, nn.GroupNorm(math.gcd(2, outputs), outputs)]
    return [convolution, nn.BatchNorm2d(outputs)]


class BasicBlock(nn.Module):
    """Two 3 × 3 convolutions and a shortcut, which is a projection if the shape changes."""

    def __init__(self, inputs: int, outputs: int, stride: int, norm: str) -> None:
        super().__init__()
        self.residual = nn.Sequential(
            *_convolution(inputs, outputs, size=3, stride=stride, norm=norm),
            nn.ReLU(),
            *_convolution(outputs, outputs, size=3, stride=1, norm=norm),
        )
        self.shortcut: nn.Module = nn.Identity()
        if stride > 1:
            projection = _convolution(inputs, outputs, size=1, stride=stride, norm=norm)
            self.shortcut = nn.Sequential(*projection)

    def forward(self, x: Tensor) -> Tensor:
        """Add the residual to the shortcut and apply a ReLU."""
        return nn.functional.relu(self.residual(x) + self.shortcut(x))


def resnet(
    shape: Shape, classes: int, blocks: Sequence[int], width: int, norm: str, stem: str = "cifar"
) -> nn.Module:
    """Return a ResNet with `blocks` basic blocks per stage. Each stage doubles the width."""
    if stem == "cifar":
        layers = _convolution(shape[0], width, size=3, stride=1, norm=norm)
    else:
        layers = _convolution(shape[0], width, size=7, stride=2, norm=norm)
    layers.append(nn.ReLU())
    if stem == "imagenet":
        layers.append(nn.MaxPool2d(kernel_size=3, stride=2, padding=1))
    inputs = width
    for stage, count in enumerate(blocks):
        for _ in range(count):
            outputs = width * 2**stage
            # A block that doubles the channels halves the resolution.
            layers.append(BasicBlock(inputs, outputs, stride=outputs // inputs, norm=norm))
            inputs = outputs
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(inputs, classes))
