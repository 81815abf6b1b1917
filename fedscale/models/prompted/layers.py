"""Converts transformer blocks with timm's attribute names to optimized frozen layers."""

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
        super().__init__(message)
        self.feature = feature


class Layers(NamedTuple):
    """A vision transformer's layers, divided into those before and after prompts are inserted.

    Attributes:
        embed: maps normalized images (B, 3, S, S) to tokens (B, T, d), CLS first, with the
            backbone's original modules. It does not depend on the prompts.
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
    first = [_block(block, dtype, device) for block in blocks[:-1]]
    last = _last(blocks[-1], dtype, device)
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
    kind = type(act)
    return _TIMM_ACTIVATIONS.get(kind.__name__) if kind.__module__.startswith("timm.") else None


def layer_scale(block: nn.Module, number: int) -> Any:
    """Return a transformer block's LayerScale for attention (`number` 1) or for the MLP (2).

    Return `nn.Identity` if the block has none.
    """
    return getattr(block, f"ls{number}", nn.Identity())


def _gamma(block: nn.Module, number: int) -> Tensor | None:
    return getattr(layer_scale(block, number), "gamma", None)


def convert_norm(norm: nn.LayerNorm, dtype: torch.dtype, device: torch.device) -> FrozenNorm:
    """Convert a LayerNorm to a frozen version that computes only the input gradient."""
    weight, bias = (
        None if p is None else p.detach().to(device, dtype) for p in (norm.weight, norm.bias)
    )
    return FrozenNorm(weight, bias, norm.eps, norm.normalized_shape[0])


def _fold_scale(linear: nn.Linear, scale: Tensor | None) -> tuple[Tensor, Tensor | None]:
    """Return a linear layer's weight and bias, multiplied by a scale for each output channel."""
    w, b = linear.weight.detach(), None if linear.bias is None else linear.bias.detach()
    if scale is None:
        return w, b
    return w * scale[:, None], None if b is None else b * scale


def _query_scale(attn: Any) -> Tensor:
    scale = torch.ones_like(attn.qkv.weight[:, 0])
    scale[: len(scale) // 3] = attn.scale
    return scale


def _block(block: Any, dtype: torch.dtype, device: torch.device) -> FrozenBlock:
    attn = block.attn
    return FrozenBlock(
        norm=convert_norm(block.norm1, dtype, device),
        qkv=FrozenLinear(*_fold_scale(attn.qkv, _query_scale(attn)), dtype=dtype, device=device),
        proj=FrozenLinear(*_fold_scale(attn.proj, _gamma(block, 1)), dtype=dtype, device=device),
        mlp=_mlp(block, dtype, device),
        heads=attn.num_heads,
    )


def _last(block: Any, dtype: torch.dtype, device: torch.device) -> FrozenLastBlock:
    attn, H = block.attn, block.attn.num_heads
    w, b = _fold_scale(attn.qkv, _query_scale(attn))
    Q, K, V = (part.unflatten(0, (H, -1)) for part in w.double().chunk(3))  # (H, e, d)
    w, bias = _fold_scale(attn.proj, _gamma(block, 1))
    P = w.double().unflatten(1, (H, -1))  # (d, H, e)
    probe, gather = torch.einsum("hei,hej->hij", K, Q), torch.einsum("dhe,hei->dhi", P, V)
    probe_bias, gather_bias = None, None if bias is None else bias.double()
    if b is not None:
        q, _, v = b.double().view(3, H, -1)
        probe_bias = torch.einsum("hei,he->hi", K, q).flatten()
        moved = torch.einsum("dhe,he->d", P, v)
        gather_bias = moved if gather_bias is None else gather_bias + moved
    return FrozenLastBlock(
        norm=convert_norm(block.norm1, dtype, device),
        probe=FrozenLinear(probe.flatten(0, 1), probe_bias, dtype=dtype, device=device),
        gather=FrozenLinear(gather.flatten(1), gather_bias, dtype=dtype, device=device),
        mlp=_mlp(block, dtype, device),
        heads=H,
    )


def _mlp(block: Any, dtype: torch.dtype, device: torch.device) -> FrozenMLP:
    act = activation_name(block.mlp.act)
    assert act is not None, "unsupported activations are rejected before conversion"
    fc2 = _fold_scale(block.mlp.fc2, _gamma(block, 2))
    return FrozenMLP(
        norm=convert_norm(block.norm2, dtype, device),
        fc1=FrozenLinear(*_fold_scale(block.mlp.fc1, None), dtype=dtype, device=device),
        activation=act,
        fc2=FrozenLinear(*fc2, dtype=dtype, device=device),
    )
