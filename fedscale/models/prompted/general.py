"""Prompt tuning with timm's modules and autograd, for models without an optimized path.

This is the fallback for architectures that `prompted.fast` does not support, and both give the same
gradients. Prompts are trainable tokens that are inserted into each image's token sequence, after
the CLS token. They have no position: rotary embeddings (EVA) do not rotate them, and their relative
position bias (BEiT) is zero.

`SlowPrompted.tokens` embeds images once, and `SlowPrompted.features` runs the transformer blocks on
these embeddings and the prompts. To obtain the blocks' inputs from timm's own code, the model is
run with its blocks replaced by stand-ins that capture those inputs.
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

from fedscale.core.containers.slicing import batch_slices
from fedscale.core.torch_internals import replace_child_of_copy
from fedscale.models.passes import parallel_map
from fedscale.models.pretrained.specs import BackboneSpec
from fedscale.models.prompted.fast import DTYPES, preprocess_images

TRANSFORMERS = VisionTransformer, Eva, Beit, VisionTransformerRelPos
"""The timm architectures whose blocks attend over all tokens."""


class _TokensCapturedError(Exception):
    """Ends a forward pass early, and carries the input tokens of the first block."""

    def __init__(self, tokens: Tensor) -> None:
        self.tokens = tokens


class _CaptureTokens(nn.Module):
    """A stand-in for the first transformer block that captures its input tokens.

    It raises an exception that carries the tokens, which also skips the rest of the forward pass.
    """

    def forward(self, tokens: Tensor, **_: Any) -> Tensor:
        raise _TokensCapturedError(tokens)


class _RecordArguments(nn.Module):
    """A stand-in for a transformer block that records its tensor keyword arguments.

    It captures inputs such as rotary embeddings and returns the tokens unchanged.
    """

    def forward(self, tokens: Tensor, **block_kwargs: Any) -> Tensor:
        self.block_kwargs = {
            name: value for name, value in block_kwargs.items() if isinstance(value, Tensor)
        }
        return tokens


def _with_blocks(vit: Any, blocks: Sequence[nn.Module]) -> Any:
    """Return a shallow copy of a transformer with its blocks replaced."""
    other = copy.copy(vit)
    replace_child_of_copy(other, "blocks", nn.Sequential(*blocks))
    return other


def _position_encodings(block: Any, block_kwargs: dict[str, Tensor]) -> dict[str, Tensor]:
    """Return the keyword arguments that give a transformer block its positional information.

    `block_kwargs` has the tensors that the model passes to the block, such as a rotary embedding.
    Some blocks also compute a relative position bias of their own, which could not be extended for
    prompts there. It is computed here instead, and returned as the keyword argument through which
    the block accepts a bias from outside.
    """
    attn: Any = getattr(block, "attn", None)  # A parallel block has no separate attention layer.
    if getattr(attn, "relative_position_bias_table", None) is not None:  # BEiT
        shared = block_kwargs.get("shared_rel_pos_bias", 0)
        return {"shared_rel_pos_bias": attn._get_rel_pos_bias() + shared}
    if getattr(attn, "rel_pos", None) is not None:  # VisionTransformerRelPos
        return {"shared_rel_pos": attn.rel_pos.get_bias()}
    return block_kwargs


def _extend_for_prompts(name: str, value: Tensor, insert_at: int, count: int) -> Tensor:
    """Extend a rotary embedding or attention bias for `count` prompts at index `insert_at`."""
    if not count:
        return value
    new_rows = value.new_zeros(*value.shape[:-2], count, value.shape[-1])
    if name == "rope":
        # A rotary embedding (…, patches, 2·e) has e sines and then e cosines for each patch token.
        # It has no rows for the tokens before the prompts, so the prompts' rows come first.
        new_rows[..., value.shape[-1] // 2 :] = 1  # no rotation: sin = 0 and cos = 1
        return torch.cat([new_rows, value], -2)
    # An attention bias (1, heads, tokens, tokens) gets `count` zero rows at index `insert_at`.
    with_rows = torch.cat([value[..., :insert_at, :], new_rows, value[..., insert_at:, :]], -2)
    # It gets the zero columns by padding the columns from `insert_at` onwards on their left.
    return torch.cat(
        [with_rows[..., :insert_at], F.pad(with_rows[..., insert_at:], (count, 0))], -1
    )


class SlowPrompted:
    """Runs a frozen vision transformer with prompts, using standard PyTorch autograd.

    This is the fallback for models that the optimized `FastPrompted` does not support.
    """

    def __init__(
        self, vit: Any, spec: BackboneSpec, *, precision: str, device: str, reason: str = ""
    ) -> None:
        """Wrap the frozen vision transformer `vit` for prompt tuning.

        `reason` names the model feature that rules out the optimized implementation.
        """
        self.device = torch.device(device)
        self.dtype = DTYPES[precision]
        self.spec = spec
        vit = vit.eval().requires_grad_(requires_grad=False).to(self.device)
        self.width = int(vit.embed_dim)
        self.prefix_tokens = vit.num_prefix_tokens
        # `norm_pre` is the normalization before the first block. `prompted.patches` reads it when
        # it initializes prompts from image patches.
        self.norm_pre = getattr(vit, "norm_pre", None)
        # `first` is the model up to its first block, which `tokens` uses to embed images.
        self.first = _with_blocks(vit, [_CaptureTokens()])

        # One trial pass records the positional information that the model passes to each block.
        image = torch.zeros(1, 3, spec.image_size, spec.image_size, device=self.device)
        recorders = [_RecordArguments() for _ in vit.blocks]
        with torch.no_grad():
            _with_blocks(vit, recorders).forward_features(image)
            self.block_kwargs = [
                _position_encodings(block, recorder.block_kwargs)
                for block, recorder in zip(vit.blocks, recorders, strict=True)
            ]

        # `rest` provides the blocks and the layers after them, in the requested precision.
        self.rest = copy.deepcopy(vit).to(self.dtype)
        # `block_kwargs` now includes the blocks' own position biases, which are turned off here.
        for block in self.rest.blocks:
            for name in ("relative_position_bias_table", "rel_pos"):
                if hasattr(getattr(block, "attn", None), name):
                    setattr(block.attn, name, None)
        self.notes = (  # These warnings are recorded with the run.
            f"{spec.name}: using the slower general implementation, because the optimized one "
            f"does not support models with {reason}",
        )

    @torch.no_grad()
    def tokens(self, images: np.ndarray | Tensor, *, batch: int = 128) -> Tensor:
        """Embed images as the input of the first transformer block, (batch, tokens, width)."""

        def tokens_of(rows: slice) -> Tensor:
            x = preprocess_images(images[rows], self.spec, self.device)
            try:
                self.first.forward_features(x)
            except _TokensCapturedError as captured:
                return captured.tokens.to(self.dtype)
            raise AssertionError(
                "the vision transformer's forward pass was expected to call its first block but "
                "did not; this is a bug in fedscale, so please report it"
            )

        return torch.cat([*parallel_map(tokens_of, batch_slices(len(images), batch), self.device)])

    def project(self, tokens: Tensor) -> Tensor:
        """Return the image tokens unchanged.

        This method exists to match the optimized `FastPrompted` class, which precomputes the first
        attention layer's queries, keys and values here.
        """
        return tokens

    def features(
        self, tokens: Tensor, prompts: Tensor | None = None, counts: Sequence[int] | None = None
    ) -> Tensor:
        """Run the transformer on embedded images and prompts; return pooled float32 features.

        `prompts` has shape (clients, prompts, width), and `counts` gives each client's number of
        images. The prompts are removed after the last block, so they are excluded from pooling.
        """
        vit = self.rest
        insert_at = self.prefix_tokens  # The prompts follow the CLS and register tokens.
        x = tokens  # (images, tokens, width), with the images of each client next to each other
        num_prompts = 0
        if prompts is not None and prompts.shape[1]:
            num_prompts = prompts.shape[1]
            inserted = prompts.to(self.dtype)
            if hasattr(vit, "norm_pre"):  # The image tokens have already passed through this layer.
                inserted = vit.norm_pre(inserted)
            # Repeat each client's prompts for each of its images, to (images, prompts, width).
            # Without `counts`, every client has one image.
            repeats = torch.tensor(counts or [1] * len(tokens), device=inserted.device)
            inserted = inserted.repeat_interleave(repeats, 0, output_size=len(tokens))
            x = torch.cat([x[:, :insert_at], inserted, x[:, insert_at:]], 1)
        for block, block_kwargs in zip(vit.blocks, self.block_kwargs, strict=True):
            extended = {
                name: _extend_for_prompts(name, value, insert_at, num_prompts)
                for name, value in block_kwargs.items()
            }
            x = block(x, **extended)
        x = torch.cat([x[:, :insert_at], x[:, insert_at + num_prompts :]], 1)
        pooled: Tensor = vit.forward_head(vit.norm(x), pre_logits=True)
        return pooled.to(torch.float32, copy=True)  # a view of CLS would keep all tokens in memory
