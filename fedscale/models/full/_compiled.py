"""Train with `torch.compile`, one client at a time.

PyTorch caches compiled code by the model's structure and the batch shape, so a worker reuses it for
other seeds, learning rates and optimizers. Smaller last batches run without compilation.

`CompiledPasses` inherits the training step from `DirectPasses`, which trains without vmap, and
replaces only the forward pass. It runs the model through the wrapper `_Compiled`, which calls the
compiled function `_call`. Dropout noise is drawn beforehand and passed in (`_DrawnDropout`), so
that compiled and uncompiled passes use the same masks.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import nullcontext
from functools import cache
from typing import Any

import torch
from torch import Tensor, nn

from fedscale.models.full._direct import DirectPasses
from fedscale.models.full._kernels import Factors
from fedscale.models.full.dropout import ClientDropout
from fedscale.models.full.probing import ModelProbe, _first_sentence
from fedscale.payload import DRAWS

log = logging.getLogger(__name__)

MAX_VARIANTS = 128
"""The number of combinations of model and batch size that one worker compiles."""


class _DrawnDropout(ClientDropout):
    """Dropout that takes its uniform random numbers from `noise`, one tensor per dropout call.

    They are drawn outside the compiled code, whose own generator would give different masks.
    """

    def __init__(self, noise: list[Tensor]) -> None:
        # `ClientDropout` is a context that replaces PyTorch's dropout functions, and gets the
        # random numbers of each call from `_noise`. It needs no seeds (`keys`) here.
        super().__init__(keys=(), place=None)
        self.noise = list(noise)

    def _noise(self, shape: tuple[int, ...], device: torch.device) -> Tensor:
        return self.noise.pop(0)


def _call(
    model: nn.Module, noise: list[Tensor], args: tuple[object, ...], kwargs: dict[str, object]
) -> object:
    """Run a forward pass with the given dropout noise. This is the function that is compiled."""
    with _DrawnDropout(noise) if noise else nullcontext():
        return model(*args, **kwargs)


@cache
def _compiled_call() -> Callable[..., Any]:
    """Return the compiled version of `_call`, which all models of a process share."""
    config = torch.compiler.config
    if hasattr(config, "recompile_limit"):
        config.recompile_limit = max(config.recompile_limit, MAX_VARIANTS)
    # Kernels for dynamic shapes round differently, so results would depend on earlier runs.
    return torch.compile(_call, dynamic=False, fullgraph=True)


class _Compiled(nn.Module):
    """Calls `model` through the compiler, without changing how other callers run it."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self.model = model
        self.noise: list[Tensor] = []  # for the dropout calls of the next forward pass

    def forward(self, *args: object, **kwargs: object) -> object:
        return _compiled_call()(self.model, self.noise, args, kwargs)


class CompiledPasses(DirectPasses):
    """Computes the gradients of batches of `batch_size` samples with compiled kernels."""

    def __init__(self, learner: Any, batch_size: int) -> None:
        # The learner is the object that trains all clients' copies of a model. The base class keeps
        # it as `learner`, and its `network`, which holds the module that all clients share.
        super().__init__(learner, together=False)  # Each forward pass has a single client.
        self.batch_size = batch_size
        self.wrapper = _Compiled(self.network.module)
        # The shape of the noise in each dropout call of a forward pass, once it has been observed
        self.dropout_shapes: list[tuple[int, ...]] | None = None

    def _logits(
        self, params: dict[str, Tensor], buffers: dict[str, Tensor], x: Tensor, keys: list[int]
    ) -> tuple[Tensor, list[Factors]]:
        """Return one client's logits for the batch `x`, and an empty list.

        `keys` has the client's dropout seed, or is empty for a model without dropout. In
        `DirectPasses`, the second result lists the layers whose weight gradients are computed
        without autograd. There are none here.
        """
        # This context seeds the dropout masks with `keys`. `place` is only needed under vmap.
        dropout = ClientDropout(keys, place=None)
        if len(x) != self.batch_size:  # Another shape would be compiled again, so it runs eagerly.
            with dropout if keys else nullcontext():
                # `network.call` runs the shared module with this client's parameters and buffers.
                return self.network.call(params, buffers, x).logits, []

        if keys and self.dropout_shapes is None:
            self.dropout_shapes = self._observe_dropout_shapes(params, buffers, x, keys)
        shapes = self.dropout_shapes or []
        # Draw the numbers that `dropout` would draw during an uncompiled pass, in the same order.
        self.wrapper.noise = [dropout._noise(shape, x.device) for shape in shapes]
        # With `wrapper`, the module is called through `_Compiled.forward`.
        return self.network.call(params, buffers, x, wrapper=self.wrapper).logits, []

    def _observe_dropout_shapes(
        self, params: dict[str, Tensor], buffers: dict[str, Tensor], x: Tensor, keys: list[int]
    ) -> list[tuple[int, ...]]:
        """Run one uncompiled pass, and return the shape of the noise in each dropout call."""
        dropout = ClientDropout(keys, place=None)
        with dropout, torch.no_grad():
            # The pass must not update the client's buffers, such as BatchNorm's statistics.
            scratch_buffers = {path: value.clone() for path, value in buffers.items()}
            self.network.call(params, scratch_buffers, x)
        return dropout.shapes

    def obstacle(self) -> str:
        """Compile the model in a trial step, and return why it cannot be used, or "" if it can."""
        learner = self.learner
        network = self.network
        # The learner's uncompiled `DirectPasses` may run several clients in one forward pass. They
        # do so (`together`) only for a model of linear layers on a CPU.
        uncompiled = learner._direct
        if uncompiled and uncompiled.together:
            return "a model of linear layers trains faster on a CPU without it"
        has_lora = bool(network.low)  # `low` lists the weights that have low-rank adapters.
        trains_on_cached_features = bool(network.deep)
        if has_lora or trains_on_cached_features:
            return f"backbone.train={network.train} does not support it"
        log.warning("compile=true: preparing the compiled model; the first time can take minutes")
        # The probe supplies two dummy clients with the initial weights, and dummy labels. It takes
        # example samples before and after preprocessing, but only counts the latter.
        probe = ModelProbe(learner, cached=learner.examples, x=learner.examples)
        # The trial uses the first dummy client. The entry `DRAWS` is an arbitrary dropout seed.
        payload = probe.payload.at(slice(1)) | {DRAWS: torch.tensor([1])}
        # The learner's few example samples are repeated to fill a batch.
        rows = torch.arange(self.batch_size, device=learner.device) % len(learner.examples)
        inputs = learner.examples[rows]
        labels = probe._trial_labels()[rows]
        try:
            # `add_gradients` adds the gradients, times `scales`, to the tensors in `totals`. Both
            # are empty here, so the gradients are computed and then discarded.
            self.add_gradients(
                totals={},
                scales={},
                payload=payload,
                inputs=inputs,
                labels=labels,
                counts=[self.batch_size],
                chunk=self.batch_size,
            )
        except Exception as error:  # The compiler raises many kinds of errors.
            # PyTorch wraps the error of a compiler backend, and keeps it as `inner_exception`.
            return _first_sentence(getattr(error, "inner_exception", error))
        return ""
