"""Compute scaled dot-product attention in float32, with batched products over blocks of queries.

PyTorch's fused CPU kernel calls a matrix product for each head and each small tile. Where those
products go to oneDNN, the fixed cost of its calls makes the kernel several times slower. `forward`
and `backward` take that kernel's arguments and return its results, so `operators` can substitute
either. Like the kernel, they never store all scores at once.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.overrides import TorchFunctionMode

from fedscale.core.containers.slicing import batch_slices

SCORES_PER_BLOCK = 2**18
"""The scores that are computed at a time, so that they stay in the CPU's cache."""
MIN_ROWS_PER_BLOCK = 128
"""The fewest queries in a block of a long sequence, because thinner products are slow."""


class Detector(TorchFunctionMode):
    """A context that notes whether the code in it may call the fused kernel."""

    has_seen_attention = False

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        """Call `func`."""
        if func in (F.scaled_dot_product_attention, F.multi_head_attention_forward):
            self.has_seen_attention = True
        return func(*args, **kwargs or {})


class _Block(NamedTuple):
    """Indices into tensors of the shape (samples, heads, tokens, features)."""

    queries: tuple[slice, slice, slice]
    keys: tuple[slice, slice, slice]


class _Attention:
    """The inputs in float32, with scaled queries, and with keys and values for every head."""

    def __init__(
        self,
        query: Tensor,
        key: Tensor,
        value: Tensor,
        mask: Tensor | None,
        scale: float | None,
        *,
        is_causal: bool,
    ) -> None:
        samples, heads, length, features = query.shape
        self.scale = features**-0.5 if scale is None else scale
        self.query = _dense(query) * self.scale
        self.key = _dense(_repeat_heads(key, heads))
        self.value = _dense(_repeat_heads(value, heads))
        self.mask = None if mask is None else mask.expand(samples, heads, length, key.shape[2])
        self.is_causal = is_causal

    def blocks(self) -> Iterator[_Block]:
        """Yield several samples at a time, several heads of one sample, or a part of one head."""
        samples, heads, length, _ = self.query.shape
        num_keys = self.key.shape[2]
        rows_per_block = max(MIN_ROWS_PER_BLOCK, SCORES_PER_BLOCK // num_keys)
        heads_per_block = max(1, rows_per_block // length)
        samples_per_block = max(1, heads_per_block // heads)
        for some_samples, some_heads, rows in itertools.product(
            batch_slices(samples, samples_per_block),
            batch_slices(heads, heads_per_block),
            batch_slices(length, rows_per_block),
        ):
            visible = slice(rows.stop if self.is_causal else num_keys)
            yield _Block((some_samples, some_heads, rows), (some_samples, some_heads, visible))

    def scores(self, block: _Block) -> Tensor:
        """Return the logits, as (samples, heads, queries, keys)."""
        scores = _product(self.query[block.queries], self.key[block.keys].mT)
        *_, rows = block.queries
        *_, visible = block.keys
        if self.mask is not None:
            scores += self.mask[block.queries][..., visible]
        if self.is_causal:
            is_future = scores.new_ones(scores.shape[2:], dtype=torch.bool).triu_(rows.start + 1)
            scores.masked_fill_(is_future, -math.inf)
        return scores

    def weights(self, scores: Tensor) -> Tensor:
        """Return the softmax, or zeros for a query whose keys are all masked."""
        weights = scores.softmax(-1)
        if self.mask is not None:
            weights.masked_fill_(scores.amax(-1, keepdim=True) == -math.inf, 0)
        return weights


def forward(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    dropout_p: float = 0.0,
    is_causal: bool = False,
    *,
    attn_mask: Tensor | None = None,
    scale: float | None = None,
) -> tuple[Tensor, Tensor]:
    """Return the output, and the log-sum-exp of each query's scores. The kernel has no dropout."""
    attention = _Attention(query, key, value, attn_mask, scale, is_causal=is_causal)
    output = torch.empty_like(query)
    logsumexp = _with_heads_inside(query[..., 0], torch.float32)
    for block in attention.blocks():
        scores = attention.scores(block)
        weights = attention.weights(scores)
        output[block.queries] = _product(weights, attention.value[block.keys])
        # Each weight is exp(score − logsumexp), so no second exponential is needed.
        largest = weights.amax(-1)
        logsumexp[block.queries] = (scores.amax(-1) - largest.log()).masked_fill_(largest == 0, 0)
    return output, logsumexp


def backward(  # noqa: PLR0917 (the fused kernel's arguments)
    grad: Tensor,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    output: Tensor,
    logsumexp: Tensor,
    dropout_p: float,
    is_causal: bool,
    *,
    attn_mask: Tensor | None = None,
    scale: float | None = None,
) -> tuple[Tensor, ...]:
    """Return the gradients of the query, the key and the value, given that of the output."""
    attention = _Attention(query, key, value, attn_mask, scale, is_causal=is_causal)
    grad = _dense(grad)
    query_grad = torch.empty_like(attention.query)
    key_grad = torch.zeros_like(attention.key)
    value_grad = torch.zeros_like(attention.value)
    for block in attention.blocks():
        weights = attention.weights(attention.scores(block))
        output_grad = grad[block.queries]
        value_grad[block.keys].add_(_product(weights.mT, output_grad))
        weight_grad = _product(output_grad, attention.value[block.keys].mT)
        # The softmax's gradient subtracts the weighted mean of `weight_grad`, which equals this.
        mean = (output_grad * output[block.queries]).sum(-1, keepdim=True)
        score_grad = weight_grad.sub_(mean).mul_(weights)
        scaled_query_grad = _product(score_grad, attention.key[block.keys])
        torch.mul(scaled_query_grad, attention.scale, out=query_grad[block.queries])
        key_grad[block.keys].add_(_product(score_grad.mT, attention.query[block.queries]))
    pairs = (query, query_grad), (key, key_grad), (value, value_grad)
    return tuple(
        _with_heads_inside(like, like.dtype).copy_(_sum_heads(total, like.shape[1]))
        for like, total in pairs
    )


def _product(left: Tensor, right: Tensor) -> Tensor:
    """Return `left @ right`. For a batch of one, PyTorch would copy a transposed matrix."""
    if left.shape[:2] == (1, 1):
        return (left[0, 0] @ right[0, 0])[None, None]
    return left @ right


def _dense(tensor: Tensor) -> Tensor:
    return tensor.contiguous().float()


def _repeat_heads(tensor: Tensor, heads: int) -> Tensor:
    """Repeat the keys or values that several heads share in grouped-query attention."""
    repeats = heads // tensor.shape[1]
    return tensor if repeats == 1 else tensor.repeat_interleave(repeats, dim=1)


def _sum_heads(grad: Tensor, heads: int) -> Tensor:
    """Return the gradient of `_repeat_heads` for a tensor with this many heads."""
    return grad if grad.shape[1] == heads else grad.unflatten(1, (heads, -1)).sum(2)


def _with_heads_inside(like: Tensor, dtype: torch.dtype) -> Tensor:
    """Return an empty tensor in the fused kernel's layout, with a token's heads adjacent."""
    return like.new_empty(like.transpose(1, 2).shape, dtype=dtype).transpose(1, 2)
