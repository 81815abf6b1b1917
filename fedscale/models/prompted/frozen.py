"""Frozen transformer layers with explicit backward passes for the input gradient.

These layers dominate training time, so they are optimized for CPUs. Linear layers use oneDNN with
prepacked weights (except on AVX2-only CPUs, where PyTorch is faster). Attention is an explicit
matmul, softmax and matmul, because the fused kernel is slow for a few dozen tokens. Weight
gradients are never computed. On GPUs or without oneDNN, PyTorch's public operators are used.

`forward` returns the output and a tape: the tensors saved for `backward(tape, g)`, which maps the
output gradient to the input gradient. The N tokens of each of B images form one (B·N, d) matrix.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Literal

import torch
import torch.nn.functional as F
from torch import Tensor

Tape = tuple[Any, ...]
Activation = Literal["gelu", "gelu_tanh", "quick_gelu"]

ATTENTION_BYTES = 3 * 2**20
"""Bytes of queries, keys and values processed at a time, so that they stay in the CPU cache.

With 1 MiB of L2 cache this was the fastest size from 0.25 to 8 MiB, by 2 % of a training step.
"""


class FrozenLinear:
    """A linear layer with frozen weight and bias whose backward pass gives the input gradient.

    It computes y = x·Wᵀ + b, where the bias is optional, and can add a skip connection.
    """

    def __init__(
        self, weight: Tensor, bias: Tensor | None, *, dtype: torch.dtype, device: torch.device
    ) -> None:
        w = weight.detach().to(device, dtype).contiguous()
        self.bias = None if bias is None else bias.detach().to(device, dtype)
        self.packed = _pack(w, self.bias)
        self.weight = w if self.packed is None else None

    def forward(self, x: Tensor, residual: Tensor | None = None) -> Tensor:
        """Return x·Wᵀ + b for a matrix of input rows `x`, plus `residual` if it is given."""
        if self.packed is not None:
            return _product(x, residual, self.packed[0], self.bias)
        assert self.weight is not None
        y = F.linear(x, self.weight, self.bias)
        return y if residual is None else y.add_(residual)

    def backward(self, g: Tensor) -> Tensor:
        """Return the gradient of the linear layer's input, given the gradient `g` of its output."""
        if self.packed is not None:
            return _product(g, None, self.packed[1], None)
        assert self.weight is not None
        return g @ self.weight


def _product(x: Tensor, residual: Tensor | None, packed: Tensor, bias: Tensor | None) -> Tensor:
    product = torch.ops.mkldnn._linear_pointwise
    y: Tensor
    if residual is None:
        y = product.default(x, packed, bias, "none", [], "")
    else:
        y = product.binary(x, residual, packed, bias, "add")
    return y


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
        pack = torch.ops.mkldnn._reorder_linear_weight
        pair = pack(weight, None), pack(weight.t().contiguous(), None)
        # These operators are private, so verify them on a small input.
        x = torch.eye(2, weight.shape[1], dtype=weight.dtype)
        expected = F.linear(x, weight, bias)
        products = _product(x, expected, pair[0], bias), _product(expected, None, pair[1], None)
    except (AttributeError, RuntimeError, TypeError):
        return None
    references = expected.float() * 2, expected.float() @ weight.float()
    for a, b in zip(products, references, strict=True):
        if not torch.allclose(a.float(), b, rtol=0, atol=0.03 * float(b.abs().max())):
            return None
    return pair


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
        gx: Tensor = torch.ops.aten.native_layer_norm_backward.default(
            g, x, (self.width,), mean, rstd, self.weight, self.bias, (True, False, False)
        )[0]
        return gx


@dataclass(frozen=True)
class FrozenMLP:
    """A frozen residual MLP: x + fc2(activation(fc1(norm(x))))."""

    norm: FrozenNorm
    fc1: FrozenLinear
    activation: Activation
    fc2: FrozenLinear

    def forward(self, x: Tensor) -> tuple[Tensor, Tape]:
        """Apply the residual MLP; return the output and the tensors saved for `backward`."""
        y, norm = self.norm.forward(x)
        h = self.fc1.forward(y)
        if self.activation == "quick_gelu":
            a = h * torch.sigmoid(1.702 * h)
        else:
            a = F.gelu(h, approximate=self._approximate)
        return self.fc2.forward(a, x), (norm, h)

    def backward(self, tape: Tape, g: Tensor) -> Tensor:
        """Return the gradient of the MLP's input, given the gradient `g` of its output.

        `tape` holds the tensors that `forward` saved.
        """
        norm, h = tape
        ga = self.fc2.backward(g)
        if self.activation == "quick_gelu":
            s = torch.sigmoid(1.702 * h)
            gh = ga.mul_(s * (1 + 1.702 * h * (1 - s)))
        else:
            gelu = torch.ops.aten.gelu_backward.grad_input
            gh = gelu(ga, h, approximate=self._approximate, grad_input=ga)
        return self.norm.backward(norm, self.fc1.backward(gh)).add_(g)

    @property
    def _approximate(self) -> str:
        return "tanh" if self.activation == "gelu_tanh" else "none"


def attention(qkv: Tensor, images: int, heads: int) -> tuple[Tensor, Tape]:
    """Compute multi-head self-attention among the tokens of each image.

    `qkv` has one row per token, which concatenates the already scaled query, the key and the value.
    `images` is the batch size.
    """
    z = qkv.view(images, -1, 3, heads, qkv.shape[1] // 3 // heads)
    return _plain_attention(z) if z.device.type == "cpu" else _fused_attention(z)


def _fused_attention(z: Tensor) -> tuple[Tensor, Tape]:
    with torch.enable_grad():
        z = z.detach().requires_grad_()
        q, k, v = z.permute(2, 0, 3, 1, 4)
        out = F.scaled_dot_product_attention(q, k, v, scale=1.0)
    return out.detach().transpose(1, 2).flatten(2).flatten(0, 1), (z, out)


def _plain_attention(z: Tensor) -> tuple[Tensor, Tape]:
    B, N, _, H, e = z.shape
    result = z.new_empty(B, N, H, e)
    group = max(1, ATTENTION_BYTES // (z[0].numel() * z.element_size()))
    tape = []
    for part, target in zip(z.split(group), result.split(group), strict=True):
        q, k, v = part.permute(2, 0, 3, 1, 4).reshape(3, -1, N, e)
        p = torch.softmax(torch.bmm(q, k.transpose(1, 2)).float(), -1)
        weights = p.to(v.dtype)
        target.copy_(torch.bmm(weights, v).view(-1, H, N, e).transpose(1, 2))
        tape.append((q, k, v, p, weights))
    return result.view(B * N, H * e), ((B, N, H, e), tape)


def attention_backward(tape: Tape, g: Tensor, rows: slice = slice(None)) -> Tensor:
    """Backpropagate the output gradient `g` through multi-head self-attention.

    Return the gradient of the queries, keys and values at the token positions `rows`. `tape` holds
    the tensors saved by the forward pass.
    """
    if isinstance(tape[0], Tensor):
        z, out = tape
        B, H, N, e = out.shape
        (gz,) = torch.autograd.grad(out, z, g.view(B, N, H, e).transpose(1, 2))
        return gz[:, rows].reshape(-1, 3 * H * e)
    (B, N, H, e), groups = tape
    group = len(groups[0][0]) // H
    gz = g.new_empty(B, len(range(N)[rows]), 3 * H * e)
    parts = zip(g.view(B, N, H, e).split(group), gz.split(group), groups, strict=True)
    for part, target, (q, k, v, p, weights) in parts:
        go = part.transpose(1, 2).reshape(-1, N, e)
        gp = torch.bmm(go, v.transpose(1, 2)).float()
        gs = torch._softmax_backward_data(gp, p, -1, torch.float32).to(q.dtype)
        gq = torch.bmm(gs[:, rows], k)
        gk = torch.bmm(gs[:, :, rows].transpose(1, 2), q)
        gv = torch.bmm(weights[:, :, rows].transpose(1, 2), go)
        # Concatenating the heads is faster than copying from the transposed tensor.
        pieces = [x for y in (gq, gk, gv) for x in y.view(len(part), H, -1, e).unbind(1)]
        torch.cat(pieces, -1, out=target)
    return gz.view(-1, 3 * H * e)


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
        y, norm = self.norm.forward(x)
        out, mix = self.mix(x, self.qkv.forward(y), images)
        return out, (norm, mix)

    def backward(self, tape: Tape, g: Tensor) -> Tensor:
        """Return the gradient of the block's input, given the gradient `g` of its output.

        `tape` holds the tensors that `forward` saved.
        """
        norm, mix = tape
        gx, gqkv = self.mix_backward(mix, g)
        return self.norm.backward(norm, self.qkv.backward(gqkv)).add_(gx)

    def mix(self, x: Tensor, qkv: Tensor, images: int) -> tuple[Tensor, Tape]:
        """Apply the block's attention and MLP, given precomputed queries, keys and values `qkv`.

        `x` has one row per token of each image, and `images` is the batch size. Return the output
        and the tensors saved for the backward pass.
        """
        a, attend = attention(qkv, images, self.heads)
        out, mlp = self.mlp.forward(self.proj.forward(a, x))
        return out, (attend, mlp)

    def mix_backward(
        self, tape: Tape, g: Tensor, rows: slice = slice(None)
    ) -> tuple[Tensor, Tensor]:
        """Backpropagate the output gradient `g` through the block's MLP and attention.

        Return the gradient of the residual input, and that of the queries, keys and values at token
        positions `rows`. `tape` has the tensors that `mix` saved.
        """
        attend, mlp = tape
        gx = self.mlp.backward(mlp, g)
        return gx, attention_backward(attend, self.proj.backward(gx), rows)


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
        y, norm = self.norm.forward(x)
        y = y.view(images, -1, x.shape[1])
        probes = self.probe.forward(y[:, 0].contiguous()).view(images, self.heads, -1)
        p = torch.softmax(torch.bmm(probes, y.transpose(1, 2)).float(), -1)
        means = torch.bmm(p.to(y.dtype), y)
        cls = x.view(y.shape)[:, 0].contiguous()
        result, mlp = self.mlp.forward(self.gather.forward(means.flatten(1), cls))
        return result, (norm, y, probes, p, mlp)

    def backward(self, tape: Tape, g: Tensor) -> Tensor:
        """Return the gradient of all input tokens, given the gradient `g` of the CLS outputs.

        `tape` holds the tensors that `forward` saved.
        """
        norm, y, probes, p, mlp = tape
        g_cls = self.mlp.backward(mlp, g)
        g_means = self.gather.backward(g_cls).view(probes.shape)
        g_p = torch.bmm(g_means, y.transpose(1, 2)).float()
        g_s = torch._softmax_backward_data(g_p, p, -1, torch.float32).to(y.dtype)
        weights = torch.cat([p.to(y.dtype), g_s], 1)
        g_y = torch.bmm(weights.transpose(1, 2), torch.cat([g_means, probes], 1))
        g_y[:, 0] += self.probe.backward(torch.bmm(g_s, y).flatten(1))
        g_x = self.norm.backward(norm, g_y.flatten(0, 1))
        g_x.view(y.shape)[:, 0] += g_cls
        return g_x
