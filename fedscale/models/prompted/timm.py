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
    UnsupportedLayerError,
    activation_name,
    convert_blocks,
    convert_norm,
    layer_scale,
)

NORMS = (nn.LayerNorm, LayerNorm, LayerNormFp32)
PATCH_POOLING = "pooling over the patches"
GPU_BATCH_SIZE = 32
"""Images per GPU pass through ConViT's positional blocks. Each of ConViT-Base's attention maps then
takes 79 MB (32 images × 16 heads × 196² float32 values)."""


def convert_model(model: Any, *, dtype: torch.dtype, device: torch.device) -> Layers:
    """Convert a timm vision transformer to the optimized frozen layers for prompt tuning.

    The blocks use `dtype`, and the final norm stays float32. Constant factors (the attention scale
    and LayerScale) are multiplied into the weights of the adjacent linear layers.

    Raises:
        UnsupportedLayerError: the model has a layer that cannot be converted exactly.
    """
    check_supported(model)
    if isinstance(model, ConVit):
        # The first `local_up_to_layer` blocks are the positional ones, which `embed_convit` runs.
        blocks: Any = model.blocks[model.local_up_to_layer :]
        rest = convert_blocks(blocks, model.norm, dtype, device)
        # The fields are the embedding, the norm before the first block, and the converted layers.
        return Layers(partial(embed_convit, model), None, *rest)
    norm_pre = None
    if not isinstance(model.norm_pre, nn.Identity):
        norm_pre = convert_norm(model.norm_pre, dtype, device)
    rest = convert_blocks(model.blocks, model.norm, dtype, device)
    return Layers(partial(embed, model), norm_pre, *rest)


def embed(vit: Any, images: Tensor) -> Tensor:
    """Embed images as a ViT's input tokens: CLS, any register tokens, and the patches."""
    tokens: Tensor = vit.norm_pre(vit._pos_embed(vit.patch_embed(images)))
    return tokens


def embed_convit(model: Any, images: Tensor) -> Tensor:
    """Embed images with ConViT's positional attention blocks, and prepend the CLS token.

    The result has shape (batch, 1 + patches, width). The CLS token has no position embedding.
    """
    x = model.patch_embed(images)
    if model.use_pos_embed:
        x = x + model.pos_embed
    # On a CPU, one image per pass keeps the rounding independent of the batch size.
    rows = []
    for batch in x.split(1 if x.device.type == "cpu" else GPU_BATCH_SIZE):
        tokens = batch
        for block in model.blocks[: model.local_up_to_layer]:
            tokens = block(tokens)
        rows.append(torch.cat([model.cls_token.expand(len(tokens), -1, -1), tokens], 1))
    return torch.cat(rows)


def check_supported(model: Any) -> None:
    """Check that the optimized prompt-tuning layers can reproduce a timm model's forward pass.

    Raises:
        UnsupportedLayerError: names the first unsupported feature.
    """
    require(type(model) in (VisionTransformer, ConVit), model, "a custom forward pass")
    if type(model) is ConVit:
        require(model.global_pool != "avg", model, "average pooling")
        blocks = model.blocks[model.local_up_to_layer :]
    else:
        require(model.has_class_token, model, "no CLS token")
        require(model.attn_pool is None, model, "attention pooling")
        require(isinstance(model.fc_norm, nn.Identity), model, "a norm after pooling")
        norm_pre_class = type(model.norm_pre)
        require(
            norm_pre_class in (nn.Identity, *NORMS), model, f"first norm {norm_pre_class.__name__}"
        )
        blocks = model.blocks
    require(len(blocks) > 0, model, "no CLS token before its last block")
    require(type(model.norm) in NORMS, model, f"final norm {class_name(model.norm)}")
    for block in blocks:
        require(type(block) in (Block, convit.Block), model, f"blocks {class_name(block)}")
        is_known_attention = type(block.attn) in (Attention, convit.MHSA)
        require(is_known_attention, model, f"attention {class_name(block.attn)}")
        _check_block(model, block)
    # This check comes last, so that `head_corrections` can tell if it is the only obstacle.
    require(model.global_pool in ("token", ""), model, PATCH_POOLING)


def _check_block(model: nn.Module, block: Any) -> None:
    attention = block.attn
    mlp = block.mlp
    require(_absent(attention, "q_norm"), model, "normalised queries and keys (qk_norm)")
    require(_absent(attention, "norm"), model, "scale_attn_norm")
    require(getattr(attention, "gate", None) is None, model, "gated attention")
    require(type(mlp) is Mlp and isinstance(mlp.fc1, nn.Linear), model, f"MLP {class_name(mlp)}")
    require(isinstance(mlp.norm, nn.Identity), model, "scale_mlp_norm")
    require(activation_name(mlp.act) is not None, model, f"activation {class_name(mlp.act)}")
    for norm in (block.norm1, block.norm2):
        require(type(norm) in NORMS, model, f"norm {class_name(norm)}")
    # Number 1 scales the attention's output, and number 2 the MLP's.
    for scale in (layer_scale(block, 1), layer_scale(block, 2)):
        require(type(scale) in (nn.Identity, LayerScale), model, f"scale {class_name(scale)}")


def require(holds: bool, model: nn.Module, what: str) -> None:
    """Raise `UnsupportedLayerError` if the condition `holds` is false.

    `what` describes the unsupported feature of `model` in the error message.
    """
    if not holds:
        raise UnsupportedLayerError(
            f"backbone {class_name(model)} with {what} is not supported by the optimized "
            "prompt-tuning implementation; choose a standard ViT",
            feature=what,
        )


def class_name(module: Any) -> str:
    """Return the name of a module's class."""
    return type(module).__name__


def _absent(module: nn.Module, name: str) -> bool:
    """Return whether a module's optional layer `name` is missing or is the identity."""
    return isinstance(getattr(module, name, nn.Identity()), nn.Identity)
