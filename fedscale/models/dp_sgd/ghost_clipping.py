"""Ghost clipping: sum clipped per-sample gradients with one ordinary forward and backward pass.

The pass records each trained layer's input and the gradient of its output. They give each sample's
gradient norm and then the clipped sum, mostly without storing a gradient per sample.

This is right only if the model treats its samples separately and runs the same operations on every
batch, as all models on a fast path do, and if each parameter enters exactly one known operator.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.autograd.graph import GradientEdge, get_gradient_edge
from torch.overrides import TorchFunctionMode

from fedscale.core.payload import Payload
from fedscale.core.torch_internals import (
    UnsupportedTorchError,
    may_be_view,
    tree_leaves,
    version_of,
)
from fedscale.models.dp_sgd.sample_gradients import RULES, SampleGradients, UnknownGradientError
from fedscale.models.fast.fused_sgd import clipping_factors
from fedscale.models.fast.kernels import Kernels
from fedscale.models.full.dropout import ClientDropout
from fedscale.models.full.stacked import Stacked
from fedscale.models.learner import Learner

_Params = Mapping[str, Tensor]


class GhostClipping:
    """Clips the per-sample gradients of one client at a time."""

    def __init__(self, learner: Stacked) -> None:
        self.learner = learner
        self.summed_loss: Callable[[Tensor, Tensor], Tensor] = learner.task.total

    @classmethod
    def of(cls, learner: Learner, params: _Params) -> GhostClipping | None:
        """Return the shortcut if it applies to the model; `params` are those of any client."""
        if not isinstance(learner, Stacked) or learner.plain_reason:
            return None
        # In bfloat16, the norms would be too imprecise to bound a sample's influence.
        if learner.network._lora_prefixes or learner.network._uses_bfloat16:
            return None
        shortcut = cls(learner)
        x = learner.examples
        if learner.network._caches_features:
            x = learner.network.read(learner._input_transform.ready(x))
        # With two batch sizes, no other dimension can be mistaken for the batch.
        is_known = all(shortcut._knows_all_layers(params, x[:size]) for size in (2, 3))
        return shortcut if is_known else None

    def samples_per_pass(self, model: Payload) -> int:
        """Return the largest batch for `add_clipped_gradients`, whatever the model's size."""
        return self.learner._samples_per_pass()

    def add_clipped_gradients(
        self,
        totals: _Params,
        model: Payload,
        x: Tensor,
        y: Tensor,
        clip_norm: float,
        dropout_seeds: Sequence[int],
    ) -> Tensor:
        """Add each sample's clipped gradient to `totals`, and return the sum of the losses.

        `model` has one client's tensors. The first sample's seed gives the whole pass its dropout.
        """
        params = model.trained.at(0)
        dropout_seed = dropout_seeds[0] if dropout_seeds else None
        recorder = _LayerRecorder(params)
        loss = self.summed_loss(self._logits(params, x, recorder, dropout_seed), y)
        found = recorder.sample_gradients(loss)
        grads = {name: grad for name, grad in found.items() if name in totals}
        norms = torch.stack([grad.squared_norms() for grad in grads.values()], dim=1).sqrt()
        factors = clipping_factors([norms], clip_norm)
        for name, grad in grads.items():
            grad.add_to(totals[name], factors)
        return loss.detach()

    def _knows_all_layers(self, params: _Params, x: Tensor) -> bool:
        recorder = _CheckingRecorder(params)
        try:
            logits = self._logits(params, x, recorder, dropout_seed=0)
            if not recorder.is_complete(len(x)):
                return False
            return recorder.sample_gradients(logits.sum()).keys() == params.keys()
        except UnknownGradientError, UnsupportedTorchError:
            return False

    def _logits(
        self, params: _Params, x: Tensor, recorder: _LayerRecorder, dropout_seed: int | None
    ) -> Tensor:
        learner = self.learner
        has_convolutions = any(value.ndim == 4 for value in params.values())
        with ExitStack() as modes:
            if has_convolutions and x.device.type == "cpu":
                modes.enter_context(Kernels(weights={}))
            if dropout_seed is not None:
                modes.enter_context(ClientDropout([dropout_seed], place=None))
            learner.network.set_mode(training=True, batch=len(x))
            return learner.network.call(params, {}, learner.ready(x), recorder).logits


class _OperatorCall(NamedTuple):
    operator: Callable[..., Tensor]
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    input_version: int
    output: GradientEdge


class _LayerRecorder(TorchFunctionMode):
    """Records the calls of known operators that use any of `params`."""

    def __init__(self, params: _Params) -> None:
        super().__init__()
        self.names = {id(value): name for name, value in params.items()}
        self.calls: list[_OperatorCall] = []

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        output = func(*args, **kwargs)
        if func not in RULES or not args:
            return output
        if not any(id(value) in self.names for value in (*args, *kwargs.values())):
            return output
        # An in-place activation on a view would remove the recorded edge from the graph.
        if may_be_view(output):
            output = output.clone()
        # The parameters require no gradients, so the first layer has to start the graph.
        if not output.requires_grad:
            output += output.new_zeros((), requires_grad=True)
        edge = get_gradient_edge(output)
        self.calls.append(_OperatorCall(func, args, kwargs, version_of(args[0]), edge))
        return output

    def sample_gradients(self, loss: Tensor) -> dict[str, SampleGradients]:
        """Backpropagate a sum of per-sample losses, and return each parameter's gradients."""
        output_grads = list(torch.autograd.grad(loss, [call.output for call in self.calls]))
        by_name = {}
        with torch.no_grad():
            while self.calls:  # Popping frees each layer's activations as early as possible.
                call = self.calls.pop()
                x, *args = call.args
                layer = RULES[call.operator](output_grads.pop(), x.detach(), *args, **call.kwargs)
                for parameter, grads in layer:
                    if name := self.names.get(id(parameter)):
                        by_name[name] = grads
        return by_name


class _CheckingRecorder(_LayerRecorder):
    """Also records every other use of a parameter, which is too slow for training."""

    def __init__(self, params: _Params) -> None:
        super().__init__(params)
        self.used_ids: list[int] = []

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        output = super().__torch_function__(func, types, args, kwargs)
        if any(isinstance(leaf, Tensor) for leaf in tree_leaves(output)):
            operands = map(id, tree_leaves((args, kwargs)))
            self.used_ids += [operand for operand in operands if operand in self.names]
        return output

    def is_complete(self, batch_size: int) -> bool:
        """Return whether each parameter was used once, and each input is an unmodified batch."""
        if not self.calls or sorted(self.used_ids) != sorted(self.names):
            return False
        return all(
            len(call.args[0]) == batch_size and version_of(call.args[0]) == call.input_version
            for call in self.calls
        )
