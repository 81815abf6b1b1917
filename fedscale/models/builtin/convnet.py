"""The built-in CNN as an ordinary `nn.Module` for one client.

The learner `Cnn` computes the same function for many clients at once, without a module. `ConvNet`
serves its plain path, and `CNNModules` builds one for methods that are written in plain PyTorch.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from fedscale.models.builtin.cnn_sizes import MIN_POOLED_SIDE
from fedscale.models.fast.channels_last import use_channels_last
from fedscale.models.modules import ModuleFactory, check_arguments


class ConvNet(nn.Module):
    """The built-in CNN: the layers `conv1`, `conv2`, … with ReLU and pooling, and `head`."""

    def __init__(self, shapes: dict[str, tuple[int, ...]], half: bool, fast: bool = True) -> None:
        """Create the layers from `shapes`, which has each parameter's shape in layer order.

        `half` enables bfloat16 autocast, and `fast` the channels-last memory format.
        """
        super().__init__()
        # A convolution's weight is (outputs, inputs, 3, 3), and the head's is (classes, width).
        *convolutions, head = (shape for name, shape in shapes.items() if name.endswith("weight"))
        for index, (outputs, inputs, *_) in enumerate(convolutions, 1):
            self.add_module(f"conv{index}", nn.Conv2d(inputs, outputs, kernel_size=3, padding=1))
        self.depth = len(convolutions)
        self.autocast = half
        classes, width = head
        self.head = nn.Linear(width, classes)
        if fast:
            use_channels_last(self)

    def forward(self, x: Tensor) -> Tensor:
        """Return the logits (batch, classes) of images (batch, channels, height, width)."""
        with torch.autocast(x.device.type, torch.bfloat16, enabled=self.autocast):
            for index in range(1, self.depth + 1):
                x = getattr(self, f"conv{index}")(x)
                if x.shape[2] >= MIN_POOLED_SIDE:
                    x = F.max_pool2d(x, 2)
                x = F.relu(x)
        logits: Tensor = self.head(x.flatten(1).to(self.conv1.weight.dtype))  # type: ignore[union-attr, arg-type]
        return logits


class CNNModules(ModuleFactory):
    """Builds `ConvNet` modules with the architecture of `learner`, which is a `Cnn`."""

    def __init__(self, learner: Any) -> None:
        # The learner's names of the parameters are also their state dict keys.
        super().__init__(learner, {name: name for name in learner.shapes})

    def build(self, **factory_arguments: Any) -> nn.Module:
        """Build the CNN, optionally with other numbers of channels.

        `channels="16-32"` gives the layers' output channels, and replaces `backbone.channels`.
        `width=24` is an upper limit for each layer, which would turn 16-32 into 16-24.
        """
        check_arguments(factory_arguments, ("width", "channels"), "the model cnn")
        learner = self.learner
        channels = factory_arguments.get("channels", "-".join(map(str, learner.widths)))
        widths = [int(word) for word in str(channels).split("-")]
        limit = factory_arguments.get("width", max(widths))
        if not isinstance(limit, int) or limit < 1:
            raise ValueError(f"new_model(width={limit!r}): the width must be a positive integer")
        limited = tuple(min(width, limit) for width in widths)
        # The learner is a dataclass that derives its parameters' `shapes` from its `widths`.
        shapes = replace(learner, widths=limited).shapes
        # A learner with a `plain_reason` uses no optimizations, so it gets no channels-last format.
        module = ConvNet(shapes, half=learner.half, fast=not learner.plain_reason)
        with torch.no_grad():
            for layer in module.children():
                if isinstance(layer, nn.Conv2d):
                    layer.weight *= learner._conv_gain
        return module.to(learner.device, learner.dtype)
