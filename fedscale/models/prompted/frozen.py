"""Frozen transformer layers with explicit backward passes for the input gradient.

These layers dominate training time, so they are optimized for CPUs. Linear layers use oneDNN with
prepacked weights (except on AVX2-only CPUs, where PyTorch is faster). Attention is an explicit
matmul, softmax and matmul, because the fused kernel is slow for a few dozen tokens. Weight
gradients are never computed. On GPUs or without oneDNN, PyTorch's public operators are used.

`forward` returns the output and a tape: the tensors saved for `backward(tape, g)`, which maps the
output gradient to the input gradient. The N tokens of each of B images form one (B·N, d) matrix.

If an input requires a gradient, `forward` uses only operators that autograd can differentiate any
number of times, and the tape is not meant for `backward`.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import Any, Literal

import torch
import torch.nn.functional as F
from torch import Tensor

from fedscale.core.torch_internals import (
    UnsupportedTorchError,
    onednn_linear,
    onednn_pack,
    softmax_backward,
)

Tape = tuple[Any, ...]
Activation = Literal["gelu", "gelu_tanh", "quick_gelu"]

ATTENTION_BYTES = 3 * 2**20
"""Bytes of queries, keys and values processed at a time, so that they stay in the CPU cache.

With 1 MiB of L2 cache this was the fastest size from 0.25 to 8 MiB, by 2 % of a training step.
"""
_QUICK_GELU_SCALE = 1.702
"""CLIP approximates GELU by x·sigmoid(1.702·x)."""


class FrozenLinear:
    """A linear layer with frozen weight and bias whose backward pass gives the input gradient.

    It computes y = x·Wᵀ + b, where the bias is optional, and can add a skip connection.
    """

    def __init__(
        self, weight: Tensor, bias: Tensor | None, *, dtype: torch.dtype, device: torch.device
    ) -> None:
        weight = weight.detach().to(device, dtype).contiguous()
        self.bias = None if bias is None else bias.detach().to(device, dtype)
        # Exactly one of these attributes is None. `packed` holds W and Wᵀ in oneDNN's layout, for
        # the forward and the backward pass. If oneDNN cannot be used, `weight` holds the plain W.
        self.packed = _pack(weight, self.bias)
        self.weight = weight if self.packed is None else None

    def forward(self, x: Tensor, residual: Tensor | None = None) -> Tensor:
        """Return x·Wᵀ + b for a matrix of input rows `x`, plus `residual` if it is given."""
        if self.packed is not None and not x.requires_grad:
            return onednn_linear(x, self.packed[0], self.bias, residual)
        y = F.linear(x, self._plain_weight, self.bias)
        return y if residual is None else y.add_(residual)

    def backward(self, g: Tensor) -> Tensor:
        """Return the gradient of the linear layer's input, given the gradient `g` of its output."""
        if self.packed is not None:
            return onednn_linear(g, self.packed[1])
        return g @ self._plain_weight

    @cached_property
    def _plain_weight(self) -> Tensor:
        if self.packed is not None:
            return self.packed[0].to_dense()
        assert self.weight is not None
        return self.weight


def _pack(weight: Tensor, bias: Tensor | None) -> tuple[Tensor, Tensor] | None:
    """Convert a linear layer's weight and its transpose to oneDNN's optimized CPU layout.

    Return None if oneDNN is unavailable or would be slower than PyTorch's default kernel.
    """
    if weight.device.type != "cpu" or not torch.backends.mkldnn.is_available():
        return None
    # Measured on an AMD EPYC: a step takes 1.1 to 1.2 times as long with oneDNN.
    if torch.backends.cpu.get_cpu_capability() == "AVX2":
        return None
    try:
        packed_weight = onednn_pack(weight)
        packed_transpose = onednn_pack(weight.t().contiguous())
        # These operators are private, so both passes are tested on a small input. The forward test
        # adds the correct output `y` as the residual, and must therefore give 2·y. The backward
        # test uses `y` as the output gradient, and must give y·W.
        x = torch.eye(2, weight.shape[1], dtype=weight.dtype)
        y = F.linear(x, weight, bias)
        forward_result = onednn_linear(x, packed_weight, bias, residual=y)
        backward_result = onednn_linear(y, packed_transpose)
    except UnsupportedTorchError, RuntimeError, TypeError:
        return None
    tests = (forward_result, y.float() * 2), (backward_result, y.float() @ weight.float())
    for result, expected in tests:
        tolerance = 0.03 * float(expected.abs().max())  # allows for bfloat16 rounding
        if not torch.allclose(result.float(), expected, rtol=0, atol=tolerance):
            return None
    return packed_weight, packed_transpose


@dataclass(frozen=True)
class FrozenNorm:
    """A LayerNorm over the last axis whose optional weight and bias are frozen."""

    weight: Tensor | None
    bias: Tensor | None
    eps: float
    width: int

    def forward(self, x: Tensor) -> tuple[Tensor, Tape]:
        """Apply LayerNorm to x (..., d); return the output and the tensors saved for `backward`."""
        y, mean, rstd = torch.native_layer_norm(x, (self.width,), self.weight, self.bias, self.eps)
        return y, (x, mean, rstd)

    def backward(self, tape: Tape, g: Tensor) -> Tensor:
        """Return the gradient of the LayerNorm's input, given the gradient `g` of its output.

        `tape` holds the tensors that `forward` saved.
        """
        x, mean, rstd = tape
        input_only = (True, False, False)  # no gradients of the weight and bias
        grad_input: Tensor = torch.ops.aten.native_layer_norm_backward.default(
            g, x, (self.width,), mean, rstd, self.weight, self.bias, input_only
        )[0]
        return grad_input


@dataclass(frozen=True)
class FrozenMLP:
    """A frozen residual MLP: x + fc2(activation(fc1(norm(x))))."""

    norm: FrozenNorm
    fc1: FrozenLinear
    activation: Activation
    fc2: FrozenLinear

    def forward(self, x: Tensor) -> tuple[Tensor, Tape]:
        """Apply the residual MLP; return the output and the tensors saved for `backward`."""
        normed, norm_tape = self.norm.forward(x)
        hidden = self.fc1.forward(normed)
        if self.activation == "quick_gelu":
            activated = hidden * torch.sigmoid(_QUICK_GELU_SCALE * hidden)
        else:
            activated = F.gelu(hidden, approximate=self._approximate)
        return self.fc2.forward(activated, residual=x), (norm_tape, hidden)

    def backward(self, tape: Tape, g: Tensor) -> Tensor:
        """Return the gradient of the MLP's input, given the gradient `g` of its output.

        `tape` holds the tensors that `forward` saved.
        """
        norm_tape, hidden = tape
        grad = self.fc2.backward(g)
        # Both branches multiply `grad` by the activation's derivative in place.
        if self.activation == "quick_gelu":
            # With s = sigmoid(a·x), the derivative of x·s is s·(1 + a·x·(1 − s)).
            gate = torch.sigmoid(_QUICK_GELU_SCALE * hidden)
            grad = grad.mul_(gate * (1 + _QUICK_GELU_SCALE * hidden * (1 - gate)))
        else:
            gelu_backward = torch.ops.aten.gelu_backward.grad_input
            grad = gelu_backward(grad, hidden, approximate=self._approximate, grad_input=grad)
        # The residual connection adds `g` itself to the gradient.
        return self.norm.backward(norm_tape, self.fc1.backward(grad)).add_(g)

    @property
    def _approximate(self) -> str:
        return "tanh" if self.activation == "gelu_tanh" else "none"


def attention(qkv: Tensor, images: int, heads: int) -> tuple[Tensor, Tape]:
    """Compute multi-head self-attention among the tokens of each image.

    `qkv` has one row per token, which concatenates the already scaled query, the key and the value.
    `images` is the batch size.
    """
    head_width = qkv.shape[1] // 3 // heads  # A row has three parts: query, key and value.
    qkv = qkv.view(images, -1, 3, heads, head_width)
    if qkv.requires_grad:
        return _differentiable_attention(qkv), ()
    return _plain_attention(qkv) if qkv.device.type == "cpu" else _fused_attention(qkv)


def _differentiable_attention(qkv: Tensor) -> Tensor:
    """Attend with operators that have second derivatives, which the fused kernels lack."""
    q, k, v = qkv.permute(2, 0, 3, 1, 4)  # each (images, heads, tokens, head width)
    weights = torch.softmax((q @ k.mT).float(), -1).to(v.dtype)
    return (weights @ v).transpose(1, 2).flatten(2).flatten(0, 1)


def _fused_attention(qkv: Tensor) -> tuple[Tensor, Tape]:
    """Attend with PyTorch's fused kernel, whose backward pass is left to autograd.

    The tape holds the kernel's input and output, between which autograd has recorded a graph.
    """
    with torch.enable_grad():
        qkv = qkv.detach().requires_grad_()
        # (images, tokens, 3, heads, head width) → 3 × (images, heads, tokens, head width)
        q, k, v = qkv.permute(2, 0, 3, 1, 4)
        out = F.scaled_dot_product_attention(q, k, v, scale=1.0)
    # (images, heads, tokens, head width) → (images · tokens, heads · head width)
    return out.detach().transpose(1, 2).flatten(2).flatten(0, 1), (qkv, out)


def _plain_attention(qkv: Tensor) -> tuple[Tensor, Tape]:
    """Attend with explicit products, for as many images at a time as fit into the CPU cache."""
    num_images, num_tokens, _, heads, head_width = qkv.shape
    result = qkv.new_empty(num_images, num_tokens, heads, head_width)
    group_size = max(1, ATTENTION_BYTES // (qkv[0].numel() * qkv.element_size()))
    group_tapes = []
    for group, target in zip(qkv.split(group_size), result.split(group_size), strict=True):
        # Each head of each image is one matrix of the batched products. With M such matrices, `q`,
        # `k` and `v` are (M, tokens, head width), and the attention is (M, queries, keys).
        q, k, v = group.permute(2, 0, 3, 1, 4).reshape(3, -1, num_tokens, head_width)
        # The softmax uses float32, and `weights` is its result in the dtype of the values.
        probabilities = torch.softmax(torch.bmm(q, k.transpose(1, 2)).float(), -1)
        weights = probabilities.to(v.dtype)
        target.copy_(torch.bmm(weights, v).view(-1, heads, num_tokens, head_width).transpose(1, 2))
        group_tapes.append((q, k, v, probabilities, weights))
    return result.view(num_images * num_tokens, heads * head_width), (result.shape, group_tapes)


def attention_backward(tape: Tape, g: Tensor, rows: slice = slice(None)) -> Tensor:
    """Backpropagate the output gradient `g` through multi-head self-attention.

    Return the gradient of the queries, keys and values at the token positions `rows`. `tape` holds
    the tensors saved by the forward pass.
    """
    # The first block passes the prompts' positions as `rows`, because its other tokens are inputs
    # that need no gradient. The result has one row for each selected token of each image.
    is_fused = isinstance(tape[0], Tensor)  # The tape of `_plain_attention` starts with a shape.
    if is_fused:
        return _fused_attention_backward(tape, g, rows)
    return _plain_attention_backward(tape, g, rows)


def _fused_attention_backward(tape: Tape, grad: Tensor, positions: slice) -> Tensor:
    qkv, out = tape
    num_images, heads, num_tokens, head_width = out.shape
    grad_out = grad.view(num_images, num_tokens, heads, head_width).transpose(1, 2)
    # The caller may backpropagate again. The graph is freed with the tape.
    (grad_qkv,) = torch.autograd.grad(out, qkv, grad_out, retain_graph=True)
    return grad_qkv[:, positions].reshape(-1, 3 * heads * head_width)


def _plain_attention_backward(tape: Tape, grad: Tensor, positions: slice) -> Tensor:
    """Backpropagate through `_plain_attention`, in the same groups of images."""
    (num_images, num_tokens, heads, head_width), group_tapes = tape
    # The saved queries of a group have one matrix per image and head, which gives the group size.
    first_queries = group_tapes[0][0]
    group_size = len(first_queries) // heads
    selected_tokens = len(range(num_tokens)[positions])
    grad_qkv = grad.new_empty(num_images, selected_tokens, 3 * heads * head_width)
    grad_groups = grad.view(num_images, num_tokens, heads, head_width).split(group_size)
    targets = grad_qkv.split(group_size)
    for group, target, saved in zip(grad_groups, targets, group_tapes, strict=True):
        q, k, v, probabilities, weights = saved
        # The forward pass was: scores = q·kᵀ, weights = softmax(scores), out = weights·v. With
        # M = images in the group × heads, `grad_out` is (M, tokens, head width), and the scores and
        # weights are (M, queries, keys).
        grad_out = group.transpose(1, 2).reshape(-1, num_tokens, head_width)
        grad_weights = torch.bmm(grad_out, v.transpose(1, 2)).float()
        grad_scores = softmax_backward(grad_weights, probabilities)
        grad_scores = grad_scores.to(q.dtype)
        # `positions` selects along the query axis for `q`, and along the key axis for `k` and `v`.
        # Each of these gradients is (M, selected tokens, head width).
        grad_q = torch.bmm(grad_scores[:, positions], k)
        grad_k = torch.bmm(grad_scores[:, :, positions].transpose(1, 2), q)
        grad_v = torch.bmm(weights[:, :, positions].transpose(1, 2), grad_out)
        # A token's row of `target` lists all heads of the query, then of the key, then of the
        # value. Concatenating these pieces is faster than copying from a transposed tensor.
        pieces: list[Tensor] = []
        for all_heads in (grad_q, grad_k, grad_v):
            pieces += all_heads.view(len(group), heads, -1, head_width).unbind(1)
        torch.cat(pieces, -1, out=target)
    return grad_qkv.view(-1, 3 * heads * head_width)


@dataclass(frozen=True)
class FrozenBlock:
    """A frozen pre-norm transformer block with a hand-written backward pass.

    The attention scale 1/√(head width) is already multiplied into the query weights.
    """

    norm: FrozenNorm
    qkv: FrozenLinear
    proj: FrozenLinear
    mlp: FrozenMLP
    heads: int

    def forward(self, x: Tensor, images: int) -> tuple[Tensor, Tape]:
        """Apply the transformer block; return the output and the tensors saved for `backward`.

        `x` has one row per token of each image, and `images` is the batch size.
        """
        normed, norm_tape = self.norm.forward(x)
        out, mix_tape = self.mix(x, self.qkv.forward(normed), images)
        return out, (norm_tape, mix_tape)

    def backward(self, tape: Tape, g: Tensor) -> Tensor:
        """Return the gradient of the block's input, given the gradient `g` of its output.

        `tape` holds the tensors that `forward` saved.
        """
        norm_tape, mix_tape = tape
        grad_residual, grad_qkv = self.mix_backward(mix_tape, g)
        return self.norm.backward(norm_tape, self.qkv.backward(grad_qkv)).add_(grad_residual)

    # `mix` is the part of `forward` after the qkv projection. It is a separate method because the
    # backbone calls it directly for its first block, whose projections it computes in advance.
    def mix(self, x: Tensor, qkv: Tensor, images: int) -> tuple[Tensor, Tape]:
        """Apply the block's attention and MLP, given precomputed queries, keys and values `qkv`.

        `x` has one row per token of each image, and `images` is the batch size. Return the output
        and the tensors saved for the backward pass.
        """
        attended, attention_tape = attention(qkv, images, self.heads)
        out, mlp_tape = self.mlp.forward(self.proj.forward(attended, residual=x))
        return out, (attention_tape, mlp_tape)

    def mix_backward(
        self, tape: Tape, g: Tensor, rows: slice = slice(None)
    ) -> tuple[Tensor, Tensor]:
        """Backpropagate the output gradient `g` through the block's MLP and attention.

        Return the gradient of the residual input, and that of the queries, keys and values at token
        positions `rows`. `tape` has the tensors that `mix` saved.
        """
        attention_tape, mlp_tape = tape
        grad_residual = self.mlp.backward(mlp_tape, g)
        grad_qkv = attention_backward(attention_tape, self.proj.backward(grad_residual), rows)
        return grad_residual, grad_qkv


@dataclass(frozen=True)
class FrozenLastBlock:
    """The last transformer block, which computes only the output of the CLS token.

    With only one query, keys and values need not be computed for every token. The linear layer
    `probe` combines the query and key weights: it maps the CLS token to one vector per head, whose
    dot products with the tokens are the attention scores. The linear layer `gather` combines the
    value and output weights, and is applied to each head's attention-weighted mean of the tokens.
    """

    norm: FrozenNorm
    probe: FrozenLinear
    gather: FrozenLinear
    mlp: FrozenMLP
    heads: int

    def forward(self, x: Tensor, images: int) -> tuple[Tensor, Tape]:
        """Apply the last block; return each image's CLS output and the tensors for `backward`.

        `x` has one row per token of each image, and `images` is the batch size.
        """
        # Let Q, K, V and P be one head's query, key, value and output weights, c the normalized CLS
        # token and t any normalized token. Apart from biases, the score of t and the output are
        #     (Q c)·(K t) = (Kᵀ Q c)·t               where `probe` applies Kᵀ Q,
        #     P Σ weight(t) V t = P V Σ weight(t) t  where `gather` applies P V and sums the heads.
        normed, norm_tape = self.norm.forward(x)
        normed = normed.view(images, -1, x.shape[1])  # (images, tokens, d); token 0 is CLS.
        # `probes` and `means` are (images, heads, d), and `weights` is (images, heads, tokens).
        probes = self.probe.forward(normed[:, 0].contiguous()).view(images, self.heads, -1)
        weights = torch.softmax(torch.bmm(probes, normed.transpose(1, 2)).float(), -1)
        means = torch.bmm(weights.to(normed.dtype), normed)
        cls = x.view(normed.shape)[:, 0].contiguous()
        result, mlp_tape = self.mlp.forward(self.gather.forward(means.flatten(1), residual=cls))
        return result, (norm_tape, normed, probes, weights, mlp_tape)

    def backward(self, tape: Tape, g: Tensor) -> Tensor:
        """Return the gradient of all input tokens, given the gradient `g` of the CLS outputs.

        `tape` holds the tensors that `forward` saved.
        """
        norm_tape, normed, probes, weights, mlp_tape = tape
        grad_cls = self.mlp.backward(mlp_tape, g)
        grad_means = self.gather.backward(grad_cls).view(probes.shape)
        grad_weights = torch.bmm(grad_means, normed.transpose(1, 2)).float()
        grad_scores = softmax_backward(grad_weights, weights)
        grad_scores = grad_scores.to(normed.dtype)
        # The tokens enter both means = weights·normed and scores = probes·normedᵀ, so
        #     grad_normed = weightsᵀ·grad_means + grad_scoresᵀ·probes.
        # Concatenating the factors along the head axis computes this sum with one product.
        coefficients = torch.cat([weights.to(normed.dtype), grad_scores], 1)
        grad_normed = torch.bmm(coefficients.transpose(1, 2), torch.cat([grad_means, probes], 1))
        # The CLS token also enters the probes, whose gradient is grad_scores·normed.
        grad_normed[:, 0] += self.probe.backward(torch.bmm(grad_scores, normed).flatten(1))
        grad_input = self.norm.backward(norm_tape, grad_normed.flatten(0, 1))
        grad_input.view(normed.shape)[:, 0] += grad_cls  # the residual connection of the CLS token
        return grad_input
