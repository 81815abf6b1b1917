"""Convolve small feature maps with large kernels in the Fourier domain.

The convolution becomes one product over the channels for each frequency. The transforms are matrix
products instead of `torch.fft`, so that the frequencies come first without reordering.

An image row of width W with padding p is treated as periodic with the period W + p. Because the row
is real, only the first (W + p) // 2 + 1 of its frequencies are kept: the `row_frequencies`. A tap
is one position of a kernel.
"""

from __future__ import annotations

import math
from functools import lru_cache
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

Pair = tuple[int, int]

MIN_TAPS = 25
"""The number of positions (taps) of a 5 × 5 kernel. Smaller kernels gain too little."""
MIN_SAVING = 2
"""The factor by which operations must fall, because the thin products run below full speed."""
MAX_SPECTRUM_VALUES = 2**21
"""The largest transformed weight; beyond the CPU's cache, reading it dominates the time."""


class _Transforms(NamedTuple):
    """Real matrices for the steps of a convolution; complex numbers take two rows or columns.

    Attributes:
        rows, rows_back: the transform along each image row, to half its spectrum, and its inverse.
        columns, columns_back: the transform along each column, and its inverse.
        columns_times_i: `columns`, followed by a multiplication with the imaginary unit.
        kernel_real, kernel_imaginary: the two parts of a flattened kernel's spectrum.
    """

    rows: Tensor
    rows_back: Tensor
    columns: Tensor
    columns_back: Tensor
    columns_times_i: Tensor
    kernel_real: Tensor
    kernel_imaginary: Tensor


@lru_cache(maxsize=256)
def min_batch(image: torch.Size, weight: torch.Size, padding: Pair) -> float:
    """Return the batch size from which `conv2d` is the faster convolution; it may be infinite."""
    channels, height, width = image
    outputs, inputs, kernel_height, kernel_width = weight
    out_height = height + 2 * padding[0] - kernel_height + 1
    out_width = width + 2 * padding[1] - kernel_width + 1
    if min(out_height, out_width) < 1 or channels != inputs:
        return math.inf  # PyTorch reports the error.
    row_frequencies = (width + padding[1]) // 2 + 1
    frequencies = (height + padding[0]) * row_frequencies
    taps = kernel_height * kernel_width
    spectrum_values = 2 * frequencies * inputs * outputs  # real numbers in the transformed weight

    # Count the multiplications per sample. A complex product takes 4 real ones and a real-complex
    # product 2. The forward column transform runs twice (for x and i·x), which gives the 8.
    transform = inputs * height * (2 * row_frequencies * width + 8 * frequencies)
    product = 2 * spectrum_values
    inverse = outputs * out_height * (2 * row_frequencies * out_width + 4 * frequencies)
    direct = out_height * out_width * taps * inputs * outputs
    saved = direct / MIN_SAVING - (transform + product + inverse)
    if saved <= 0 or taps < MIN_TAPS or spectrum_values > MAX_SPECTRUM_VALUES:
        return math.inf
    # The kernel is transformed once per batch, so the savings of all samples must pay for that.
    return spectrum_values * taps / saved


def conv2d(images: Tensor, weight: Tensor, bias: Tensor | None, padding: Pair) -> Tensor:
    """Return `F.conv2d` with stride 1, up to rounding, in the channels-last layout."""
    batch, inputs, height, width = images.shape
    outputs, _, kernel_height, kernel_width = weight.shape
    matrices = _transforms((height, width), (kernel_height, kernel_width), padding)

    # Transform the images along their rows, and then along their columns.
    x = matrices.rows @ images.permute(3, 2, 0, 1).reshape(width, -1)
    # (row frequency, complex part · image row, sample · input channel)
    x = x.view(-1, 2 * height, batch * inputs)
    row_frequencies = len(x)
    flat_kernel = weight.permute(2, 3, 1, 0).reshape(-1, inputs * outputs)  # one row per tap
    x, x_times_i = (  # (frequency, complex part · sample, input channel)
        torch.bmm(matrix.expand(row_frequencies, -1, -1), x).view(-1, 2 * batch, inputs)
        for matrix in (matrices.columns, matrices.columns_times_i)
    )

    # Multiply by the kernel's spectrum a + ib with real products: x · a + ix · b.
    real = (matrices.kernel_real @ flat_kernel).view(-1, inputs, outputs)
    imaginary = (matrices.kernel_imaginary @ flat_kernel).view(-1, inputs, outputs)
    y = torch.bmm(x, real).baddbmm_(x_times_i, imaginary)

    # Transform back along the columns, and then along the rows.
    y = y.view(row_frequencies, -1, batch * outputs)
    y = torch.bmm(matrices.columns_back.expand(row_frequencies, -1, -1), y)
    y = matrices.rows_back @ y.view(2 * row_frequencies, -1)
    # (width, height, sample, output channel) becomes (sample, output channel, height, width).
    y = y.view(len(y), -1, batch, outputs).permute(2, 3, 1, 0)
    y = y.clone(memory_format=torch.channels_last)
    if bias is not None:
        y.add_(bias.view(-1, 1, 1))
    return y


def _waves(period: int, positions: np.ndarray) -> np.ndarray:
    """Return exp(2πi · frequency · position / period), with a row for each frequency."""
    return np.exp(2j * np.pi * np.outer(np.arange(period), positions) / period)


def _as_real(matrix: np.ndarray) -> np.ndarray:
    """Return a complex matrix (m, n) as the real linear map (m, output part, input part, n).

    Part 0 is the real part and part 1 the imaginary part, so a + ib becomes [[a, −b], [b, a]].
    """
    to_real = np.stack([matrix.real, -matrix.imag], axis=1)
    to_imaginary = np.stack([matrix.imag, matrix.real], axis=1)
    return np.stack([to_real, to_imaginary], axis=1)


def _axis_transforms(
    size: int, kernel: int, padding: int
) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Return the complex transforms along one axis: of the image, back, and of the kernel.

    Their shapes are (frequency, image position), (output position, frequency) and (frequency, tap).
    """
    period = size + padding  # The padding of opposite edges shares its zeros.
    out_size = size + 2 * padding - kernel + 1
    forward = _waves(period, -np.arange(size))
    back = _waves(period, np.arange(out_size)).T / period
    # The sign is opposite to that of `forward`, because `F.conv2d` is a cross-correlation.
    kernel_forward = _waves(period, np.arange(kernel) - padding)
    return forward, back, kernel_forward


@lru_cache(maxsize=64)
@torch.inference_mode(mode=False)  # Training may use matrices that evaluation has cached.
def _transforms(image: Pair, kernel: Pair, padding: Pair) -> _Transforms:
    """Return the matrices for one shape."""
    height, width = image
    columns, columns_back, kernel_columns = _axis_transforms(height, kernel[0], padding[0])
    rows, rows_back, kernel_rows = _axis_transforms(width, kernel[1], padding[1])

    # Half the frequencies of a real row are the conjugates of the others. They are left out, and
    # their partners count twice in the inverse.
    period = len(rows)
    kept = np.arange(period // 2 + 1)
    has_partner = 2 * kept % period != 0  # The frequencies 0 and period / 2 have none.
    rows_back = rows_back[:, kept] * np.where(has_partner, 2, 1)
    # f and g are the row and column frequencies; u and v are the kernel's row and column.
    spectrum = np.einsum("fv,gu->fguv", kernel_rows[kept], kernel_columns)
    spectrum = spectrum.reshape(-1, kernel[0] * kernel[1])

    # Order the axes as `conv2d` stores its values. The images and the result have only a real part.
    from_real_input = _as_real(rows[kept])[:, :, 0]  # (f, output part, image column)
    to_real_output = _as_real(rows_back)[:, 0].transpose(0, 2, 1)  # (output column, f, input part)
    # (output part, output row, g, input part)
    parts_first = _as_real(columns_back).transpose(1, 0, 3, 2)
    return _Transforms(
        rows=_tensor(from_real_input.reshape(-1, width)),
        rows_back=_tensor(to_real_output.reshape(len(rows_back), -1)),
        columns=_tensor(_as_real(columns).reshape(-1, 2 * height)),
        columns_back=_tensor(parts_first.reshape(2 * len(columns_back), -1)),
        columns_times_i=_tensor(_as_real(1j * columns).reshape(-1, 2 * height)),
        kernel_real=_tensor(spectrum.real),
        kernel_imaginary=_tensor(spectrum.imag),
    )


def _tensor(matrix: np.ndarray) -> Tensor:
    return torch.from_numpy(matrix.astype(np.float32))
