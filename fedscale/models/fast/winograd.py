"""Convolve with 3 × 3 kernels by Winograd's minimal filtering (Lavin and Gray 2016).

The output is cut into tiles of m × m pixels, each of which depends on n × n input pixels, where
n = m + 2. With three constant matrices, a tile of one channel is

    y = Aᵀ · ((G · kernel) ⊙ (Bᵀ · x)).

That takes n² multiplications instead of 9 m², which is a quarter for m = 4. The sum over the input
channels turns the elementwise product ⊙ into n² matrix products.

`plan` says when this is faster than a direct convolution. The functions here record nothing
for autograd; `operators` calls them in place of PyTorch's kernels.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from functools import cache
from typing import NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from fedscale.core.containers.slicing import batch_slices
from fedscale.models.fast import processor

POINTS = {2: (0, 1, -1), 4: (0, 2 / 3, -2 / 3, 3 / 2, -3 / 2)}
"""The finite interpolation points for each tile size.

With these, the rounding error is about twice that of a direct convolution, or 1e-6. The usual
points ±1 and ±2 give a larger one.
"""
TILES_PER_BLOCK = 256
"""The tiles that are transformed at a time, so that they stay in the CPU's cache."""
MAX_CHANNELS_TIMES_TILES = 2**16
"""A layer with very many channels takes fewer tiles at a time, to limit its memory."""

# These costs are counted in multiplications of a large matrix product. They were fitted to an AMD
# Zen 3, on which moving a value through memory takes far longer than multiplying it.
COST_PER_VALUE = {torch.channels_last: 64, torch.contiguous_format: 96}
"""The cost of each transformed value of the inputs and outputs, by their layout."""
AVX512_VALUE_FACTOR = 1.6
"""How much more each value costs on an AMD Zen 5, whose multiplications are twice as fast."""
COST_PER_WEIGHT = 64
"""The cost of each transformed weight."""
DIRECT_COST = 0.9
"""The cost of a direct convolution's multiplication, less a margin for the model's errors."""
DIRECT_BACKWARD_COST = 1.25
"""The same for the backward pass, whose direct kernel is slower."""


class _Transforms(NamedTuple):
    """The three matrices for flattened tiles and kernels."""

    inputs: Tensor  # Bᵀ, (n², n²)
    kernel: Tensor  # G, (n², 9)
    outputs: Tensor  # A, (n², m²)


class Plan(NamedTuple):
    """The best tile size for a convolution, and the multiplications that it saves."""

    tile: int
    saving: float


def plan(
    output_shape: Sequence[int], in_channels: int, layout: torch.memory_format, *, backward: bool
) -> Plan:
    """Choose the tile size. Unless the saving is positive, the direct convolution is faster."""
    batch, out_channels, height, width = output_shape
    channel_pairs = in_channels * out_channels
    direct = 9 * batch * height * width * channel_pairs
    direct_cost = direct * (DIRECT_BACKWARD_COST if backward else DIRECT_COST)
    value_cost = COST_PER_VALUE[layout] * (1 if processor.has_avx2_only() else AVX512_VALUE_FACTOR)
    tile_cost = channel_pairs + value_cost * (in_channels + out_channels)
    plans = []
    for tile in POINTS:
        num_tiles = batch * math.ceil(height / tile) * math.ceil(width / tile)
        cost = (tile + 2) ** 2 * (num_tiles * tile_cost + COST_PER_WEIGHT * channel_pairs)
        plans.append(Plan(tile, direct_cost - cost))
    return max(plans, key=lambda candidate: candidate.saving)


def forward(images: Tensor, weight: Tensor, padding: Sequence[int], tile: int) -> Tensor:
    """Return the convolution with stride 1 and no bias, with the channels last in memory."""
    matrices = _transforms(tile)
    batch, _, height, width = images.shape
    output_shape = batch, len(weight), height + 2 * padding[0] - 2, width + 2 * padding[1] - 2
    output = _TiledResult(images, output_shape, tile)
    filters = _transform_weight(weight, matrices.kernel)
    for block in output.blocks():
        x = output.transform(images, block, padding, matrices.inputs)
        output.write(block, torch.bmm(x, filters.mT))
    return output.images()


def backward(
    grad: Tensor, images: Tensor, weight: Tensor, padding: Sequence[int], tile: int
) -> tuple[Tensor, Tensor]:
    """Return the gradients of the images and of the weight, given that of the output.

    The first is a convolution of `grad` with the flipped kernel. The weight's gradient follows by
    differentiating that convolution, so both use the same transform of `grad`.
    """
    matrices = _transforms(tile)
    image_grad = _TiledResult(images, images.shape, tile)
    flipping_transform = matrices.kernel.flip(1)
    filters = _transform_weight(weight, flipping_transform)
    filter_grads = torch.empty_like(filters)
    grad_padding = [2 - pixels for pixels in padding]
    for index, block in enumerate(image_grad.blocks()):
        dy = image_grad.transform(grad, block, grad_padding, matrices.inputs)
        image_grad.write(block, torch.bmm(dy, filters))
        x = image_grad.transform(images, block, (0, 0), matrices.outputs)
        filter_grads.baddbmm_(dy.mT, x, beta=1 if index else 0)  # 0 ignores the empty memory.
    weight_grad = filter_grads.flatten(1).T @ flipping_transform
    return image_grad.images(), weight_grad.view(weight.shape)


class _Block(NamedTuple):
    """The tiles in some rows of some images."""

    samples: slice
    rows: slice


class _TiledResult:
    """The result of a convolution, which is computed block by block."""

    def __init__(self, like: Tensor, shape: Sequence[int], tile: int) -> None:
        self.batch, channels, self.height, self.width = shape
        self.tile = tile
        self.rows = math.ceil(self.height / tile)
        self.columns = math.ceil(self.width / tile)
        self.pixels = like.new_empty(self.batch, self.rows, tile, self.columns, tile, channels)

    def blocks(self) -> Iterator[_Block]:
        """Yield several whole images at a time, or parts of one large image."""
        tiles = min(TILES_PER_BLOCK, MAX_CHANNELS_TIMES_TILES / self.pixels.shape[-1])
        rows_per_block = math.ceil(tiles / self.columns)
        samples_per_block = max(1, rows_per_block // self.rows)
        for samples in batch_slices(self.batch, samples_per_block):
            for rows in batch_slices(self.rows, rows_per_block):
                yield _Block(samples, rows)

    def transform(
        self, images: Tensor, block: _Block, padding: Sequence[int], matrix: Tensor
    ) -> Tensor:
        """Apply `matrix` to the patch of `images` at each tile; return (n², tiles, channels)."""
        _, channels, height, width = images.shape
        side = math.isqrt(matrix.shape[1])
        overlap = side - self.tile
        # A negative margin crops the images, which selects the block's rows.
        top = padding[0] - block.rows.start * self.tile
        bottom = block.rows.stop * self.tile + overlap - padding[0] - height
        left = padding[1]
        right = self.columns * self.tile + overlap - left - width
        pixels = images[block.samples].permute(0, 2, 3, 1)
        padded = F.pad(pixels, (0, 0, left, right, top, bottom))
        # `patches` has the shape (samples, rows, columns, channels, side, side).
        patches = padded.unfold(1, side, self.tile).unfold(2, side, self.tile)
        flat_patches = patches.permute(4, 5, 0, 1, 2, 3).reshape(side * side, -1)
        return (matrix @ flat_patches).view(len(matrix), -1, channels)

    def write(self, block: _Block, products: Tensor) -> None:
        """Transform the products (n², tiles, channels) of a block back to pixels."""
        destination = self.pixels[block.samples, block.rows].permute(2, 4, 0, 1, 3, 5)
        tiles = _transforms(self.tile).outputs.T @ products.flatten(1)
        destination.copy_(tiles.view(destination.shape))

    def images(self) -> Tensor:
        """Return the result as (batch, channels, height, width), without the tiles' overhang."""
        pixels = self.pixels.flatten(3, 4).flatten(1, 2)
        return pixels[:, : self.height, : self.width].permute(0, 3, 1, 2)


def _transform_weight(weight: Tensor, matrix: Tensor) -> Tensor:
    """Apply `matrix` to each kernel; return (n², out_channels, in_channels)."""
    return (matrix @ weight.reshape(-1, 9).T).view(len(matrix), *weight.shape[:2])


@cache
@torch.inference_mode(mode=False)  # Training may use matrices that evaluation has cached.
def _transforms(tile: int) -> _Transforms:
    """Return the matrices of the Toom-Cook construction, which evaluates and interpolates."""
    points = np.array(POINTS[tile], dtype=np.float64)

    def evaluation(coefficients: int) -> np.ndarray:
        """Return the matrix that evaluates a polynomial at the points, and at infinity."""
        leading_coefficient = np.eye(coefficients)[-1]
        return np.vstack([np.vander(points, coefficients, increasing=True), leading_coefficient])

    def along_both_axes(matrix: np.ndarray) -> Tensor:
        return torch.from_numpy(np.kron(matrix, matrix).astype(np.float32))

    interpolation = np.linalg.inv(evaluation(tile + 2))
    return _Transforms(
        inputs=along_both_axes(interpolation.T),
        kernel=along_both_axes(evaluation(3)),
        outputs=along_both_axes(evaluation(tile)),
    )
