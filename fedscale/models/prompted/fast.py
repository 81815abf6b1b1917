"""An optimized frozen vision transformer that batches many clients' images and prompts.

Prompts are trainable tokens that are inserted into each image's token sequence. `tokens` embeds the
images, which does not depend on the prompts, and `features` runs the transformer on the result.

Only the prompts need gradients, so the frozen layers bypass autograd. A layer's `forward` returns
its output and a tape, which holds the tensors that its `backward` needs. Second derivatives, and
gradients of the image tokens, are left to autograd.

In the shapes, there are B images of T tokens of width d, and C clients with n prompts each.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Literal

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from fedscale.core.containers.slicing import batch_slices
from fedscale.models.fast.processor import cpu_has_bfloat16
from fedscale.models.passes import parallel_map
from fedscale.models.prompted.bundled import BundledViT
from fedscale.models.prompted.frozen import Tape
from fedscale.models.prompted.layers import Layers
from fedscale.models.resizing import resize_images

if TYPE_CHECKING:
    from fedscale.models.pretrained.specs import BackboneSpec

Precision = Literal["float32", "bfloat16"]
DTYPES: dict[str, torch.dtype] = {"float32": torch.float32, "bfloat16": torch.bfloat16}

_NEGLIGIBLE_GRADIENT = 1e-25
"""A saturated softmax gives smaller gradients, which move no prompt. Their products are subnormal
numbers, with which some CPUs take several times as long for the backward pass."""


def has_native_bfloat16() -> bool:
    """Return whether this CPU has native bfloat16 instructions."""
    return cpu_has_bfloat16()


def preprocess_images(
    images: np.ndarray | Tensor, spec: BackboneSpec, device: torch.device
) -> Tensor:
    """Resize and normalize uint8 images (B, H, W, 3) to the backbone's input (B, 3, S, S)."""
    # Copy, because torch warns about read-only arrays such as those in Ray's object store.
    x = torch.from_numpy(images.copy()) if isinstance(images, np.ndarray) else images
    size = (spec.image_size, spec.image_size)
    x = x.permute(0, 3, 1, 2)
    x = resize_images(x, size, "bicubic", device, lambda pixels: pixels.float() / 255).clamp(0, 1)
    mean = torch.tensor(spec.mean, device=device).view(3, 1, 1)
    std = torch.tensor(spec.std, device=device).view(3, 1, 1)
    return (x - mean) / std


class FastPrompted:
    """A frozen transformer with prompts inserted between the CLS token and the patch tokens.

    Prompts have no position embedding. In CLIP they are inserted before the initial LayerNorm, and
    in ConViT after the positional attention blocks. Weights are cast to the compute dtype once;
    prompts, features and their gradients are float32.

    Attributes:
        width: the embedding dimension d.
        dtype: the dtype of computations and cached tokens.
        notes: warnings to record with the run.

    Args:
        backbone: a `BundledViT`, a ConViT, or a timm `VisionTransformer` (including DeiT and CLIP)
            with pre-norm blocks and a CLS token. It is put in eval mode.
        spec: the image size and normalization.
        precision: "float32" or "bfloat16".
        device: the device to compute on.

    Raises:
        UnsupportedLayerError: the model has a layer that is not implemented here.
    """

    def __init__(
        self,
        backbone: Any,
        spec: BackboneSpec,
        *,
        precision: Precision | str = "float32",
        device: str | torch.device = "cpu",
    ) -> None:
        self.precision = precision
        self.device = torch.device(device)
        self.dtype = DTYPES[precision]
        backbone.eval().requires_grad_(requires_grad=False).to(self.device)
        layers = _convert_layers(backbone, self.dtype, self.device)
        # The layers are, in order:
        # - `embed`, which turns images into tokens, and includes `norm_pre` for them;
        # - `norm_pre`, the initial LayerNorm or None, which must still be applied to the prompts;
        # - `blocks`, all transformer blocks but the last, so a model with one block has none;
        # - `last`, the last block, which computes only the output of the CLS token;
        # - `norm`, the final LayerNorm.
        self.embed, self.norm_pre, self.blocks, self.last, self.norm = layers
        self.width = self.norm.width
        self.spec = spec
        self.notes: tuple[str, ...] = ()

    @torch.no_grad()
    def tokens(
        self, images: np.ndarray | Tensor, *, projected: bool = False, batch: int = 128
    ) -> Tensor:
        """Embed images with the layers that do not depend on prompts, so the result can be cached.

        The uint8 images (B, H, W, 3) are resized and normalized first. The result has shape (batch,
        tokens, width) and holds CLS, any register tokens and the patches. With `projected`, the
        first block's queries, keys and values are appended to each token.
        """

        def tokens_of(rows: slice) -> Tensor:
            part = images[rows]
            # A convolution may round differently for a batch of one image. Such an image is
            # therefore embedded twice (`part[[0, 0]]`), and the next line drops the second result.
            x = preprocess_images(part if len(part) > 1 else part[[0, 0]], self.spec, self.device)
            x = self.embed(x).to(self.dtype)[: len(part)]
            return self.project(x) if projected else x

        return torch.cat([*parallel_map(tokens_of, batch_slices(len(images), batch), self.device)])

    def project(self, tokens: Tensor) -> Tensor:
        """Append the first attention layer's query, key and value to each image token.

        The token width grows from d to 4·d. These projections do not depend on the prompts, so
        evaluation computes them once for all clients. Caching them for training would save only 3 %
        of a shallow model's time.
        """
        if not self.blocks:  # The only block is `last`, which computes its own projections.
            return tokens
        normed = self.blocks[0].norm.forward(tokens)[0]  # without the tape
        qkv = self.blocks[0].qkv.forward(normed.flatten(0, 1))
        return torch.cat([tokens, qkv.view(*tokens.shape[:2], -1)], 2)

    def features(
        self, tokens: Tensor, prompts: Tensor | None = None, counts: Sequence[int] | None = None
    ) -> Tensor:
        """Run the frozen transformer on embedded images and prompts; return the CLS features.

        The result is float32 (B, d) and differentiable with respect to both inputs. There are B
        images of T tokens of width d, and C clients with n prompts each.

        Args:
            tokens: (B, T, d) from `tokens`, or (B, T, 4·d) from `project`.
            prompts: (C, n, d) float32; the first counts[0] images get prompts[0], the next
                counts[1] get prompts[1], and so on. None: no prompts.
            counts: C positive numbers that sum to B; None: a set of prompts per image, C = B.
        """
        sizes = [1] * len(tokens) if counts is None else [int(n) for n in counts]
        if prompts is None:
            prompts = tokens.new_empty(len(sizes), 0, self.width, dtype=torch.float32)
        if tokens.requires_grad:
            outputs = self._forward_with_autograd(tokens, prompts, sizes)
        else:
            # The autograd function `_Backbone`, defined below, calls `self._forward` now and
            # `self._backward` during the backward pass.
            outputs = _Backbone.apply(tokens, prompts, sizes, self)
        return F.layer_norm(outputs, (self.width,), self.norm.weight, self.norm.bias, self.norm.eps)

    def _forward_with_autograd(self, tokens: Tensor, prompts: Tensor, counts: list[int]) -> Tensor:
        """Return the CLS outputs with a graph that autograd can differentiate repeatedly."""
        # Autograd cannot follow the copies that `_insert_prompts` makes for unequal counts.
        owners = np.repeat(range(len(counts)), counts).tolist()
        outputs, _ = self._forward(tokens, prompts[owners], [1] * len(tokens), keep_tapes=False)
        return outputs.float()

    def _forward(
        self, tokens: Tensor, prompts: Tensor, counts: list[int], keep_tapes: bool
    ) -> tuple[Tensor, Tape]:
        """Return the CLS outputs, and the tapes of `norm_pre`, `blocks` and `last` in that order.

        Without `keep_tapes`, the tapes of `blocks` are discarded to save memory.
        """
        num_images = len(tokens)
        width = self.width
        # After `project`, `tokens[..., :width]` is the embedding of each image token, and
        # `tokens[..., width:]` is its query, key and value (qkv) in the first block. Without
        # `blocks`, no qkv is needed, and `project` leaves the tokens as they are.
        lacks_qkv = tokens.shape[2] == width
        if lacks_qkv:
            tokens = self.project(tokens)
        client_prompts = prompts.to(self.dtype)  # (C, n, d)
        tapes: list[Tape] = []
        if self.norm_pre is not None:
            client_prompts, tape = self.norm_pre.forward(client_prompts)
            tapes.append(tape)
        x = _insert_prompts(tokens[..., :width], client_prompts, counts)  # (B·(T + n), d)

        # A block has three parts: the LayerNorm `norm`, the projection `qkv`, and `mix`, which is
        # the attention and the MLP. The first block runs them separately to save work. The images'
        # qkv is known already, and the prompts' qkv is computed once per client, not per image.
        if self.blocks:
            first_block = self.blocks[0]
            normed, norm_tape = first_block.norm.forward(client_prompts)
            prompt_qkv = first_block.qkv.forward(normed.flatten(0, 1))  # (C·n, 3·d)
            qkv_width = tokens.shape[2] - width
            prompt_qkv = prompt_qkv.view(*client_prompts.shape[:2], qkv_width)  # (C, n, 3·d)
            # The prompts' qkv is inserted into the images' qkv, just as for the tokens above.
            x, mix_tape = first_block.mix(
                x, _insert_prompts(tokens[..., width:], prompt_qkv, counts), num_images
            )
            if keep_tapes:
                tapes.append((norm_tape, mix_tape))

        # From here on, the prompt tokens differ between images, so each block runs as a whole.
        for block in self.blocks[1:]:
            x, tape = block.forward(x, num_images)
            if keep_tapes:
                tapes.append(tape)
        x, tape = self.last.forward(x, num_images)  # `x` is now (B, d).
        return x, (*tapes, tape)

    def _backward(self, tapes: Tape, grad: Tensor, counts: list[int], prompt_count: int) -> Tensor:
        """Map the gradient of the CLS outputs, (B, d), to that of the prompts, (C, n, d).

        The layers of `_forward` are visited in reverse. Each one replaces `grad`, the gradient of
        its output, with that of its input, so that the earlier tensor is freed.
        """
        num_images = len(grad)
        num_clients = len(counts)
        if prompt_count == 0:
            return grad.new_empty(num_clients, 0, self.width, dtype=torch.float32)
        remaining_tapes = list(tapes)  # Each layer pops its tape, starting with the last layer.
        prompt_positions = slice(1, prompt_count + 1)  # The prompts follow the CLS token.

        # Backpropagate to the output of the first block. `grad` becomes (B·(T + n), d).
        grad = self.last.backward(remaining_tapes.pop(), grad)
        for block in reversed(self.blocks[1:]):
            grad = block.backward(remaining_tapes.pop(), grad)

        # The first block computes x + attention(qkv(norm(x))) and then its MLP, so the prompts in x
        # get two gradients: one through qkv, and one through the residual connection. Without
        # `blocks`, `grad` is already the whole gradient of x, and the first of the two stays 0.
        via_qkv: Tensor | int = 0
        if self.blocks:
            first_block = self.blocks[0]
            norm_tape, mix_tape = remaining_tapes.pop()
            # `mix` had two inputs. `grad` is for x, and `grad_qkv` for the qkv of the prompts only.
            grad, grad_qkv = first_block.mix_backward(mix_tape, grad, prompt_positions)
            # All images of a client used the same qkv, so their gradients add up to (C, n, 3·d).
            grad_qkv = _sum_by_client(grad_qkv.view(num_images, prompt_count, -1), counts)
            grad_normed = first_block.qkv.backward(grad_qkv.flatten(0, 1))  # (C·n, d)
            via_qkv = first_block.norm.backward(
                norm_tape, grad_normed.view(num_clients, prompt_count, -1)
            )
        # The prompts' rows of `grad`, (B, n, d), likewise add up to (C, n, d).
        via_residual = _sum_by_client(
            grad.view(num_images, -1, self.width)[:, prompt_positions], counts
        )
        grad = via_residual + via_qkv
        if self.norm_pre is not None:
            grad = self.norm_pre.backward(remaining_tapes.pop(), grad)
        return grad.float()


def _convert_layers(backbone: Any, dtype: torch.dtype, device: torch.device) -> Layers:
    """Convert a backbone's modules to the frozen layers that have a `forward` and a `backward`."""
    if isinstance(backbone, BundledViT):
        return backbone.read(dtype=dtype, device=device)
    from fedscale.models.prompted import timm

    return timm.convert_model(backbone, dtype=dtype, device=device)


class _Backbone(torch.autograd.Function):
    """An autograd function that runs the frozen transformer and differentiates only the prompts.

    It maps the clients' prompts to each image's CLS output before the final LayerNorm.
    """

    @staticmethod
    def forward(
        ctx: Any, tokens: Tensor, prompts: Tensor, counts: list[int], model: FastPrompted
    ) -> Tensor:
        prompts_need_grad = ctx.needs_input_grad[1]
        x, ctx.tapes = model._forward(tokens, prompts, counts, prompts_need_grad)
        ctx.arguments = tokens, prompts, counts, model
        return x.float()

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[None, Tensor, None, None]:
        tokens, prompts, counts, model = ctx.arguments
        grad = grads[0]
        if torch.is_grad_enabled():  # The caller has passed create_graph=True.
            prompts = prompts.clone()  # The hooks of the original must not run a second time.
            outputs = model._forward_with_autograd(tokens, prompts, counts)
            (grad_prompts,) = torch.autograd.grad(outputs, prompts, grad, create_graph=True)
            return None, grad_prompts, None, None
        if grad.is_cpu:
            grad = grad.hardshrink(_NEGLIGIBLE_GRADIENT)
        grad_prompts = model._backward(ctx.tapes, grad.to(model.dtype), counts, prompts.shape[1])
        return None, grad_prompts, None, None


def _insert_prompts(tokens: Tensor, prompts: Tensor, counts: list[int]) -> Tensor:
    """Insert each client's prompts after the CLS token of each of that client's images.

    `counts` gives the number of images per client. The result is flattened to one row per token.
    """
    batch, length, width = tokens.shape
    prompt_count = prompts.shape[1]
    x = tokens.new_empty(batch, length + prompt_count, width)
    x[:, :1] = tokens[:, :1]
    x[:, prompt_count + 1 :] = tokens[:, 1:]
    prompt_rows = x[:, 1 : prompt_count + 1]  # This is a view, so the copies below fill `x`.
    if len(set(counts)) == 1:
        # All clients have equally many images, so one copy broadcasts the prompts (C, 1, n, width)
        # to (C, images per client, n, width).
        prompt_rows.unflatten(0, (-1, counts[0])).copy_(prompts[:, None])
    else:
        for client_rows, client_prompts in zip(prompt_rows.split(counts), prompts, strict=True):
            client_rows.copy_(client_prompts)
    return x.view(-1, width)


def _sum_by_client(grad: Tensor, counts: list[int]) -> Tensor:
    """Sum the per-image prompt gradients `grad` over each client's images, accumulating in float32.

    `counts` gives the number of images per client. The result has shape (clients, prompts, width).
    """
    if len(set(counts)) == 1:
        return grad.unflatten(0, (-1, counts[0])).sum(1, dtype=torch.float32).to(grad.dtype)
    sums = torch.stack([part.sum(0, dtype=torch.float32) for part in grad.split(counts)])
    return sums.to(grad.dtype)
