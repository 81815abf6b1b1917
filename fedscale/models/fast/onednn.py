"""Keep convolutions away from a oneDNN kernel that corrupts memory.

In the channels-last layout, the weight gradient of a strided 1 × 1 convolution with fewer input
channels than fill a vector register is written past its buffer. The process then crashes, hangs or
gets a wrong gradient: https://github.com/uxlfoundation/oneDNN/issues/6035.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch.nn.functional as F
from torch import Tensor
from torch.overrides import TorchFunctionMode

WIDEST_VECTOR = 16
"""The float32 values in an AVX-512 register. One limit gives every processor the same path."""


def needs_channels_first(weight: Tensor, stride: int | Sequence[int]) -> bool:
    """Return whether a convolution would use the faulty kernel for channels-last images."""
    _, in_channels, height, width = weight.shape
    strides = [stride] if isinstance(stride, int) else stride
    return height == width == 1 and max(strides) > 1 and in_channels < WIDEST_VECTOR


class RejectFaultyKernel(TorchFunctionMode):
    """A context in which `F.conv2d` raises an error if it `needs_channels_first`.

    It guards the trial pass that tests whether a model can use the channels-last layout. If the
    error occurs, the model keeps the default layout.
    """

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        """Check the arguments of a convolution, and call `func`."""
        kwargs = kwargs or {}
        if func is F.conv2d:
            _check_convolution(*args, **kwargs)
        return func(*args, **kwargs)


def _check_convolution(
    input: Tensor,
    weight: Tensor,
    bias: Tensor | None = None,
    stride: int | Sequence[int] = 1,
    *other_args: object,
    **other_kwargs: object,
) -> None:
    """Take the arguments of `F.conv2d`, and raise if they would select the faulty kernel."""
    if needs_channels_first(weight, stride):
        raise RuntimeError("a narrow, strided 1 × 1 convolution needs the channels-first layout")
