"""The layer sizes of the built-in CNN, which estimates need without importing PyTorch."""

from __future__ import annotations

from collections.abc import Sequence

MIN_POOLED_SIDE = 4
"""The built-in CNN pools only feature maps of at least this height, so that 2 × 2 pixels remain."""


def pooled_sides(image_size: int, num_layers: int) -> tuple[int, ...]:
    """Return the side length of the feature map after each convolution and its pooling."""
    side = image_size
    sides = []
    for _ in range(num_layers):
        if side >= MIN_POOLED_SIDE:
            side //= 2
        sides.append(side)
    return tuple(sides)


def parameter_shapes(
    image_size: int, channels: int, widths: Sequence[int], num_classes: int
) -> dict[str, tuple[int, ...]]:
    """Return the shape of each weight and bias by name, in layer order."""
    shapes: dict[str, tuple[int, ...]] = {}
    for layer, width in enumerate(widths, 1):
        shapes[f"conv{layer}.weight"] = (width, channels, 3, 3)
        shapes[f"conv{layer}.bias"] = (width,)
        channels = width
    last_side = pooled_sides(image_size, len(widths))[-1]
    shapes["head.weight"] = (num_classes, channels * last_side**2)
    shapes["head.bias"] = (num_classes,)
    return shapes
