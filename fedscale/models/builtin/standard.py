"""The `backbone` components for the models of the standard benchmarks.

They import `architectures` on use, so that building a configuration does not load PyTorch.

A class's `key` is the value of `backbone.name` that selects it, and its fields are settings such as
`backbone.width`. `build` receives the shape of one sample, the number of outputs, and pretrained
weights, which these models do not use.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar, Literal

from fedscale.core.part import Count
from fedscale.models.base import Weights
from fedscale.models.builtin.mlp import flatten_layer
from fedscale.models.full.custom import FactoryBackbone

if TYPE_CHECKING:
    from torch import nn


class TwoNN(FactoryBackbone):
    """The 2NN of McMahan et al. (2017): a perceptron with two hidden layers."""

    key: ClassVar[str] = "2nn"

    width: Count = 200
    """Hidden units per layer."""

    def build(self, shape: tuple[int, ...], classes: int, weights: Weights) -> nn.Module:
        """Build the model, which has 199,210 parameters on MNIST."""
        from fedscale.models.builtin.architectures import two_nn

        return two_nn(flatten_layer(), shape, classes, self.width)


class FedAvgCNN(FactoryBackbone):
    """The CNN of McMahan et al. (2017), with two 5 × 5 convolutions."""

    key: ClassVar[str] = "fedavg_cnn"
    images_only: ClassVar[bool] = True

    width: Count = 32
    """Channels of the first convolution; the other layers scale with it."""
    padding: bool = True
    """Pad the convolutions. Without padding, this is PFLlib's four-layer CNN."""

    def build(self, shape: tuple[int, ...], classes: int, weights: Weights) -> nn.Module:
        """Build the model, which has 1,663,370 parameters on MNIST."""
        from fedscale.models.builtin.architectures import fedavg_cnn

        return fedavg_cnn(shape, classes, self.width, self.padding)


class LeNet(FactoryBackbone):
    """LeNet-5 with ReLU and max pooling, as in NIID-Bench."""

    key: ClassVar[str] = "lenet"
    images_only: ClassVar[bool] = True

    def build(self, shape: tuple[int, ...], classes: int, weights: Weights) -> nn.Module:
        """Build the model, which has 62,006 parameters on CIFAR-10."""
        from fedscale.models.builtin.architectures import lenet

        return lenet(shape, classes)


class EmnistCNN(FactoryBackbone):
    """The CNN with dropout that Reddi et al. (2021) train on EMNIST."""

    key: ClassVar[str] = "emnist_cnn"
    images_only: ClassVar[bool] = True

    width: Count = 32
    """Channels of the first convolution; the other layers scale with it."""

    def build(self, shape: tuple[int, ...], classes: int, weights: Weights) -> nn.Module:
        """Build the model, which has 1,206,590 parameters on FEMNIST."""
        from fedscale.models.builtin.architectures import emnist_cnn

        return emnist_cnn(shape, classes, self.width)


class _ResNet(FactoryBackbone):
    images_only: ClassVar[bool] = True

    norm: Literal["batch", "group"] = "batch"
    """BatchNorm, or GroupNorm with two groups."""


class ResNet20(_ResNet):
    """ResNet-20 for CIFAR (He et al. 2016), with projection shortcuts."""

    key: ClassVar[str] = "resnet20"

    width: Count = 16
    """Channels of the first stage."""

    def build(self, shape: tuple[int, ...], classes: int, weights: Weights) -> nn.Module:
        """Build the model, which has 272,474 parameters on CIFAR-10."""
        from fedscale.models.builtin.architectures import resnet

        return resnet(shape, classes, blocks=(3, 3, 3), width=self.width, norm=self.norm)


class ResNet18(_ResNet):
    """ResNet-18 (He et al. 2016) for small images, trained from scratch."""

    key: ClassVar[str] = "resnet18"

    width: Count = 64
    """Channels of the first stage."""
    stem: Literal["cifar", "imagenet"] = "cifar"
    """The first layer: a 3 × 3 convolution, or a 7 × 7 one with stride 2 and max pooling."""

    def build(self, shape: tuple[int, ...], classes: int, weights: Weights) -> nn.Module:
        """Build the model, which has 11,173,962 parameters on CIFAR-10."""
        from fedscale.models.builtin.architectures import resnet

        return resnet(
            shape, classes, blocks=(2, 2, 2, 2), width=self.width, norm=self.norm, stem=self.stem
        )
