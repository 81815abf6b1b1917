"""Converts supported timm transformers to the optimized layers of `prompted.frozen`.

ConViT starts with gated positional attention blocks, which are defined only on the patch grid
(d'Ascoli et al., arXiv 2103.10697, eq. 7–9). The CLS token and the prompts are inserted after these
blocks, so their output does not depend on the prompts.
"""

from __future__ import annotations

from functools import partial
from typing import Any

import torch
from timm.layers import LayerNorm, LayerNormFp32, LayerScale, Mlp
from timm.layers.attention import Attention
from timm.models import convit
from timm.models.convit import ConVit
from timm.models.vision_transformer import Block, VisionTransformer
from torch import Tensor, nn

from fedscale.models.prompted.layers import (
    Layers,
    Unsupported,
    activation,
    norm_of,
    scale_of,
    stack,
)

NORMS = (nn.LayerNorm, LayerNorm, LayerNormFp32)
GPU_BATCH_SIZE = 32
"""Images per GPU pass through ConViT's positional blocks. Each of ConViT-Base's attention maps then
takes 79 MB (32 images × 16 heads × 196² float32 values)."""


def read(model: Any, *, dtype: torch.dtype, device: torch.device) -> Layers:
    """Convert the layers that process prompts to `dtype`; the final norm stays float32.

    The attention scale is folded into the query weights, and LayerScale into the preceding layer.

    Raises:
        UnsupportedLayerError: the model has a layer that cannot be converted exactly.
    """
    check(model)
    if isinstance(model, ConVit):
        blocks: Any = model.blocks[model.local_up_to_layer :]
        rest = stack(blocks, model.norm, dtype, device)
        return Layers(partial(positional, model), None, *rest)
    first = model.norm_pre
    pre = None if isinstance(first, nn.Identity) else norm_of(first, dtype, device)
    return Layers(partial(embed, model), pre, *stack(model.blocks, model.norm, dtype, device))


def embed(vit: Any, images: Tensor) -> Tensor:
    """Embed images as the first block's input: CLS, any register tokens, and patches."""
    tokens: Tensor = vit.norm_pre(vit._pos_embed(vit.patch_embed(images)))
    return tokens


def positional(model: Any, images: Tensor) -> Tensor:
    """Run ConViT's positional blocks and prepend CLS: (B, 3, S, S) → (B, T + 1, d).

    The CLS token has no position embedding.
    """
    x = model.patch_embed(images)
    if model.use_pos_embed:
        x = x + model.pos_embed
    # On a CPU, one image per pass keeps the rounding independent of the batch size.
    rows = []
    for batch in x.split(1 if x.device.type == "cpu" else GPU_BATCH_SIZE):
        for block in model.blocks[: model.local_up_to_layer]:
            batch = block(batch)
        rows.append(torch.cat([model.cls_token.expand(len(batch), -1, -1), batch], 1))
    return torch.cat(rows)


def check(model: Any) -> None:
    """Check that the optimized layers can reproduce a timm model's forward pass.

    Raises:
        UnsupportedLayerError: names the first unsupported feature.
    """
    need(type(model) in (VisionTransformer, ConVit), model, "a custom forward pass")
    if type(model) is ConVit:
        need(model.global_pool != "avg", model, "average pooling")
        blocks = model.blocks[model.local_up_to_layer :]
    else:
        need(model.has_class_token, model, "no CLS token")
        need(model.attn_pool is None, model, "attention pooling")
        need(isinstance(model.fc_norm, nn.Identity), model, "a norm after pooling")
        first = type(model.norm_pre)
        need(first in (nn.Identity, *NORMS), model, f"first norm {first.__name__}")
        blocks = model.blocks
    need(len(blocks) > 0, model, "no CLS token before its last block")
    need(type(model.norm) in NORMS, model, f"final norm {kind(model.norm)}")
    for block in blocks:
        need(type(block) in (Block, convit.Block), model, f"blocks {kind(block)}")
        known = type(block.attn) in (Attention, convit.MHSA)
        need(known, model, f"attention {kind(block.attn)}")
        _check_block(model, block)


def _check_block(model: nn.Module, block: Any) -> None:
    a, mlp = block.attn, block.mlp
    need(_absent(a, "q_norm"), model, "normalised queries and keys (qk_norm)")
    need(_absent(a, "norm"), model, "scale_attn_norm")
    need(getattr(a, "gate", None) is None, model, "gated attention")
    need(type(mlp) is Mlp and isinstance(mlp.fc1, nn.Linear), model, f"MLP {kind(mlp)}")
    need(isinstance(mlp.norm, nn.Identity), model, "scale_mlp_norm")
    need(activation(mlp.act) is not None, model, f"activation {kind(mlp.act)}")
    for norm in (block.norm1, block.norm2):
        need(type(norm) in NORMS, model, f"norm {kind(norm)}")
    for scale in (scale_of(block, 1), scale_of(block, 2)):
        need(type(scale) in (nn.Identity, LayerScale), model, f"scale {kind(scale)}")


def need(holds: bool, model: nn.Module, what: str) -> None:
    """Raise `UnsupportedLayerError` naming the model's feature `what`, unless `holds` is true."""
    if not holds:
        raise Unsupported(f"backbone {kind(model)} with {what} is not supported")


def kind(module: Any) -> str:
    """Return the name of a module's class."""
    return type(module).__name__


def _absent(module: nn.Module, name: str) -> bool:
    return isinstance(getattr(module, name, nn.Identity()), nn.Identity)
