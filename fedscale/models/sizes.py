"""Sizes of a transformer and of the pictures that it is given; its positions follow them."""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING, Any

from fedscale.lazy import F, torch
from fedscale.models.specs import BackboneSpec, Network

if TYPE_CHECKING:
    from torch import Tensor

USUAL = 224
"""Side of the pictures that most published networks learned from, pixels."""


@lru_cache(maxsize=16)
def spec(network: Network, side: int = 0) -> BackboneSpec:
    """Return the sizes of a transformer; side: of its pictures, 0 = as it was made.

    Raises:
        Unknown: it is none, or one that takes no prompts.
    """
    from fedscale.models.prompted.dispatch import check

    module = _empty(network)
    check(module, network.name)
    pictures = module.patch_embed
    sizes = side or pictures.img_size[0], pictures.patch_size[0], module.embed_dim
    return BackboneSpec(network.name, *sizes, network.mean, network.std)


@lru_cache(maxsize=16)
def _empty(network: Network) -> Any:
    """Return it without memory for its weights, to be looked at."""
    with torch.device("meta"):
        return network.make(0)


def _grid(network: Network) -> tuple[int, int]:
    """Return the sides of a transformer's pictures and patches; 0, 0 of other networks."""
    from fedscale.models.prompted.general import TRANSFORMERS

    module = _empty(network)
    pictures: Any = module.patch_embed if isinstance(module, TRANSFORMERS) else None
    return (pictures.img_size[0], pictures.patch_size[0]) if pictures else (0, 0)


def check(network: Network, side: int) -> None:
    """Refuse a size of pictures that whole patches do not fill.

    Raises:
        ValueError: names the nearest that they do.
    """
    _, patch = _grid(network)
    if patch and side % patch:
        below = side // patch * patch
        near = f"{below} and {below + patch}" if below else str(patch)
        raise ValueError(
            f"backbone.image_size={side}: patches of {patch} × {patch} pixels do not fill it; "
            f"nearest: {near}"
        )


def usual(network: Network, pictures: int) -> int:
    """Return the side that pictures get unasked; 0 = as they are, or what the network asks for.

    A transformer made for more than 224 pixels takes other sizes as well, and hours at its own:
    pictures are enlarged no further than whole patches ask for, and four by four of them.
    """
    from timm.models.vision_transformer import VisionTransformer

    own, patch = _grid(network)
    if own <= USUAL or not isinstance(_empty(network), VisionTransformer):
        return 0
    return min(max(4, -(-pictures // patch)), USUAL // patch) * patch


def resize(vit: Any, side: int, antialias: bool | None) -> None:
    """Fit a transformer's positions to pictures of another size; others stay as they are.

    antialias: as of `Network`: `transformers` resizes them otherwise than timm does. Below half
        their size that would leave most positions out, and cost DINOv2-small 12 points at 56
        pixels: there timm's way holds for all.
    """
    from fedscale.models.prompted.general import TRANSFORMERS

    known = isinstance(vit, TRANSFORMERS)
    if not known or side == vit.patch_embed.img_size[0]:
        return
    before, old = getattr(vit, "pos_embed", None), vit.patch_embed.grid_size
    vit.set_input_size(img_size=(side, side))
    size = vit.patch_embed.grid_size
    if antialias is None or before is None or 2 * size[0] < old[0]:
        return
    fixed = 0 if vit.no_embed_class else vit.num_prefix_tokens
    grid = before[:, fixed:].detach().unflatten(1, old).permute(0, 3, 1, 2)
    new: Tensor = F.interpolate(grid, size, mode="bicubic", antialias=antialias)
    resized = torch.cat([before[:, :fixed], new.flatten(2).transpose(1, 2)], 1)
    vit.pos_embed = torch.nn.Parameter(resized.detach(), requires_grad=before.requires_grad)
