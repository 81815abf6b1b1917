"""Find the model that returned given outputs, so that its custom loss can be called.

A custom loss is a method of the model, but `StackedModules.loss` gets only the outputs, and a
client may use several models, such as a student and a teacher. `record_calls_of` therefore records
every forward pass of such a model, and `model_that_returned` searches the records.
"""

from __future__ import annotations

import weakref
from collections import deque
from typing import NamedTuple

from torch import Tensor, nn

from fedscale.core.torch_internals import tree_leaves


class _Call(NamedTuple):
    """A forward pass. Its weak references keep neither the model nor the outputs alive."""

    module: weakref.ref[nn.Module]
    outputs: list[weakref.ref[Tensor]]
    differentiable: bool


_recent_calls = deque[_Call](maxlen=16)
"""The latest forward passes of all recorded models, oldest first."""


def record_calls_of(module: nn.Module) -> None:
    """Make a model add each of its forward passes to `recent_calls`."""
    module.register_forward_hook(_record_call)
    # With a record without outputs, this model can be found even before it has been called.
    _record_call(module, (), outputs=())


def _record_call(module: nn.Module, _: object, outputs: object) -> None:
    """Add a forward pass to `recent_calls`; this is a forward hook."""
    tensors = [leaf for leaf in tree_leaves(outputs) if isinstance(leaf, Tensor)]
    call = _Call(
        module=weakref.ref(module),
        outputs=[weakref.ref(tensor) for tensor in tensors],
        differentiable=any(tensor.requires_grad for tensor in tensors),
    )
    _recent_calls.append(call)


def model_that_returned(outputs: object, logits: Tensor) -> nn.Module | None:
    """Return the model that returned `outputs`, or None if no recorded model still exists."""
    # None is left out, because that is also what a dead weak reference gives.
    output_ids = {id(leaf) for leaf in tree_leaves(outputs) if leaf is not None}
    calls = [call for call in reversed(_recent_calls) if call.module() is not None]  # newest first
    for call in calls:
        if any(id(reference()) in output_ids for reference in call.outputs):
            return call.module()
    # No model returned these very tensors, so they were computed from a model's outputs, as in
    # `model(x) / 2`. Prefer the newest call that agrees with them in `requires_grad`, which tells a
    # trained model from a teacher under `no_grad`. Otherwise, take the newest call of all.
    for call in calls:
        if call.differentiable == logits.requires_grad:
            return call.module()
    return calls[0].module() if calls else None
