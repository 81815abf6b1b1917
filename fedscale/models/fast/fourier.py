"""Convolve small feature maps with large kernels in the Fourier domain.

The convolution becomes one product over the channels for each frequency. The transforms are matrix
products instead of `torch.fft`, so that the frequencies come first without reordering.

A Fourier convolution is circular: it treats an image row as if it repeated forever. Appending p
zeros to a row of width W therefore pads it on both sides. For the row "a b c" and the padding 2:

    … a b c 0 0 a b c 0 0 a b c …

The period is thus W + p, and the same holds for the image's columns. A row has as many frequencies
as its period. Because the row is real, half of them determine the others, so only the first
(W + p) // 2 + 1 are kept.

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
    and G along an image column.

    Complex numbers are stored along an axis called `part`, which has length 2: index 0 is the real
    part, and index 1 the imaginary part. In a shape, "a · b" is the axes a and b flattened into
    one, as by `reshape`. For example, flattening the shape (F, part, W) gives (F · part, W). The
    order of the axes in each matrix is chosen so that `conv2d` rearranges no data between steps.

    Attributes:
        rows: (F · part, W), the transform along each image row.
        rows_back: (W', F · part), the inverse transform along each row.
        columns: (G · part, part · H), the transform along each image column.
        columns_back: (part · H', G · part), the inverse transform along each column.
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
    row_frequencies = (width + padding[1]) // 2 + 1  # F in the notation of `_Transforms`
    column_frequencies = height + padding[0]  # G
    frequencies = column_frequencies * row_frequencies
    taps = kernel_height * kernel_width
    spectrum_values = 2 * frequencies * inputs * outputs  # real numbers in the transformed weight

    # Count the multiplications per sample. Applying a matrix to a vector takes one multiplication
    # per matrix element, so these are the numbers of elements of the matrices in `_Transforms`.
    rows_size = (row_frequencies * 2) * width
    columns_size = (column_frequencies * 2) * (2 * height)
    columns_back_size = (2 * out_height) * (column_frequencies * 2)
    rows_back_size = out_width * (row_frequencies * 2)
    # In each input channel, `rows` is applied to the H rows. That leaves F columns, to which two
    # matrices of equal size are applied: `columns` and `columns_times_i`.
    transform = inputs * (height * rows_size + 2 * row_frequencies * columns_size)
    # Each number of the transformed weight multiplies a real and an imaginary part of the input.
    product = 2 * spectrum_values
    # In each output channel, the F columns are transformed back, and then the H' rows.
    inverse = outputs * (row_frequencies * columns_back_size + out_height * rows_back_size)
    direct = out_height * out_width * taps * inputs * outputs
    # Only the saving beyond the required factor `MIN_SAVING` counts.
    saved = direct / MIN_SAVING - (transform + product + inverse)
    if saved <= 0 or taps < MIN_TAPS or spectrum_values > MAX_SPECTRUM_VALUES:
        return math.inf
    # The kernel is transformed once per batch, with one multiplication per spectrum value and tap.
    # The savings of all samples together must pay for that.
    return spectrum_values * taps / saved


def conv2d(images: Tensor, weight: Tensor, bias: Tensor | None, padding: Pair) -> Tensor:
    """Return PyTorch's `conv2d` with stride 1, up to rounding, in the channels-last layout."""
    # The shapes below are written as in `_Transforms`. Each step overwrites `x` or `y`, which frees
    # the previous step's tensor. A `view` keeps the order of the axes, and only regroups them so
    # that the next matrix product sums over the right ones.
    batch, inputs, height, width = images.shape
    outputs, _, kernel_height, kernel_width = weight.shape
    matrices = _transforms((height, width), (kernel_height, kernel_width), padding)

    # 1. Transform along the image rows, which replaces the axis W by F · part.
    #        before: (W, H · batch · inputs)
    #        after:  (F · part, H · batch · inputs)
    x = matrices.rows @ images.permute(3, 2, 0, 1).reshape(width, -1)
    x = x.view(-1, 2 * height, batch * inputs)  # (F, part · H, batch · inputs)
    row_frequencies = len(x)
    # Step 3 needs the kernel with the shape (taps, inputs · outputs).
    flat_kernel = weight.permute(2, 3, 1, 0).reshape(-1, inputs * outputs)

    # 2. Transform along the image columns, which replaces part · H by G · part. The first matrix
    #    gives the images' spectrum x, and the second gives i · x.
    #        before:  (F, part · H, batch · inputs)
    #        after:   (F, G · part, batch · inputs)
    #        as view: (F · G, part · batch, inputs)
    x, x_times_i = (
        torch.bmm(matrix.expand(row_frequencies, -1, -1), x).view(-1, 2 * batch, inputs)
        for matrix in (matrices.columns, matrices.columns_times_i)
    )

    # 3. Multiply by the kernel's spectrum, `real` + i · `imaginary`, and sum over the input
    #    channels. For each of the F · G frequencies, this takes two real matrix products:
    #        y = x @ (real + i · imaginary) = x @ real + (i · x) @ imaginary
    #    `real` and `imaginary` have the shape (F · G, inputs, outputs).
    real = (matrices.kernel_real @ flat_kernel).view(-1, inputs, outputs)
    imaginary = (matrices.kernel_imaginary @ flat_kernel).view(-1, inputs, outputs)
    y = torch.bmm(x, real).baddbmm_(x_times_i, imaginary)  # (F · G, part · batch, outputs)

    # 4. Transform back along the image columns, which replaces G · part by part · H'.
    #        before: (F, G · part, batch · outputs)
    #        after:  (F, part · H', batch · outputs)
    y = y.view(row_frequencies, -1, batch * outputs)
    y = torch.bmm(matrices.columns_back.expand(row_frequencies, -1, -1), y)

    # 5. Transform back along the image rows, which replaces F · part by W'.
    #        before: (F · part, H' · batch · outputs)
    #        after:  (W', H' · batch · outputs)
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

    Each element a + ib becomes the 2 × 2 block [[a, −b], [b, a]]. That block maps the input (x, y)
    to the output (ax − by, bx + ay), which is the product (a + ib)(x + iy). The two new axes are
    the block's rows and columns. On both, index 0 is the real part and 1 the imaginary part.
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
    # With w(n) = exp(2πi · f · n / period) for the frequency f, the discrete Fourier transform is
    #     X[f] = Σ_n x[n] · w(−n),   and its inverse is   x[n] = Σ_f X[f] · w(n) / period.
    # The padding adds only zeros to the first sum, so `forward` needs no columns for it.
    forward = _waves(period, -np.arange(size))
    back = _waves(period, np.arange(out_size)).T / period
    # PyTorch's convolution with the kernel k is y[j] = Σ_t k[t] · x[j + t − padding]. Substituting
    # the inverse transform for x, and using w(a + b) = w(a) · w(b), gives
    #     y[j] = Σ_f X[f] · K[f] · w(j) / period,   where   K[f] = Σ_t k[t] · w(t − padding).
    # So y is the inverse transform of X · K, and `kernel_forward` is the matrix that computes K.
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
    # lower one of each such pair is kept, and it counts twice in the inverse transform. With the
    # period 6, the frequencies 0 to 3 are kept, and 1 and 2 also stand for 5 and 4.
    period = len(rows)
    kept = np.arange(period // 2 + 1)
    has_partner = (kept != 0) & (2 * kept != period)  # The frequencies 0 and period / 2 have none.
    rows_back = rows_back[:, kept] * np.where(has_partner, 2, 1)  # (W', F)

    # The kernel's two-dimensional transform is the outer product of those along its two axes.
    # f and g are the row and column frequencies; u and v are a tap's row and column.
    spectrum = np.einsum("fv,gu->fguv", kernel_rows[kept], kernel_columns)
    spectrum = spectrum.reshape(-1, kernel[0] * kernel[1])  # (F · G, taps)

    return _Transforms(
        rows=_tensor(_real_rows(rows[kept])),
        rows_back=_tensor(_real_rows_back(rows_back)),
        columns=_tensor(_real_columns(columns)),
        columns_back=_tensor(_real_columns_back(columns_back)),
        columns_times_i=_tensor(_real_columns(1j * columns)),
        kernel_real=_tensor(spectrum.real),
        kernel_imaginary=_tensor(spectrum.imag),
    )


def _real_rows(matrix: np.ndarray) -> np.ndarray:
    """Convert the complex transform (F, W) along the rows to a real matrix (F · part, W)."""
    width = matrix.shape[1]
    blocks = _as_real(matrix)  # (F, output part, input part, W)
    # The images have no imaginary part, so only the input part 0 is needed.
    return blocks[:, :, 0].reshape(-1, width)


def _real_rows_back(matrix: np.ndarray) -> np.ndarray:
    """Convert the complex inverse (W', F) along the rows to a real matrix (W', F · part)."""
    out_width = len(matrix)
    blocks = _as_real(matrix)  # (W', output part, input part, F)
    # The convolution's result is real, so only the output part 0 is needed.
    real_output = blocks[:, 0]  # (W', input part, F)
    return real_output.transpose(0, 2, 1).reshape(out_width, -1)


def _real_columns(matrix: np.ndarray) -> np.ndarray:
    """Convert the complex column transform (G, H) to a real matrix (G · part, part · H)."""
    height = matrix.shape[1]
    blocks = _as_real(matrix)  # (G, output part, input part, H)
    return blocks.reshape(-1, 2 * height)


def _real_columns_back(matrix: np.ndarray) -> np.ndarray:
    """Convert the complex column inverse (H', G) to a real matrix (part · H', G · part)."""
    out_height = len(matrix)
    blocks = _as_real(matrix)  # (H', output part, input part, G)
    reordered = blocks.transpose(1, 0, 3, 2)  # (output part, H', G, input part)
    return reordered.reshape(2 * out_height, -1)


def _tensor(matrix: np.ndarray) -> Tensor:
    return torch.from_numpy(matrix.astype(np.float32))
