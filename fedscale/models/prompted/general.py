"""Prompts before a transformer of timm: its own modules compute, autograd does the rest.

The slow way, for blocks that `prompted.fast` does not know; both give the same gradients. Prompts
stand behind CLS and have no positions: where blocks turn tokens by their positions (EVA) they are
not turned, where blocks prefer some distances (BEiT) all are alike to them.
"""

from __future__ import annotations

import copy
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from timm.models.beit import Beit
from timm.models.eva import Eva
from timm.models.vision_transformer import VisionTransformer
from timm.models.vision_transformer_relpos import VisionTransformerRelPos
from torch import Tensor, nn

from fedscale.models.passes import side_by_side
from fedscale.models.prompted.fast import DTYPES, scaled
from fedscale.models.specs import BackboneSpec

TRANSFORMERS = VisionTransformer, Eva, Beit, VisionTransformerRelPos
"""Classes whose blocks look at all tokens as one sequence."""


class SlowPrompted:
    """What `FastPrompted` is, with the same attributes and methods."""

    def __init__(
        self, vit: Any, spec: BackboneSpec, *, precision: str, device: str, reason: str = ""
    ) -> None:
        """Take one of `TRANSFORMERS`; reason: why the fast way is none for it."""
        self.device, self.dtype, self.spec = torch.device(device), DTYPES[precision], spec
        vit = vit.eval().requires_grad_(False).to(self.device)
        self.first = _with_blocks(vit, [_Exit()])
        self.width, self.prefix_tokens = int(vit.embed_dim), vit.num_prefix_tokens
        self.norm_pre = getattr(vit, "norm_pre", None)
        picture = torch.zeros(1, 3, spec.image_size, spec.image_size, device=self.device)
        places = [_Place() for _ in vit.blocks]
        with torch.no_grad():
            _with_blocks(vit, places).forward_features(picture)
            self.beside = [_biases(b, p.beside) for b, p in zip(vit.blocks, places, strict=True)]
        self.rest = copy.deepcopy(vit).to(self.dtype)
        for block in self.rest.blocks:  # what `beside` has now
            for name in ("relative_position_bias_table", "rel_pos"):
                if hasattr(block.attn, name):
                    setattr(block.attn, name, None)
        self.notes = (f"{spec.name}: computed by its own modules, which is slower ({reason})",)

    @torch.no_grad()
    def tokens(self, images: np.ndarray | Tensor, *, batch: int = 128) -> Tensor:
        """Return the tokens before the first block, (B, T, d) in the compute type."""

        def tokens_from(start: int) -> Tensor:
            try:
                self.first.forward_features(scaled(images[start : start + batch], *where))
            except _Entered as entered:
                return entered.tokens.to(self.dtype)
            raise AssertionError("it has blocks")

        where = self.spec, self.device
        return torch.cat([*side_by_side(tokens_from, range(0, len(images), batch), self.device)])

    def project(self, tokens: Tensor) -> Tensor:
        """Return the tokens: nothing else is shared by clients."""
        return tokens

    def features(
        self, tokens: Tensor, prompts: Tensor | None = None, counts: Sequence[int] | None = None
    ) -> Tensor:
        """Return what the network's last layer reads, (B, d) float32; as `FastPrompted.features`.

        Prompts are left out again after the last block: where tokens are pooled they do not count.
        """
        x, vit, at, count = tokens, self.rest, self.prefix_tokens, 0
        if prompts is not None and prompts.shape[1]:
            count = prompts.shape[1]
            own = prompts.to(self.dtype)
            own = vit.norm_pre(own) if hasattr(vit, "norm_pre") else own
            sizes = torch.tensor(counts or [1] * len(tokens), device=own.device)
            own = own.repeat_interleave(sizes, 0, output_size=len(tokens))
            x = torch.cat([x[:, :at], own, x[:, at:]], 1)
        for block, beside in zip(vit.blocks, self.beside, strict=True):
            x = block(x, **{name: _widened(name, v, at, count) for name, v in beside.items()})
        x = torch.cat([x[:, :at], x[:, at + count :]], 1)
        pooled: Tensor = vit.forward_head(vit.norm(x), pre_logits=True)
        return pooled.float()


class _Entered(Exception):
    def __init__(self, tokens: Tensor) -> None:
        self.tokens = tokens


class _Exit(nn.Module):
    """Stands where the first block was, and ends the pass."""

    def forward(self, tokens: Tensor, **_: Any) -> Tensor:
        raise _Entered(tokens)


class _Place(nn.Module):
    """Stands where a block was, and keeps what it is given beside the tokens."""

    def forward(self, tokens: Tensor, **beside: Any) -> Tensor:
        self.beside = {name: v for name, v in beside.items() if isinstance(v, Tensor)}
        return tokens


def _with_blocks(vit: Any, blocks: Sequence[nn.Module]) -> Any:
    """Return a network with the same layers but the blocks."""
    other = copy.copy(vit)
    other._modules = {**vit._modules, "blocks": nn.Sequential(*blocks)}
    return other


def _biases(block: Any, beside: dict[str, Tensor]) -> dict[str, Tensor]:
    """Return what a block is to be given, with the biases that its attention has itself."""
    attn = block.attn
    if getattr(attn, "relative_position_bias_table", None) is not None:  # BEiT's
        shared = beside.get("shared_rel_pos_bias", 0)
        return {"shared_rel_pos_bias": attn._get_rel_pos_bias() + shared}
    if getattr(attn, "rel_pos", None) is not None:
        return {"shared_rel_pos": attn.rel_pos.get_bias()}
    return beside


def _widened(name: str, value: Tensor, at: int, count: int) -> Tensor:
    """Return what a block is given, for tokens with so many prompts from a place on."""
    if not count:
        return value
    if name == "rope":  # sines and cosines (…, T, 2·e) of the tokens from that place on
        still = value.new_zeros(*value.shape[:-2], count, value.shape[-1])
        still[..., value.shape[-1] // 2 :] = 1
        return torch.cat([still, value], -2)
    first, rest = value[..., :at, :], value[..., at:, :]  # biases (1, H, T, T)
    value = torch.cat([first, first.new_zeros(*first.shape[:-2], count, first.shape[-1]), rest], -2)
    return torch.cat([value[..., :at], F.pad(value[..., at:], (count, 0))], -1)
