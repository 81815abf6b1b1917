"""Lets one frozen `transformers` model run with different LoRA adapters for each sample.

`install_hooks` replaces the `forward` method of each adapted layer by `_adapted_forward`. That
function reads the adapters from the active `PassState`, which is held in a context variable, so
threads can share the model. The module also selects the layers to adapt, and provides gradient
checkpointing that keeps the adapters active.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from typing import Any
from weakref import proxy

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from fedscale.core.containers.context import set_temporarily
from fedscale.models.full.adapters import Adapter
from fedscale.models.language.frozen_linear import product
from fedscale.models.lora import LoRA, check_rank


@dataclass(frozen=True)
class PassState:
    """The LoRA adapters that a language model shared by all clients uses in one forward pass.

    Attributes:
        adapters: the LoRA matrices by module path, stacked over clients. The batch is divided
            equally, in order, among those clients.
        head_input: a function that replaces the hidden states entering the LM head.
    """

    adapters: Mapping[str, Adapter] = field(default_factory=dict)
    head_input: Callable[[Tensor], Tensor] | None = None

    def activate(self) -> AbstractContextManager[None]:
        """Return a context in which the shared language model uses this object's LoRA adapters.

        Only the current thread is affected.
        """
        return set_temporarily(_state, self)


_IDLE = PassState()
_state: ContextVar[PassState] = ContextVar("language_model_pass", default=_IDLE)


def linear_layers(model: Any) -> dict[str, Any]:
    """Return the layers that LoRA adapts by default: linear ones but the LM head and pooler."""
    from transformers.pytorch_utils import Conv1D

    head = model.get_output_embeddings()
    return {
        path: layer
        for path, layer in model.named_modules()
        if isinstance(layer, nn.Linear | Conv1D) and layer is not head and "pooler" not in path
    }


def adapted_layers(model: Any, options: LoRA) -> dict[str, Any]:
    """Return the layers that `lora.target_modules` selects, by module path."""
    linear = linear_layers(model)
    head = model.get_output_embeddings()
    if not options.target_modules:
        return linear
    # Explicit targets may also name the LM head and the embeddings.
    eligible = {
        path: layer
        for path, layer in model.named_modules()
        if path in linear or layer is head or _is_lookup(layer)
    }
    # The error for an unknown target suggests the layers in this order, with linear ones first.
    linear_first = linear | eligible
    # `select` returns the paths that match the targets. The target "all-linear" selects `linear`.
    selected = set(options.select(linear_first, linear))
    return {path: layer for path, layer in eligible.items() if path in selected}


def _is_lookup(layer: nn.Module) -> bool:
    """Return whether a layer is a standard embedding, possibly scaled as in Gemma."""
    # A subclass with its own `forward` is accepted if it has an `embed_scale`, which
    # `_adapted_forward` also applies to the LoRA update.
    has_standard_forward = type(layer).forward is nn.Embedding.forward
    is_supported = has_standard_forward or hasattr(layer, "embed_scale")
    return isinstance(layer, nn.Embedding) and is_supported


def check_lora(model: Any, options: LoRA, rank: int) -> None:
    """Raise a ValueError if the rank is too large, or PEFT would adapt other weights."""
    layers = adapted_layers(model, options)
    check_rank(rank, (layer.weight.shape for layer in layers.values()))
    # Poolers never run here, so it makes no difference that only PEFT would adapt them.
    pooler_paths = [path for path, _ in model.named_modules() if "pooler" in path]
    # `_check_covered` raises the error if PEFT would adapt a layer outside the given paths.
    options._check_covered(model, {*layers, *pooler_paths})


def install_hooks(model: Any, adapted: Mapping[str, str]) -> None:
    """Modify a frozen model so that each forward pass can use different LoRA adapters.

    The keys of `adapted` are the module paths of the layers that get an adapter. A hook on the LM
    head also lets the caller replace the head's input, to compute logits for selected tokens only.
    Both are controlled by `PassState.activate`.
    """
    for path in adapted:
        layer = model.get_submodule(path)
        instance_forward = vars(layer).get("forward")  # None if the layer uses its class's method
        # A weak reference lets the weights be freed without waiting for the garbage collector.
        layer.forward = partial(_adapted_forward, path, proxy(layer), instance_forward)
    if (head := model.get_output_embeddings()) is not None:
        head.register_forward_pre_hook(_replace_head_input)


def _adapted_forward(
    path: str, layer: Any, instance_forward: Callable[[Tensor], Tensor] | None, x: Tensor
) -> Tensor:
    """Run a layer with its adapter from the active `PassState`, if there is one.

    `instance_forward` is the function that was set on the layer object before `install_hooks`, if
    there was one. Otherwise, the frozen layer is computed by the method of its class.
    """
    # `layer` is a weak proxy, so `type(layer)` would give the class of the proxy.
    frozen_forward = instance_forward or partial(layer.__class__.forward, layer)
    adapter = _state.get().adapters.get(path)
    if adapter is None:
        return frozen_forward(x)

    # An adapter changes a weight W to W + scale·(b·a + residual). The optional `residual` has the
    # shape of W and is left by exact aggregation. Each tensor has a leading axis of clients.

    # An embedding's W is (vocabulary, width), so `b` is a lookup table (vocabulary, rank) and `a`
    # is (rank, width). Such a pass has a single client, which index 0 selects.
    if isinstance(layer, nn.Embedding):
        update = F.embedding(x, adapter.b[0], layer.padding_idx) @ adapter.a[0]
        if adapter.residual is not None:
            update = update + F.embedding(x, adapter.residual[0])
        embedded = frozen_forward(x)
        scale = adapter.scale * getattr(layer, "embed_scale", 1)
        return embedded + (scale * update).to(embedded)

    # In a linear layer, `a` is (clients, rank, inputs) and `b` is (clients, outputs, rank). The
    # common case, a plain `nn.Linear` in float32, has a faster implementation.
    num_clients = len(adapter.b)
    can_fuse = layer.__class__ is nn.Linear and not adapter.dropout and adapter.residual is None
    if can_fuse and x.dtype == torch.float32:
        # A frozen `a` has one row that all clients share.
        a = adapter.a.expand(num_clients, -1, -1)
        output: Tensor = _FusedLoRA.apply(x, a, adapter.b, layer, adapter.scale)
        return output

    # Otherwise, add scale·(dropout(x)·Aᵀ·Bᵀ + x·residualᵀ) to the output. Adapters compute in
    # float32 even if the model does not, as in PEFT.
    output = frozen_forward(x)
    client_inputs = x.reshape(num_clients, -1, x.shape[-1]).float()  # (clients, tokens, inputs)
    dropped = F.dropout(client_inputs, adapter.dropout) if adapter.dropout else client_inputs
    hidden = dropped @ adapter.a.mT  # (clients, tokens, rank)
    # The outputs get the shape (clients, tokens, outputs).
    client_outputs = output.reshape(num_clients, -1, output.shape[-1]).float()
    client_outputs = torch.baddbmm(client_outputs, hidden, adapter.b.mT, alpha=adapter.scale)
    if adapter.residual is not None:
        client_outputs = torch.baddbmm(
            client_outputs, client_inputs, adapter.residual.mT, alpha=adapter.scale
        )
    return client_outputs.to(output.dtype).view(output.shape)


class _FusedLoRA(torch.autograd.Function):
    """An autograd function that fuses a frozen linear layer with its LoRA update.

    It computes x·Wᵀ + bias + scale·(x·Aᵀ)·Bᵀ. The forward and backward passes add the LoRA term in
    place to save memory. Low-rank products are computed as (rank, tokens), which CPUs do up to
    three times as fast as the transpose.
    """

    @staticmethod
    def forward(ctx: Any, x: Tensor, a: Tensor, b: Tensor, layer: Any, scale: float) -> Tensor:
        client_inputs = x.reshape(len(b), -1, x.shape[-1])  # (clients, tokens, inputs)
        output = product(x, layer.weight)  # This is x·Wᵀ, with the fastest available kernel.
        if layer.bias is not None:
            output += layer.bias
        # H = scale·A·xᵀ has the shape (clients, rank, tokens).
        hidden = torch.bmm(a, client_inputs.mT).mul_(scale)
        # Add Hᵀ·Bᵀ to a view of the output with the shape (clients, tokens, outputs).
        output.view(len(b), -1, b.shape[1]).baddbmm_(hidden.mT, b.mT)
        ctx.save_for_backward(client_inputs, hidden, a, b)
        ctx.weight = layer.weight
        ctx.scale = scale
        return output.detach()  # Not a view, so that the model may modify it in place.

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor | None, ...]:
        # With the output x·Wᵀ + bias + Hᵀ·Bᵀ and its gradient G (`grad`), the chain rule gives:
        #     grad_hidden = scale·Bᵀ·Gᵀ             (clients, rank, tokens), the gradient of A·xᵀ
        #     grad_x      = G·W + grad_hiddenᵀ·A    (clients, tokens, inputs)
        #     grad_a      = grad_hidden·x           (clients, rank, inputs)
        #     grad_b      = (H·G)ᵀ                  (clients, outputs, rank)
        client_inputs, hidden, a, b = ctx.saved_tensors
        grad = grads[0].contiguous().view(len(b), -1, b.shape[1])  # (clients, tokens, outputs)
        grad_hidden = torch.bmm(b.mT, grad.mT).mul_(ctx.scale)
        grad_x = None
        if ctx.needs_input_grad[0]:
            grad_x = product(grad, ctx.weight.T).baddbmm_(grad_hidden.mT, a)
            grad_x = grad_x.view(*grads[0].shape[:-1], -1)
        grad_a = torch.bmm(grad_hidden, client_inputs) if ctx.needs_input_grad[1] else None
        grad_b = torch.bmm(hidden, grad).mT
        return grad_x, grad_a, grad_b, None, None


def _replace_head_input(_: nn.Module, inputs: tuple[Tensor, ...]) -> Tensor | None:
    """Apply the active `head_input` as a forward pre-hook; None leaves the input unchanged."""
    replace = _state.get().head_input
    return None if replace is None else replace(inputs[0])


def transformer_blocks(model: Any) -> list[Any]:
    """Return the modules whose activations gradient checkpointing can recompute."""
    from transformers import GradientCheckpointingLayer

    return [module for module in model.modules() if isinstance(module, GradientCheckpointingLayer)]


def enable_checkpointing(model: Any) -> None:
    """Enable gradient checkpointing for every block of a `transformers` model.

    The library's own switch works only in training mode, which prompt tuning does not use.
    """
    for block in transformer_blocks(model):
        block.forward = partial(_checkpointed, block.forward)


def _checkpointed(forward: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Run a block's `forward` with gradient checkpointing and the currently active adapters."""
    # The backward pass recomputes the block later, when these adapters are no longer active, so
    # `run` activates them again.
    state = _state.get()

    def run(*inputs: Any) -> Any:
        with state.activate():
            return forward(*inputs, **kwargs)

    return checkpoint(run, *args, use_reentrant=False) if torch.is_grad_enabled() else run(*args)
