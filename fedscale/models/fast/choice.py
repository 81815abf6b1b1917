"""Choose the replaced `operators` for a model from its layers' shapes and the kind of processor.

Intercepting operators has a cost, so a model with small layers gets no replacements. A model that
gains only from oneDNN's products avoids that cost, because PyTorch's flag for them can stay set for
a whole block of code.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

import torch
from torch import nn

from fedscale.models.fast import convolutions, operators, processor, products, winograd
from fedscale.models.fast.processor import cpu_has_bfloat16

MIN_SAVING_PER_LAYER = 2**23
"""The multiplications that a forward pass must save per layer, on average. On an AMD Zen 3,
intercepting the operators of a training step costs about half of this saving."""
INTERCEPTION_FACTOR = 2
"""How much more it must save to intercept operators with oneDNN, which multiplies twice as fast."""
FOURIER_SAVING = 1 / 3
"""The share of a direct convolution's time that the Fourier method saves with oneDNN's products."""
_UNFUSED_RECURRENT = nn.GRU, nn.RNN
"""The layers that call operators at each time step. An LSTM is one operator of oneDNN."""


class LayerCall(NamedTuple):
    """A call of a layer in a trial pass, and the shape of its output for that many samples."""

    layer: nn.Module
    output_shape: tuple[int, ...]
    samples: int

    def shape_for(self, batch_size: int) -> tuple[int, ...]:
        """Return a shape as large as the output for another batch size."""
        first, *others = self.output_shape or (1,)
        return first * batch_size // self.samples, *others

    @property
    def steps(self) -> int:
        """The number of ordinary layers that run as many operators as this call."""
        if not isinstance(self.layer, _UNFUSED_RECURRENT):
            return 1
        length = self.output_shape[-2 if self.layer.batch_first else 0]
        return length * len(self.layer.all_weights)


def choose(
    calls: Sequence[LayerCall],
    batch_size: int,
    *,
    bfloat16: bool,
    has_attention: bool = False,
    in_hook: bool = False,
) -> operators.Replacements:
    """Return the replacements that speed up a model with these layers on this CPU.

    With `in_hook`, they are for a user's training loop, which must not see a changed global flag.
    """
    if bfloat16 and not cpu_has_bfloat16():
        return operators.IN_FLOAT32
    if bfloat16:
        gains = has_attention and products.can_use_onednn()
        return operators.WITH_ONEDNN if gains else operators.NONE

    threshold = MIN_SAVING_PER_LAYER * sum(call.steps for call in calls)
    saving = sum(_winograd_saving(call.layer, call.shape_for(batch_size)) for call in calls)
    if not products.can_use_onednn():
        gains = processor.has_avx2_only() and saving > threshold
        return operators.WITH_WINOGRAD if gains else operators.NONE

    product_saving, layers_with_products = 0.0, 0
    for call in calls:
        layer_saving = _product_saving(call.layer, call.shape_for(batch_size))
        if layer_saving is not None:
            product_saving += layer_saving
            layers_with_products += call.steps
    # The flag alone would slow down PyTorch's fused attention.
    must_intercept = has_attention or in_hook
    if must_intercept:
        saving += product_saving
    if saving > INTERCEPTION_FACTOR * threshold:
        return operators.WITH_ONEDNN
    gains = not must_intercept and product_saving > MIN_SAVING_PER_LAYER * layers_with_products
    return operators.ONLY_ONEDNN if gains else operators.NONE


def _winograd_saving(layer: nn.Module, output_shape: tuple[int, ...]) -> float:
    """Return the multiplications that a layer saves, on average over its three passes."""
    if type(layer) is not nn.Conv2d or len(output_shape) != 4:
        return 0
    if not operators.suits_winograd(layer.weight, layer.stride, layer.dilation, layer.groups):
        return 0
    plan = partial(winograd.plan, output_shape, layer.in_channels, torch.channels_last)
    forward_saving = max(0, plan(backward=False).saving)
    backward_saving = max(0, plan(backward=True).saving)
    return (forward_saving + 2 * backward_saving) / 3


def _product_saving(layer: nn.Module, output_shape: tuple[int, ...]) -> float | None:
    """Return the multiplications that oneDNN saves a layer, or None if it has no products."""
    if isinstance(layer, (nn.Linear, *_UNFUSED_RECURRENT)):
        rows = math.prod(output_shape[:-1])
        matrices = [weight for weight in layer.parameters() if weight.ndim == 2]
        return sum(products.saving(rows, *matrix.shape) for matrix in matrices)
    if type(layer) is not nn.Conv2d or len(output_shape) != 4:
        return None
    positions = math.prod(output_shape) // layer.out_channels
    method = convolutions.method_of(layer, output_shape)
    if method == "patches":
        return products.saving(positions, *layer.weight.flatten(1).shape)
    return FOURIER_SAVING * positions * layer.weight.numel() if method == "fourier" else None
