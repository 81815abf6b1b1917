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

    A complex number is stored as two real ones, so an axis of n complex numbers has 2n entries. The
    shapes below write this in two ways. In "n · 2", the real and imaginary parts alternate. In
    "2 · n", all real parts come first. Each matrix uses the order in which the previous step of
    `conv2d` leaves its result, so that no data has to be rearranged between the steps.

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
    row_frequencies = (width + padding[1]) // 2 + 1  # F in the notation of `_Transforms`
    column_frequencies = height + padding[0]  # G
    frequencies = column_frequencies * row_frequencies
    taps = kernel_height * kernel_width
    spectrum_values = 2 * frequencies * inputs * outputs  # real numbers in the transformed weight

    # Count the multiplications per sample. Applying a matrix to a vector takes one multiplication
    # per matrix element, so each count is the number of vectors times the size of the matrix.
    # Each input channel has H rows. Their transforms form F columns, to each of which two matrices
    # are applied: `columns` and `columns_times_i`.
    along_rows = height * (2 * row_frequencies) * width
    along_columns = 2 * row_frequencies * (2 * column_frequencies) * (2 * height)
    transform = inputs * (along_rows + along_columns)
    # Each number of the transformed weight multiplies a real and an imaginary part of the input.
    product = 2 * spectrum_values
    # Each output channel has F columns to transform back, and then H' rows.
    back_along_columns = row_frequencies * (2 * out_height) * (2 * column_frequencies)
    back_along_rows = out_height * out_width * (2 * row_frequencies)
    inverse = outputs * (back_along_columns + back_along_rows)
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
    # the previous step's tensor.
    batch, inputs, height, width = images.shape
    outputs, _, kernel_height, kernel_width = weight.shape
    matrices = _transforms((height, width), (kernel_height, kernel_width), padding)

    # Transform along the image rows: (W, H · batch · inputs) becomes (F · 2, H · batch · inputs).
    x = matrices.rows @ images.permute(3, 2, 0, 1).reshape(width, -1)
    # In memory, the axes are now (F, 2, H, batch, inputs). The view only groups them differently.
    x = x.view(-1, 2 * height, batch * inputs)  # (F, 2 · H, batch · inputs)
    row_frequencies = len(x)
    flat_kernel = weight.permute(2, 3, 1, 0).reshape(-1, inputs * outputs)  # The taps come first.

    # Transform along the image columns, which gives the images' spectrum x. A second matrix gives
    # i · x. Each product has the shape (F, G · 2, batch · inputs), so its axes in memory are
    # (F, G, 2, batch, inputs). The view groups them as (F · G, 2 · batch, inputs). Each frequency
    # then has one matrix, whose rows are the samples' real parts and then their imaginary parts.
    x, x_times_i = (
        torch.bmm(matrix.expand(row_frequencies, -1, -1), x).view(-1, 2 * batch, inputs)
        for matrix in (matrices.columns, matrices.columns_times_i)
    )

    # The kernel's spectrum is `real` + i · `imaginary`, each of shape (F · G, inputs, outputs).
    # Multiplying by it takes two real products, which also sum over the input channels:
    #     y = x @ (real + i · imaginary) = x @ real + (i · x) @ imaginary
    real = (matrices.kernel_real @ flat_kernel).view(-1, inputs, outputs)
    imaginary = (matrices.kernel_imaginary @ flat_kernel).view(-1, inputs, outputs)
    y = torch.bmm(x, real).baddbmm_(x_times_i, imaginary)  # (F · G, 2 · batch, outputs)

    # Transform back along the image columns, which gives (F, 2 · H', batch · outputs).
    y = y.view(row_frequencies, -1, batch * outputs)  # (F, G · 2, batch · outputs)
    y = torch.bmm(matrices.columns_back.expand(row_frequencies, -1, -1), y)
    # Regroup that as (F · 2, H' · batch · outputs), and transform back along the image rows, which
    # gives (W', H' · batch · outputs).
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
    has_partner = 2 * kept % period != 0  # The frequencies 0 and period / 2 have none.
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
    """Convert the complex transform (F, W) along the rows to a real matrix (F · 2, W)."""
    width = matrix.shape[1]
    blocks = _as_real(matrix)  # (F, output part, input part, W)
    # The images have no imaginary part, so only the input part 0 is needed.
    return blocks[:, :, 0].reshape(-1, width)


def _real_rows_back(matrix: np.ndarray) -> np.ndarray:
    """Convert the complex inverse (W', F) along the rows to a real matrix (W', F · 2)."""
    out_width = len(matrix)
    blocks = _as_real(matrix)  # (W', output part, input part, F)
    # The convolution's result is real, so only the output part 0 is needed.
    real_output = blocks[:, 0]  # (W', input part, F)
    return real_output.transpose(0, 2, 1).reshape(out_width, -1)


def _real_columns(matrix: np.ndarray) -> np.ndarray:
    """Convert the complex transform (G, H) along the columns to a real matrix (G · 2, 2 · H)."""
    height = matrix.shape[1]
    blocks = _as_real(matrix)  # (G, output part, input part, H)
    return blocks.reshape(-1, 2 * height)


def _real_columns_back(matrix: np.ndarray) -> np.ndarray:
    """Convert the complex inverse (H', G) along the columns to a real matrix (2 · H', G · 2)."""
    out_height = len(matrix)
    blocks = _as_real(matrix)  # (H', output part, input part, G)
    reordered = blocks.transpose(1, 0, 3, 2)  # (output part, H', G, input part)
    return reordered.reshape(2 * out_height, -1)


def _tensor(matrix: np.ndarray) -> Tensor:
    return torch.from_numpy(matrix.astype(np.float32))
