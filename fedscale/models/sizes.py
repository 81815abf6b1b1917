"""Chooses a vision transformer's input size and resizes its position embeddings to match."""

from __future__ import annotations

import math
from functools import lru_cache
from typing import TYPE_CHECKING, Any

from fedscale.lazy import F, torch
from fedscale.models.specs import BackboneSpec, VisionModelSpec

if TYPE_CHECKING:
    from torch import Tensor

STANDARD_IMAGE_SIZE = 224
"""The image size, in pixels, at which most vision models are pretrained."""


@lru_cache(maxsize=16)
def _meta_model(network: VisionModelSpec) -> Any:
    """Build the timm model that `network` describes on the meta device, without any weights."""
    with torch.device("meta"):
        return network.make(0)  # With 0 classes, the model has no classifier.


@lru_cache(maxsize=16)
def backbone_spec(network: VisionModelSpec, side: int = 0) -> BackboneSpec:
    """Return a vision transformer's image size, patch size, width and pixel normalization.

    `side` is the input height and width in pixels; 0 selects the size used in pretraining.

    Raises:
        UnknownModelError: the model does not support prompts.
    """
    from fedscale.models.prompted.dispatch import check_supports_prompts

    module = _meta_model(network)
    check_supports_prompts(module, network.name)
    embedding = module.patch_embed
    return BackboneSpec(
        name=network.name,
        image_size=side or embedding.img_size[0],
        patch=embedding.patch_size[0],
        width=module.embed_dim,
        mean=network.mean,
        std=network.std,
    )


def _patch_embedding(network: VisionModelSpec) -> Any:
    """Return a vision transformer's patch embedding layer, or None for other architectures."""
    from fedscale.models.prompted.general import TRANSFORMERS

    module = _meta_model(network)
    # `TRANSFORMERS` holds timm's `VisionTransformer` and similar classes, such as `Beit`.
    return module.patch_embed if isinstance(module, TRANSFORMERS) else None


def check_image_size(network: VisionModelSpec, side: int) -> None:
    """Check that an image size is a multiple of the model's patch size.

    Raises:
        ValueError: it is not; the message suggests the nearest valid sizes.
    """
    embedding = _patch_embedding(network)
    if embedding is None:
        return
    patch = embedding.patch_size[0]
    if side % patch:
        below = side // patch * patch
        nearest_sizes = f"{below} or {below + patch}" if below else str(patch)
        raise ValueError(
            f"backbone.image_size={side}: the size must be a multiple of the patch size {patch}; "
            f"use {nearest_sizes}"
        )


def default_image_size(network: VisionModelSpec, data_size: int) -> int:
    """Choose the model's input resolution, given the dataset's image size `data_size` in pixels.

    A result of 0 means that the model keeps its default resolution. A ViT pretrained above 224
    pixels would take hours at its native size. It gets the images' size rounded up to whole patches
    instead, with at least 4 × 4 patches and at most 224 pixels.
    """
    from timm.models.vision_transformer import VisionTransformer

    embedding = _patch_embedding(network)
    if embedding is None or embedding.img_size[0] <= STANDARD_IMAGE_SIZE:
        return 0
    if not isinstance(_meta_model(network), VisionTransformer):
        return 0
    patch: int = embedding.patch_size[0]
    patches_per_side = max(4, math.ceil(data_size / patch))
    return min(patches_per_side, STANDARD_IMAGE_SIZE // patch) * patch


def resize_position_embeddings(vit: Any, side: int, antialias: bool | None) -> None:
    """Interpolate a vision transformer's position embeddings, in place, for `side`-pixel images.

    Other models are left unchanged. `antialias` is None for a model that uses timm's interpolation.
    For a model from the `transformers` library, it says whether that library antialiases when it
    interpolates, and the result then matches that library's.
    """
    from fedscale.models.prompted.general import TRANSFORMERS

    is_transformer = isinstance(vit, TRANSFORMERS)
    if not is_transformer or side == vit.patch_embed.img_size[0]:
        return
    original = getattr(vit, "pos_embed", None)  # Its shape is (1, tokens, channels).
    old_grid = vit.patch_embed.grid_size  # A grid is (rows, columns), counted in patches.
    vit.set_input_size(img_size=(side, side))  # This applies timm's interpolation.
    new_grid = vit.patch_embed.grid_size
    if antialias is None or original is None:
        return
    # Below half the original size, timm's result is kept too, because the interpolation of
    # `transformers` skips most positions and loses accuracy.
    if 2 * new_grid[0] < old_grid[0]:
        return

    # The CLS and register tokens come first and are not on the grid, so their embeddings are kept.
    # With `no_embed_class`, they have no position embeddings.
    prefix_tokens = 0 if vit.no_embed_class else vit.num_prefix_tokens
    patch_embeddings = original[:, prefix_tokens:].detach()  # (1, rows × columns, channels)
    # `F.interpolate` takes and returns the shape (1, channels, rows, columns).
    as_image = patch_embeddings.unflatten(1, old_grid).permute(0, 3, 1, 2)
    interpolated: Tensor = F.interpolate(as_image, new_grid, mode="bicubic", antialias=antialias)
    as_tokens = interpolated.flatten(2).transpose(1, 2)  # (1, rows × columns, channels)
    resized = torch.cat([original[:, :prefix_tokens], as_tokens], 1)
    vit.pos_embed = torch.nn.Parameter(resized.detach(), requires_grad=original.requires_grad)
