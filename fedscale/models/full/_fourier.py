"""Convolve small feature maps with large kernels in the Fourier domain.

The convolution becomes one product over the channels for each frequency. The transforms are matrix
products instead of `torch.fft`, so that the frequencies come first without reordering.

A Fourier convolution is circular. An image row of width W with padding p is therefore given the
period W + p: the p zeros after its last pixel wrap around and also pad its first pixel. The same
holds for the image's columns. Because a row is real, half of its frequencies determine the others,
so only the first (W + p) // 2 + 1 are kept.

`min_batch` says when this is faster than a direct convolution. `conv2d` computes it with the
matrices that `_transforms` builds.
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
    """The real matrices for the steps of a convolution.

    The image has H × W pixels and the output H' × W'. There are F frequencies along an image row
    and G along an image column. A factor of 2 in a shape stands for the real and the imaginary
    part, and a product such as F · 2 stands for two flattened axes, in that order.

    Attributes:
        rows: (F · 2, W), the transform along each image row.
        rows_back: (W', F · 2), the inverse transform along each row.
        columns: (G · 2, 2 · H), the transform along each image column.
        columns_back: (2 · H', G · 2), the inverse transform along each column.
        columns_times_i: `columns`, followed by a multiplication with the imaginary unit.
        kernel_real, kernel_imaginary: (F · G, taps), which map a flattened kernel to the real and
            the imaginary part of its spectrum.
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
    row_frequencies = (width + padding[1]) // 2 + 1  # F
    frequencies = (height + padding[0]) * row_frequencies  # G · F
    taps = kernel_height * kernel_width
    spectrum_values = 2 * frequencies * inputs * outputs  # real numbers in the transformed weight

    # Count the multiplications per sample. Applying a matrix to a vector takes one per element.
    # Each input channel applies `rows` (2F × W) to H vectors, and both `columns` and
    # `columns_times_i` (2G × 2H) to F vectors. That makes H · (2FW + 8GF).
    transform = inputs * height * (2 * row_frequencies * width + 8 * frequencies)
    # Each number of the transformed weight multiplies a real and an imaginary part of the input.
    product = 2 * spectrum_values
    # Each output channel applies `columns_back` (2H' × 2G) to F vectors, and `rows_back` (W' × 2F)
    # to H' vectors. That makes H' · (2FW' + 4GF).
    inverse = outputs * out_height * (2 * row_frequencies * out_width + 4 * frequencies)
    direct = out_height * out_width * taps * inputs * outputs
    saved = direct / MIN_SAVING - (transform + product + inverse)
    if saved <= 0 or taps < MIN_TAPS or spectrum_values > MAX_SPECTRUM_VALUES:
        return math.inf
    # The kernel is transformed once per batch, with one multiplication per spectrum value and tap.
    # The savings of all samples together must pay for that.
    return spectrum_values * taps / saved


def conv2d(images: Tensor, weight: Tensor, bias: Tensor | None, padding: Pair) -> Tensor:
    """Return PyTorch's `conv2d` with stride 1, up to rounding, in the channels-last layout."""
    # The shapes below are written as in `_Transforms`.
    batch, inputs, height, width = images.shape
    outputs, _, kernel_height, kernel_width = weight.shape
    matrices = _transforms((height, width), (kernel_height, kernel_width), padding)

    # Transform along the image rows: (W, H · batch · inputs) becomes (F · 2, H · batch · inputs).
    x = matrices.rows @ images.permute(3, 2, 0, 1).reshape(width, -1)
    x = x.view(-1, 2 * height, batch * inputs)  # (F, 2 · H, batch · inputs)
    row_frequencies = len(x)
    flat_kernel = weight.permute(2, 3, 1, 0).reshape(-1, inputs * outputs)  # The taps come first.

    # Transform along the image columns, which gives the images' spectrum x. A second matrix gives
    # i · x. Each product has the shape (F, G · 2, batch · inputs), and is viewed as
    # (F · G, 2 · batch, inputs), so that there is one matrix per frequency.
    x, x_times_i = (
        torch.bmm(matrix.expand(row_frequencies, -1, -1), x).view(-1, 2 * batch, inputs)
        for matrix in (matrices.columns, matrices.columns_times_i)
    )

    # The kernel's spectrum is `real` + i · `imaginary`, each of shape (F · G, inputs, outputs).
    # Multiplying by it takes two real products: y = x @ real + (i · x) @ imaginary.
    real = (matrices.kernel_real @ flat_kernel).view(-1, inputs, outputs)
    imaginary = (matrices.kernel_imaginary @ flat_kernel).view(-1, inputs, outputs)
    y = torch.bmm(x, real).baddbmm_(x_times_i, imaginary)  # (F · G, 2 · batch, outputs)

    # Transform back along the image columns, which gives (F, 2 · H', batch · outputs).
    y = y.view(row_frequencies, -1, batch * outputs)  # (F, G · 2, batch · outputs)
    y = torch.bmm(matrices.columns_back.expand(row_frequencies, -1, -1), y)
    # Transform back along the image rows, which gives (W', H' · batch · outputs).
    y = matrices.rows_back @ y.view(2 * row_frequencies, -1)
    y = y.view(len(y), -1, batch, outputs).permute(2, 3, 1, 0)  # (batch, outputs, H', W')
    y = y.clone(memory_format=torch.channels_last)
    if bias is not None:
        y.add_(bias.view(-1, 1, 1))
    return y


def _waves(period: int, positions: np.ndarray) -> np.ndarray:
    """Return exp(2πi · frequency · position / period) with the axes (frequency, position)."""
    return np.exp(2j * np.pi * np.outer(np.arange(period), positions) / period)


def _as_real(matrix: np.ndarray) -> np.ndarray:
    """Return a complex matrix (m, n) as a real array (m, output part, input part, n).

    Part 0 is the real part and part 1 the imaginary part. An element a + ib becomes
    [[a, −b], [b, a]], because (a + ib)(x + iy) = (ax − by) + i(bx + ay).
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
    period = size + padding
    out_size = size + 2 * padding - kernel + 1
    forward = _waves(period, -np.arange(size))
    back = _waves(period, np.arange(out_size)).T / period
    # Output position j reads the image at j + tap − padding. PyTorch does not flip the kernel,
    # so these offsets have the opposite sign to the positions in `forward`.
    kernel_forward = _waves(period, np.arange(kernel) - padding)
    return forward, back, kernel_forward


@lru_cache(maxsize=64)
@torch.inference_mode(mode=False)  # Training may use matrices that evaluation has cached.
def _transforms(image: Pair, kernel: Pair, padding: Pair) -> _Transforms:
    """Return the matrices for one image size, kernel size and padding."""
    height, width = image
    columns, columns_back, kernel_columns = _axis_transforms(height, kernel[0], padding[0])
    rows, rows_back, kernel_rows = _axis_transforms(width, kernel[1], padding[1])

    # In the spectrum of a real row, frequency period − f is the conjugate of frequency f. Only the
    # lower one of each such pair is kept, and it counts twice in the inverse transform.
    period = len(rows)
    kept = np.arange(period // 2 + 1)
    has_partner = 2 * kept % period != 0  # The frequencies 0 and period / 2 have none.
    rows_back = rows_back[:, kept] * np.where(has_partner, 2, 1)  # (W', F)

    # The kernel's two-dimensional transform is the outer product of those along its two axes.
    # f and g are the row and column frequencies; u and v are a tap's row and column.
    spectrum = np.einsum("fv,gu->fguv", kernel_rows[kept], kernel_columns)
    spectrum = spectrum.reshape(-1, kernel[0] * kernel[1])  # (F · G, taps)

    # Bring the axes into the order that `_Transforms` lists. The images are real, so the transform
    # along the rows needs only input part 0. The result is (F, output part, W).
    from_real_input = _as_real(rows[kept])[:, :, 0]
    # The output is real too, so the inverse needs only output part 0: (W', F, input part).
    to_real_output = _as_real(rows_back)[:, 0].transpose(0, 2, 1)
    # (H', output part, input part, G) becomes (output part, H', G, input part).
    parts_first = _as_real(columns_back).transpose(1, 0, 3, 2)
    return _Transforms(
        rows=_tensor(from_real_input.reshape(-1, width)),
        rows_back=_tensor(to_real_output.reshape(len(rows_back), -1)),
        # For `columns`, `_as_real` already gives the right order: (G, output part, input part, H).
        columns=_tensor(_as_real(columns).reshape(-1, 2 * height)),
        columns_back=_tensor(parts_first.reshape(2 * len(columns_back), -1)),
        columns_times_i=_tensor(_as_real(1j * columns).reshape(-1, 2 * height)),
        kernel_real=_tensor(spectrum.real),
        kernel_imaginary=_tensor(spectrum.imag),
    )


def _tensor(matrix: np.ndarray) -> Tensor:
    return torch.from_numpy(matrix.astype(np.float32))
