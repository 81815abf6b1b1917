"""Make an ordinary module compute in the channels-last memory format."""

from __future__ import annotations

import sys
from typing import Any

import torch
from torch import nn

from fedscale.models.fast.layouts import is_channels_last, to_layout


def use_channels_last(module: nn.Module) -> None:
    """Convert a module's input images to channels-last, in which CPUs convolve and pool faster.

    Parameters and gradients stay contiguous, so that code may flatten them with `view`.
    """

    def convert(called: nn.Module, args: Any, kwargs: Any) -> Any:
        if _is_wrapped_by_opacus(called):  # Its per-sample gradients assume the default layout.
            return None
        has_images = len(args) == 1 and not kwargs and getattr(args[0], "ndim", 0) == 4
        if has_images and not is_channels_last(args[0]):
            return (to_layout(args[0], torch.channels_last),), kwargs
        return None

    # `algorithms/runtime/fixed_layers.py` skips its optimization if a module has hooks, because a
    # hook could change the results. It ignores a hook with this attribute, which changes no values.
    vars(convert)["_keeps_values"] = True
    module.register_forward_pre_hook(convert, with_kwargs=True)
    for parameter in module.parameters():
        if parameter.requires_grad and parameter.ndim == 4:
            parameter.register_hook(lambda grad: grad if grad is None else grad.contiguous())


def _is_wrapped_by_opacus(module: nn.Module) -> bool:
    if "opacus" not in sys.modules:
        return False
    return any(hasattr(parameter, "grad_sample") for parameter in module.parameters())
