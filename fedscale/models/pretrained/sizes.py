"""Chooses a vision model's input size, and adapts the model to it."""

from __future__ import annotations

import copy
import math
import warnings
from functools import lru_cache
from typing import TYPE_CHECKING, Any

from fedscale.core import machine
from fedscale.core.lazy import F, torch
from fedscale.models.pretrained.architecture import meta_model
from fedscale.models.pretrained.specs import BackboneSpec, VisionModelSpec

if TYPE_CHECKING:
    from torch import Tensor

STANDARD_IMAGE_SIZE = 224
"""The image size, in pixels, at which most vision models are pretrained."""


@lru_cache(maxsize=16)
def backbone_spec(network: VisionModelSpec, side: int = 0) -> BackboneSpec:
    """Return a vision transformer's image size, patch size, width and pixel normalization.

    `side` is the input height and width in pixels; 0 selects the size used in pretraining.

    Raises:
        UnknownModelError: the model does not support prompts.
    """
    from fedscale.models.prompted.dispatch import check_supports_prompts

    module = meta_model(network)
    check_supports_prompts(module, network.name)
    embedding = module.patch_embed
    side = side or embedding.img_size[0]
    grid = 0
    if _is_hybrid(embedding):
        resized = copy.deepcopy(embedding)
        with torch.device("meta"):
            resized.set_input_size(img_size=(side, side))
        grid = resized.grid_size[0]
    return BackboneSpec(
        name=network.name,
        image_size=side,
        patch=embedding.patch_size[0],
        width=module.embed_dim,
        mean=network.mean,
        std=network.std,
        grid=grid,
    )


def _is_hybrid(embedding: Any) -> bool:
    """Return whether a patch embedding takes its patches from the feature map of a CNN."""
    return hasattr(embedding, "feature_size")


def _built_for(module: Any) -> Any:
    """Return the image size of a model's patch embedding, or None if it states none."""
    embedding = getattr(module, "patch_embed", None)
    return getattr(embedding, "img_size", None)


def _patch_embedding(network: VisionModelSpec) -> Any:
    """Return a vision transformer's patch embedding layer, or None for other architectures."""
    from fedscale.models.prompted.general import TRANSFORMERS

    module = meta_model(network)
    # `TRANSFORMERS` holds timm's `VisionTransformer` and similar classes, such as `Beit`.
    return module.patch_embed if isinstance(module, TRANSFORMERS) else None


def check_image_size(network: VisionModelSpec, side: int) -> None:
    """Check that a model which was built for one image size can be adapted to `side` pixels.

    Raises:
        ValueError: it cannot; the message suggests valid sizes.
    """
    embedding = _patch_embedding(network)
    if embedding is None or _is_hybrid(embedding):
        if network.fixed:
            check_forward_pass(network, side)
        return
    patch = embedding.patch_size[0]
    if side % patch:
        below = side // patch * patch
        nearest_sizes = f"{below} or {below + patch}" if below else str(patch)
        raise ValueError(
            f"backbone.image_size={side}: the size must be a multiple of the patch size {patch}; "
            f"use {nearest_sizes}"
        )


def check_forward_pass(network: VisionModelSpec, side: int) -> None:
    """Raise a ValueError if the model fails on images of `side` pixels, but not at its own size."""
    built_for = _built_for(meta_model(network))
    own_side = built_for[0] if isinstance(built_for, tuple) else network.learned
    if side == own_side or _runs_at(network, side, resized=False):
        return
    if not _runs_at(network, side, resized=True) and _runs_at(network, own_side, resized=False):
        raise ValueError(
            f"backbone.image_size={side}: {network.name} cannot take images of {side} pixels; "
            f"set backbone.image_size={own_side}"
        ) from None


@lru_cache(maxsize=64)
def _runs_at(network: VisionModelSpec, side: int, *, resized: bool) -> bool:
    """Return whether a model takes images of `side` pixels, as built or after timm's resizing."""
    with torch.random.fork_rng(devices=[]), torch.no_grad():
        try:
            module = network.make(0).eval()
            if resized:
                _resize_with_timm(module, side)
            module(torch.zeros(1, 3, side, side))
        except Exception as error:  # Models report a wrong size with errors of many kinds.
            return machine.is_out_of_memory(error, host=True)
    return True


def set_input_size(module: Any, network: VisionModelSpec, side: int) -> None:
    """Adapt a model of the architecture `network`, in place, to images of `side` pixels."""
    resize_position_embeddings(module, side, network.antialias)
    if _built_for(module) == (side, side) or not hasattr(module, "set_input_size"):
        return
    # Resizing shrinks attention windows, so a model that takes the images as it is stays unchanged.
    if not _runs_at(network, side, resized=False):
        _resize_with_timm(module, side)


def _resize_with_timm(module: Any, side: int) -> None:
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", module="timm.layers.interpolate")  # about timm's own code
        module.set_input_size(img_size=(side, side))


def default_image_size(network: VisionModelSpec, data_size: int) -> int:
    """Choose the model's input resolution, given the dataset's image size `data_size` in pixels.

    A result of 0 means that the model keeps its default resolution. A ViT pretrained above 224
    pixels would take hours at its native size. It gets the images' size rounded up to whole patches
    instead, with at least 4 × 4 patches and at most 224 pixels. Images are always resized to
    squares, so a model that accepts only other rectangles is adapted to their height.
    """
    from timm.models.vision_transformer import VisionTransformer

    module = meta_model(network)
    built_for = _built_for(module)
    if not isinstance(built_for, tuple):
        return 0
    height, width = built_for
    if height <= STANDARD_IMAGE_SIZE or not isinstance(module, VisionTransformer):
        needs_square = height != width and not _runs_at(network, network.learned, resized=False)
        return height if needs_square else 0
    patch: int = module.patch_embed.patch_size[0]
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
