"""The models of whole_run.py, for ten classes.

Those with one input channel take Fashion-MNIST, and the others CIFAR-10. The last four were
held back from the first tuning of fedscale's kernels.
"""

from __future__ import annotations

import sampled
import torch
from torch import Tensor, nn

from fedscale.models.builtin.architectures import resnet


def linear() -> nn.Module:
    """Return a logistic regression model."""
    return nn.Sequential(nn.Flatten(), nn.Linear(784, 10))


def two_nn() -> nn.Module:
    """Return the 2NN of McMahan et al. 2017."""
    hidden = nn.Linear(784, 200), nn.ReLU(), nn.Linear(200, 200), nn.ReLU()
    return nn.Sequential(nn.Flatten(), *hidden, nn.Linear(200, 10))


def cnn() -> nn.Module:
    """Return the CNN of McMahan et al. 2017."""
    first = nn.Conv2d(1, 32, 5, padding=2), nn.ReLU(), nn.MaxPool2d(2)
    second = nn.Conv2d(32, 64, 5, padding=2), nn.ReLU(), nn.MaxPool2d(2)
    dense = nn.Linear(3136, 512), nn.ReLU(), nn.Linear(512, 10)
    return nn.Sequential(*first, *second, nn.Flatten(), *dense)


def resnet18() -> nn.Module:
    """Return torchvision's ResNet-18 for one input channel."""
    model = sampled.resnet18()
    model.conv1 = nn.Conv2d(1, 64, 7, 2, 3, bias=False)
    return model


def resnet18_group_norm() -> nn.Module:
    """Return ResNet-18 with GroupNorm and a 3 × 3 stem."""
    return resnet((3, 32, 32), 10, blocks=(2, 2, 2, 2), width=64, norm="group")


def vit(patch_size: int = 4, depth: int = 4) -> nn.Module:
    """Return a small vision transformer of timm, with 65 tokens."""
    from timm.models import VisionTransformer

    sizes = {"embed_dim": 192, "depth": depth, "num_heads": 3}
    return VisionTransformer(img_size=32, patch_size=patch_size, num_classes=10, **sizes)


def long_vit() -> nn.Module:
    """Return a transformer with one token per pixel, which makes 1,025."""
    return vit(patch_size=1, depth=2)


def mixer() -> nn.Module:
    """Return a small MLP-Mixer of timm."""
    from timm.models import MlpMixer

    return MlpMixer(num_classes=10, img_size=32, patch_size=4, num_blocks=4, embed_dim=128)


def efficientnet() -> nn.Module:
    """Return torchvision's EfficientNet-B0."""
    from torchvision.models import efficientnet_b0

    return efficientnet_b0(num_classes=10)


def alexnet() -> nn.Module:
    """Return AlexNet with 3 × 3 kernels and narrower linear layers, for small images."""
    layers: list[nn.Module] = []
    inputs = 3
    for outputs, pools in (64, True), (192, True), (384, False), (256, False), (256, True):
        layers += [nn.Conv2d(inputs, outputs, 3, padding=1), nn.ReLU()]
        layers += [nn.MaxPool2d(2)] if pools else []
        inputs = outputs
    dense = nn.Dropout(), nn.Linear(4096, 1024), nn.ReLU(), nn.Linear(1024, 10)
    return nn.Sequential(*layers, nn.Flatten(), *dense)


class RowGRU(nn.Module):
    """A recurrent network that reads an image row by row."""

    def __init__(self) -> None:
        super().__init__()
        self.gru = nn.GRU(96, 256, num_layers=2, batch_first=True)
        self.head = nn.Linear(256, 10)

    def forward(self, images: Tensor) -> Tensor:
        """Classify the last state."""
        states, _ = self.gru(images.transpose(1, 2).flatten(2))
        return self.head(states[:, -1])


def use_channels_last(model: nn.Module, *, bfloat16: bool) -> None:
    """Tune a model as PyTorch's documentation advises for a CPU."""
    model.to(memory_format=torch.channels_last)
    forward = model.forward

    def tuned_forward(images: Tensor) -> Tensor:
        with torch.autocast("cpu", torch.bfloat16, enabled=bfloat16):
            return forward(images.contiguous(memory_format=torch.channels_last)).float()

    model.forward = tuned_forward
