"""Converts transformer blocks with timm's attribute names to optimized frozen layers.

The frozen layers, which `prompted.frozen` defines, compute gradients only for their inputs, which
is all that prompt tuning needs. Constant factors (the attention scale and LayerScale) are folded
into the weights of the adjacent linear layers.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from fedscale.models.prompted.frozen import (
    Activation,
    FrozenBlock,
    FrozenLastBlock,
    FrozenLinear,
    FrozenMLP,
    FrozenNorm,
)


class UnsupportedLayerError(ValueError):
    """The model has a layer that the optimized prompt-tuning implementation does not support."""

    def __init__(self, message: str = "", feature: str = "") -> None:
        """Store the unsupported `feature`, which the slower implementation names in a note."""
        super().__init__(message)
        self.feature = feature


class Layers(NamedTuple):
    """A vision transformer's layers, divided into those before and after prompts are inserted.

    Attributes:
        embed: maps normalized images (batch, 3, height, width) to tokens (batch, tokens, channels),
            with the CLS token first. It uses the backbone's original modules, and does not depend
            on the prompts.
        norm_pre: the norm at the end of `embed`, if any, which is also applied to prompts.
        blocks: the remaining blocks except the last.
        last: the last block.
        norm: the final norm, in float32.
    """

    embed: Callable[[Tensor], Tensor]
    norm_pre: FrozenNorm | None
    blocks: list[FrozenBlock]
    last: FrozenLastBlock
    norm: FrozenNorm


def convert_blocks(
    blocks: Any, norm: Any, dtype: torch.dtype, device: torch.device
) -> tuple[list[FrozenBlock], FrozenLastBlock, FrozenNorm]:
    """Convert transformer blocks and the final LayerNorm to the optimized frozen layers.

    Return (all blocks but the last, the last block, the norm). The norm stays float32. The caller
    must first validate the model with `prompted.timm.check_supported`.
    """
    first = [_convert_block(block, dtype, device) for block in blocks[:-1]]
    last = _convert_last_block(blocks[-1], dtype, device)
    return first, last, convert_norm(norm, torch.float32, device)


_TIMM_ACTIVATIONS: dict[str, Activation] = {
    "GELU": "gelu",
    "GELUTanh": "gelu_tanh",
    "QuickGELU": "quick_gelu",
}


def activation_name(act: nn.Module) -> Activation | None:
    """Return an activation layer's name, or None if its backward pass is not implemented here."""
    if isinstance(act, nn.GELU):
        return "gelu" if act.approximate == "none" else "gelu_tanh"
    cls = type(act)
    return _TIMM_ACTIVATIONS.get(cls.__name__) if cls.__module__.startswith("timm.") else None


def layer_scale(block: nn.Module, number: int) -> Any:
    """Return a transformer block's LayerScale for attention (`number` 1) or for the MLP (2).

    Return `nn.Identity` if the block has none.
    """
    return getattr(block, f"ls{number}", nn.Identity())


def _layer_scale_weight(block: nn.Module, number: int) -> Tensor | None:
    """Return the per-channel factors of a block's LayerScale, or None if it has none."""
    return getattr(layer_scale(block, number), "gamma", None)


def convert_norm(norm: nn.LayerNorm, dtype: torch.dtype, device: torch.device) -> FrozenNorm:
    """Convert a LayerNorm to a frozen version that computes only the input gradient."""
    weight = None if norm.weight is None else norm.weight.detach().to(device, dtype)
    bias = None if norm.bias is None else norm.bias.detach().to(device, dtype)
    return FrozenNorm(weight, bias, norm.eps, norm.normalized_shape[0])


def _fold_scale(linear: nn.Linear, scale: Tensor | None) -> tuple[Tensor, Tensor | None]:
    """Return a linear layer's weight and bias, multiplied by a scale for each output channel."""
    weight = linear.weight.detach()
    bias = None if linear.bias is None else linear.bias.detach()
    if scale is not None:
        weight = weight * scale[:, None]
        if bias is not None:
            bias = bias * scale
    return weight, bias


def _query_scale(attn: Any) -> Tensor:
    """Return a factor per output of the qkv layer: 1/√(head size) for the query, and else 1."""
    scale = torch.ones_like(attn.qkv.weight[:, 0])
    scale[: len(scale) // 3] = attn.scale  # The first third of the outputs is the query.
    return scale


def _convert_block(block: Any, dtype: torch.dtype, device: torch.device) -> FrozenBlock:
    attn = block.attn
    return FrozenBlock(
        norm=convert_norm(block.norm1, dtype, device),
        qkv=FrozenLinear(*_fold_scale(attn.qkv, _query_scale(attn)), dtype=dtype, device=device),
        proj=FrozenLinear(
            *_fold_scale(attn.proj, _layer_scale_weight(block, 1)), dtype=dtype, device=device
        ),
        mlp=_convert_mlp(block, dtype, device),
        heads=attn.num_heads,
    )


def _convert_last_block(block: Any, dtype: torch.dtype, device: torch.device) -> FrozenLastBlock:
    """Convert the last block, of which only the output for the CLS token is needed.

    With a single query, no keys or values have to be computed. Let Q, K and V be one head's query,
    key and value weights, and P its columns of the output projection. Let xₜ be the normalized
    tokens, of which x₀ is the CLS token. Without biases:

    - The attention score of token t is (K xₜ)ᵀ (Q x₀) = xₜᵀ (KᵀQ x₀). The linear layer `probe` has
      the weight KᵀQ, and is applied only to x₀.
    - With the attention weights aₜ, the head's output is P Σₜ aₜ V xₜ = PV (Σₜ aₜ xₜ). The linear
      layer `gather` has the weight PV, and is applied only to that weighted mean of the tokens.
    """
    attn = block.attn
    heads = attn.num_heads
    # In the shapes and in `einsum`, h runs over the heads, e over the channels within a head, and
    # d, i and j over the model's channels.
    qkv_weight, qkv_bias = _fold_scale(attn.qkv, _query_scale(attn))
    Q, K, V = (part.unflatten(0, (heads, -1)) for part in qkv_weight.double().chunk(3))  # (h, e, d)
    proj_weight, proj_bias = _fold_scale(attn.proj, _layer_scale_weight(block, 1))
    P = proj_weight.double().unflatten(1, (heads, -1))  # (d, h, e)
    probe = torch.einsum("hei,hej->hij", K, Q)  # KᵀQ for each head
    gather = torch.einsum("dhe,hei->dhi", P, V)  # PV for each head

    probe_bias = None
    gather_bias = None if proj_bias is None else proj_bias.double()
    if qkv_bias is not None:
        # The key bias adds the same number to the scores of all tokens, so the softmax ignores it.
        query_bias, _, value_bias = qkv_bias.double().view(3, heads, -1)
        # A query bias b turns KᵀQ x₀ into KᵀQ x₀ + Kᵀb.
        probe_bias = torch.einsum("hei,he->hi", K, query_bias).flatten()
        # The attention weights sum to 1, so a value bias b adds the constant Pb for each head.
        constant = torch.einsum("dhe,he->d", P, value_bias)
        gather_bias = constant if gather_bias is None else gather_bias + constant

    # Flattened, `probe` is (h·d, d) and maps the CLS token to one vector per head. `gather` is
    # (d, h·d): it takes the heads' concatenated means, and so also sums over the heads.
    return FrozenLastBlock(
        norm=convert_norm(block.norm1, dtype, device),
        probe=FrozenLinear(probe.flatten(0, 1), probe_bias, dtype=dtype, device=device),
        gather=FrozenLinear(gather.flatten(1), gather_bias, dtype=dtype, device=device),
        mlp=_convert_mlp(block, dtype, device),
        heads=heads,
    )


def _convert_mlp(block: Any, dtype: torch.dtype, device: torch.device) -> FrozenMLP:
    act = activation_name(block.mlp.act)
    assert act is not None, "unsupported activations are rejected before conversion"
    fc2 = _fold_scale(block.mlp.fc2, _layer_scale_weight(block, 2))
    return FrozenMLP(
        norm=convert_norm(block.norm2, dtype, device),
        fc1=FrozenLinear(*_fold_scale(block.mlp.fc1, None), dtype=dtype, device=device),
        activation=act,
        fc2=FrozenLinear(*fc2, dtype=dtype, device=device),
    )
