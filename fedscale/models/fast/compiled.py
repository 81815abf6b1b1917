"""Train on a GPU with `torch.compile`, one client at a time.

PyTorch caches compiled code by the model's structure and the batch shape, so a worker reuses it for
other seeds, learning rates and optimizers. Smaller last batches run without compilation.

`CompiledPasses` inherits the training step from `DirectPasses`, which trains without vmap, and
replaces only the forward pass. Compiled and uncompiled passes must use the same dropout masks, so a
compiled pass has three steps:

1. `CompiledPasses._logits` draws the random numbers (the noise) of all dropout calls in advance.
2. The wrapper `_Compiled` passes the model and the noise to the compiled function `_call`.
3. `_call` runs the model inside `_DrawnDropout`, which gives each dropout call its noise.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import nullcontext
from functools import cache
from typing import Any

import torch
from torch import Tensor, nn

from fedscale.core.payload import DRAWS
from fedscale.models.fast.direct import DirectPasses
from fedscale.models.fast.kernels import Factors
from fedscale.models.fast.vmap import VmapPasses
from fedscale.models.full.dropout import ClientDropout
from fedscale.models.inspection.probing import ModelProbe, first_sentence

log = logging.getLogger(__name__)

DEVICES = ("cuda",)
"""The types of device on which models are compiled. A CPU's uncompiled kernels are faster."""
MAX_VARIANTS = 128
"""The number of combinations of model and batch size that one worker compiles."""


class _DrawnDropout(ClientDropout):
    """Dropout that takes its uniform random numbers from `noise`, one tensor per dropout call.

    They are drawn outside the compiled code, whose own generator would give different masks.
    """

    def __init__(self, noise: list[Tensor]) -> None:
        # `ClientDropout` is a context that replaces PyTorch's dropout functions. Its arguments say
        # how the method `_noise` draws random numbers. This class overrides that method and draws
        # nothing, so it passes empty arguments.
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

    def __init__(self, uncompiled: VmapPasses, batch_size: int) -> None:
        """Replace the training passes of `uncompiled`, which still evaluates the model."""
        # With `together=False`, each forward pass has a single client. The base class sets
        # `self.learner` and `self.network`. The network holds the one `module` that all clients
        # share, and its method `call` runs that module with a given client's tensors.
        super().__init__(uncompiled.learner, together=False)
        self.uncompiled = uncompiled
        self.one_by_one = uncompiled.one_by_one
        self.description = uncompiled.description
        self.batch_size = batch_size
        self.wrapper = _Compiled(self.network.module)
        # This is the shape of the noise in each dropout call. The first pass with dropout sets it.
        self.dropout_shapes: list[tuple[int, ...]] | None = None

    def samples_per_pass(self, whole_batch: int = 0) -> int:
        """Return the limit of the uncompiled passes, because dropout's masks depend on it."""
        return self.uncompiled.samples_per_pass(whole_batch)

    def _logits(
        self,
        params: dict[str, Tensor],
        buffers: dict[str, Tensor],
        x: Tensor,
        dropout_seeds: list[int],
    ) -> tuple[Tensor, list[Factors]]:
        """Return one client's logits for the batch `x`, and an empty list.

        The inherited training step calls this method for its forward pass. That step computes the
        gradients of the layers in the returned list by hand, and all others with autograd. A
        compiled pass leaves every gradient to autograd, so its list is always empty.

        Args:
            params, buffers: the client's own tensors, with which the module runs.
            x: the client's mini-batch.
            dropout_seeds: a list with the client's seed, or [] if the model has no dropout.
        """
        # A batch of another size would need another compilation, so it runs uncompiled.
        if len(x) != self.batch_size:
            # `ClientDropout` draws the masks from the seed. `place=None` means that the model runs
            # without vmap.
            with ClientDropout(dropout_seeds, place=None) if dropout_seeds else nullcontext():
                return self.network.call(params, buffers, x).logits, []

        if dropout_seeds and self.dropout_shapes is None:
            self.dropout_shapes = self._observe_dropout_shapes(params, buffers, x, dropout_seeds)
        shapes = self.dropout_shapes or []
        # In an uncompiled pass, `ClientDropout` calls its `_noise` once per dropout call. Making
        # the same calls here, in the same order, gives the same random numbers.
        noise_source = ClientDropout(dropout_seeds, place=None)
        self.wrapper.noise = [noise_source._noise(shape, x.device) for shape in shapes]
        # Given a `wrapper`, the network calls that instead of calling the module directly.
        return self.network.call(params, buffers, x, wrapper=self.wrapper).logits, []

    def _observe_dropout_shapes(
        self,
        params: dict[str, Tensor],
        buffers: dict[str, Tensor],
        x: Tensor,
        dropout_seeds: list[int],
    ) -> list[tuple[int, ...]]:
        """Run one uncompiled pass, and return the shape of the noise in each dropout call."""
        dropout = ClientDropout(dropout_seeds, place=None)
        with dropout, torch.no_grad():
            # The pass must not update the client's buffers, such as BatchNorm's statistics.
            scratch_buffers = {path: value.clone() for path, value in buffers.items()}
            self.network.call(params, scratch_buffers, x)
        return dropout.shapes

    def obstacle(self) -> str:
        """Return why training cannot use compiled passes, or "" if it can.

        If nothing else rules them out, the model is compiled to find out whether that succeeds.
        """
        if self.learner.device.type not in DEVICES:
            return "it trains faster on a CPU without it"
        if self._uses_lora_or_cached_features():
            # `network.train` is the value of the setting `backbone.train`, here "lora" or "head".
            return f"backbone.train={self.network.train} does not support it"
        log.warning("compile=true: preparing the compiled model; the first time can take minutes")
        return self._trial_step_error()

    def _uses_lora_or_cached_features(self) -> bool:
        """Return whether clients train LoRA adapters, or only the last layer on cached features."""
        return bool(self.network._lora_prefixes or self.network._caches_features)

    def _trial_client(self) -> tuple[Any, Tensor, Tensor]:
        """Return the tensors of one trial client, and the inputs and labels of a full batch."""
        learner = self.learner
        examples = learner.examples  # a few training samples
        # A `ModelProbe` makes up two clients with the initial weights, and labels for a batch. It
        # takes the batch both before (`cached`) and after (`x`) preprocessing. It reads only the
        # length of `x`, so the same samples can serve as both.
        probe = ModelProbe(learner, cached=examples, x=examples)

        # A payload is a dict of tensors with one row per client. Its entry `DRAWS` holds each
        # client's dropout seed, and any seed will do for the trial.
        first_client = probe.payload.at(slice(1))
        payload = first_client | {DRAWS: torch.tensor([1])}

        # The examples are repeated to fill a batch: three examples give 0, 1, 2, 0, 1, ….
        indices = torch.arange(self.batch_size, device=learner.device) % len(examples)
        return payload, examples[indices], probe._trial_labels()[indices]

    def _trial_step_error(self) -> str:
        """Compile the model by taking one trial step; return its error message, or "" if none."""
        payload, inputs, labels = self._trial_client()
        try:
            # `add_gradients` is the inherited training step. It runs `_logits` and the backward
            # pass, and adds the gradients, times `scales`, to the tensors in `totals`. Both dicts
            # are empty here, so the gradients are discarded.
            self.add_gradients(
                totals={},
                scales={},
                payload=payload,
                inputs=inputs,
                labels=labels,
                counts=[self.batch_size],  # the batch size of each client
                chunk=self.batch_size,  # the largest number of samples in one forward pass
            )
        except Exception as error:  # The compiler raises many kinds of errors.
            # PyTorch wraps the error of a compiler backend, and keeps it as `inner_exception`.
            return first_sentence(getattr(error, "inner_exception", error))
        return ""
