"""Measure the backward passes of an `Algorithm`'s hooks, however their code is written.

The result is the method's `Effort`: how many samples passed backward, and how many weights were
trained. To measure it, `measuring` wraps two functions of PyTorch: `Module.__call__`, and the entry
point of autograd that `backward`, `autograd.grad` and `torch.func` share. PyTorch has no public
hook for a backward pass, and a `TorchFunctionMode` would be slower (see `benchmarks/effort.py`).

A backward pass is counted in three steps:

1. `_call_module` passes each outermost module call to `BackwardMeter.watch`, which notes its batch
   size and registers the autograd hook `_mark_reached` on the nodes of its outputs.
2. During the backward pass, `_mark_reached` marks the call as reached.
3. `_run_backward` then calls `count_pass`, which adds up the batch sizes of the reached calls.

A pass may reach no module call that has received data. `count_pass` then takes the first of these:

- The model uses functions such as `F.linear` instead of modules. For it, `_run_backward` has a
  fallback, which finds the first layers in the autograd graph and reads the batch size from their
  gradients.
- The model's input is computed from trained tensors, as in `model(x + learned)`. That input still
  has one row per sample.
- Otherwise, the pass is assumed to cover the batch that the hook has loaded last. If a later pass
  on that batch does reach data, this one was for a penalty term, and its samples are taken back.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.graph import Node
from torch.utils._pytree import tree_leaves

from fedscale.algorithms._runtime.effort import Effort

_INPUT_POSITIONS = {"AddmmBackward0": 1, "MmBackward0": 0, "ConvolutionBackward0": 0}
"""The autograd nodes of linear and convolutional layers, and which operand is a layer's input."""


@dataclass(eq=False, slots=True)
class _ModuleCall:
    """An outermost module call, such as `model(x)`, as opposed to the calls of its layers.

    Attributes:
        batch_size: the number of samples in its input.
        has_data: whether that input is data, and not the result of other trainable layers.
        parameters: its trainable parameters, by `id`.
    """

    batch_size: int
    has_data: bool
    parameters: dict[int, Tensor]


@dataclass(slots=True)
class BackwardMeter:
    """Adds the backward passes of one hook call to an `Effort`.

    Attributes:
        effort: receives the counts of samples and weights.
        passes: the number of backward passes.
    """

    effort: Effort
    passes: int = 0
    pending_batch_size: int = 0
    """The size of the batch that was loaded last, until a module receives data; then it is 0.

    `load` sets it to 32, for example, when a data loader yields 32 samples, and `watch` resets it
    when the hook calls `model(x)`. If it is still positive in a backward pass, the hook may have
    processed the batch without a module, and so the fallback is needed.
    """
    assumed_samples: int = 0
    """The samples that were counted since the last `load` for passes in which no data was seen."""
    reached_calls: dict[_ModuleCall, None] = field(default_factory=dict)
    """The module calls through which the current backward pass has gone, as an ordered set."""
    functional_samples: int = 0
    """The samples that the fallback has counted at the first layers in the current pass."""
    is_nested: bool = False
    """Whether an outermost module call or backward pass is in progress.

    Any module call or backward pass that starts meanwhile is a part of it, and is not counted.
    """
    first_node: Any = None
    """The autograd node of the running model's earliest layer whose output has one, or None.

    `_call_module` stores it while the model's layers run, and `watch` takes it afterwards.
    """

    def load(self, samples: int) -> None:
        """Record that the hook has read a batch of this size."""
        self.pending_batch_size = samples
        self.assumed_samples = 0

    def watch(self, module: nn.Module, inputs: Any, outputs: Any) -> None:
        """Prepare to count a module call whenever a backward pass reaches it."""
        tensors = [outputs] if isinstance(outputs, Tensor) else _tensors_in(outputs)
        nodes = [tensor.grad_fn for tensor in tensors if tensor.grad_fn is not None]
        # A loss may use hidden features instead of the outputs. Its backward pass then misses the
        # output nodes, but still arrives at the earliest layer, so that node is watched as well.
        if self.first_node is not None:
            nodes.append(self.first_node)
            self.first_node = None
        if not nodes:
            return
        input_tensors = [inputs] if isinstance(inputs, Tensor) else _tensors_in(inputs)
        call = _ModuleCall(
            batch_size=_batch_size(input_tensors[0]) if input_tensors else 0,
            has_data=_is_data(module, input_tensors),
            parameters=trainable_parameters(module),
        )
        if call.has_data:  # The fallback is not needed then.
            self.pending_batch_size = 0
        for node in nodes:
            node.register_prehook(partial(_mark_reached, call))

    def count_first_layer(self, gradients: tuple[Tensor | None, ...]) -> None:
        """Count the batch of a layer that gets the data, given the gradient of its output."""
        if gradients[0] is not None:
            self.functional_samples += _batch_size(gradients[0])

    def count_pass(self, outputs: Any) -> None:
        """Count a finished backward pass that started from `outputs`."""
        samples = 0
        parameters: dict[int, Tensor] = {}
        for call in self.reached_calls:
            if call.has_data:
                samples += call.batch_size
            parameters |= call.parameters
        if samples:  # The pass has gone through modules that received data.
            # Earlier passes on this batch, in which no data was seen, belonged to penalty terms.
            self.count_samples(samples - self.assumed_samples)
            self.assumed_samples = 0
        elif self.functional_samples:  # The fallback has found layers that received data.
            self.count_samples(self.functional_samples)
        elif transformed_samples := self._transformed_samples():
            self.count_samples(transformed_samples)
        else:  # The model is assumed to have processed the batch that was loaded last.
            self.count_samples(self.pending_batch_size)
            self.assumed_samples += self.pending_batch_size
        self.reached_calls.clear()
        self.functional_samples = 0
        # Under `functional_call`, a module's parameters may be tensors computed from other
        # weights, as in MAML. These are not leaf tensors, and do not count as additional weights.
        module_weights = sum([tensor.numel() for tensor in parameters.values() if tensor.is_leaf])
        # If that leaves no weights, the leaf tensors of the autograd graph are counted instead.
        self.count_weights(module_weights or sum(leaf.numel() for leaf in leaves_of(outputs)))

    def _transformed_samples(self) -> int:
        """Return the batch size of a pass like that of `model(x + learned)`, or 0 for other passes.

        No module has received data then, but the model's input still has one row per sample.
        """
        # A backward pass reaches the module that was called first at its end.
        for call in reversed(self.reached_calls):
            if call.parameters:
                return call.batch_size
        return 0

    def count_samples(self, count: int) -> None:
        """Record a backward pass of `count` samples."""
        self.passes += 1
        self.effort.samples += count

    def count_weights(self, count: int) -> None:
        """Record that `count` weights were trained together."""
        self.effort.weights = max(self.effort.weights, count)


@dataclass(slots=True)
class _Current:
    """The meter of the hook that is running, and the functions that `measuring` has replaced."""

    meter: BackwardMeter | None = None
    call_module: Any = None
    run_backward: Any = None


_current = _Current()


def use_meter(meter: BackwardMeter | None) -> BackwardMeter | None:
    """Send the measurements inside `measuring` to `meter`, if any; return the previous one."""
    previous = _current.meter
    _current.meter = meter
    return previous


@contextmanager
def measuring() -> Iterator[None]:
    """Wrap the calls of modules and of autograd in the `with` block."""
    autograd: Any = torch.autograd
    module: Any = nn.Module
    if module.__call__ is _call_module:  # Another run is measuring already.
        yield
        return
    _current.call_module = module.__call__
    _current.run_backward = autograd._engine_run_backward
    module.__call__ = _call_module
    autograd._engine_run_backward = _run_backward
    try:
        yield
    finally:
        module.__call__ = _current.call_module
        autograd._engine_run_backward = _current.run_backward
        _current.meter = None


def _call_module(module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
    """Run the original `Module.__call__`, and let the meter watch an outermost call."""
    meter = _current.meter
    # Autograd hooks cannot be registered in compiled code, so the fallback counts such a model.
    if meter is None or torch.compiler.is_compiling():
        return _current.call_module(module, *args, **kwargs)

    if meter.is_nested:  # This is a layer of a running model.
        outputs = _current.call_module(module, *args, **kwargs)
        # The output of a frozen first layer has no `grad_fn`, so `first_node` stays None until a
        # layer's output needs a gradient.
        if meter.first_node is None:
            meter.first_node = getattr(outputs, "grad_fn", None)
        return outputs

    # This is an outermost call, such as `model(x)`.
    meter.is_nested = True
    meter.first_node = None
    try:
        outputs = _current.call_module(module, *args, **kwargs)
    finally:
        meter.is_nested = False
    if torch.is_grad_enabled():
        meter.watch(module, args[0] if len(args) == 1 else (args, kwargs), outputs)
    return outputs


def _run_backward(outputs: Any, *args: Any, **kwargs: Any) -> Any:
    """Run the original backward pass, and count it unless it is nested in another call."""
    meter = _current.meter
    if meter is None or meter.is_nested:
        return _current.run_backward(outputs, *args, **kwargs)
    # Activation checkpointing calls modules again during this pass. Those calls must not count.
    meter.is_nested = True
    # The fallback searches the autograd graph only if no module has received the latest batch.
    layers = _first_layers(outputs) if meter.pending_batch_size else ()
    hooks = [node.register_prehook(meter.count_first_layer) for node in layers]
    try:
        result = _current.run_backward(outputs, *args, **kwargs)
    finally:
        meter.is_nested = False
        for hook in hooks:
            hook.remove()
    meter.count_pass(outputs)
    return result


def _mark_reached(call: _ModuleCall, gradients: Any) -> None:
    """Mark a module call as reached; autograd calls this hook during a backward pass."""
    if _current.meter is not None:
        _current.meter.reached_calls[call] = None


def _tensors_in(value: Any) -> list[Tensor]:
    return [leaf for leaf in tree_leaves(value) if isinstance(leaf, Tensor)]


def _is_data(module: nn.Module, inputs: list[Tensor]) -> bool:
    """Return whether the tensors that a module has received are samples."""
    for tensor in inputs:
        if tensor.grad_fn is not None:  # This is an intermediate result.
            return False
        # A module without weights may compute a penalty, as in `nn.MSELoss()(weight, reference)`.
        # For a model, in contrast, a parameter is a batch of learned synthetic samples.
        if isinstance(tensor, nn.Parameter) and next(module.parameters(), None) is None:
            return False
    return bool(inputs)


def _batch_size(first: Tensor) -> int:
    """Return the number of samples in a batch, given its first tensor."""
    # A vector of integers is taken as a batch of IDs, and a vector of floats as a single sample.
    is_batch = first.ndim > 1 or (first.ndim == 1 and not first.is_floating_point())
    size = first.shape[0] if is_batch else 1
    # Under `vmap`, a module sees one slice of a tensor, and `debug_unwrap` returns the whole. For
    # example, per-sample gradients of 32 samples call the module once with the shape (1, 784),
    # which unwraps to (32, 1, 784). The count is then 1 · (32 · 784) / 784 = 32. Outside `vmap`,
    # both numbers of elements are equal, and the count is `size`.
    total_elements = torch.func.debug_unwrap(first).numel()
    visible_elements = max(1, first.numel())
    return size * total_elements // visible_elements


def trainable_parameters(module: nn.Module) -> dict[int, Tensor]:
    """Return a module's trainable parameters by `id`, in less time than `parameters()`."""
    parameters: dict[int, Tensor] = {}
    layers = [module]
    visited = {module}
    for layer in layers:  # The list grows by each layer's children.
        for parameter in layer._parameters.values():
            if parameter is not None and parameter.requires_grad:
                parameters[id(parameter)] = parameter
        for child in layer._modules.values():
            if child is not None and child not in visited:
                visited.add(child)
                layers.append(child)
    return parameters


def _nodes_of(outputs: Iterable[Any]) -> Iterator[Node]:
    """Yield each node of the outputs' autograd graph once."""
    pending = [getattr(output, "grad_fn", None) for output in outputs]
    visited: set[Node] = set()
    while pending:
        if (node := pending.pop()) is not None and node not in visited:
            visited.add(node)
            pending += [earlier for earlier, _ in node.next_functions]
            yield node


def _first_layers(outputs: Iterable[Any]) -> list[Node]:
    """Return the nodes of the linear and convolutional layers whose inputs are data."""
    nodes = [*_nodes_of(outputs)]
    # For an input (batch, tokens, width), a linear layer has two nodes:
    #
    #     matrix product (batch · tokens, out)  →  view (batch, tokens, out)
    #
    # Only the gradient at the view has the true batch size, so the view is returned in place of the
    # product. `view_after` maps a node to the view that follows it. It relies on
    # `node.next_functions[i][0]`, which is the node that has produced operand i of `node`.
    view_after = {
        node.next_functions[0][0]: node for node in nodes if "ViewBackward" in node.name()
    }
    layers = []
    for node in nodes:
        position = _INPUT_POSITIONS.get(node.name())
        if position is None:  # The node is not that of a linear or convolutional layer.
            continue
        # Data needs no gradient, and so has None in place of a node.
        input_is_data = node.next_functions[position][0] is None
        if input_is_data:
            layers.append(view_after.get(node, node))
    return layers


def leaves_of(outputs: Iterable[Any]) -> Iterator[Tensor]:
    """Yield the tensors that require gradients at the start of the outputs' autograd graph."""
    for node in _nodes_of(outputs):
        # Only the `AccumulateGrad` node of a leaf tensor has a `variable`.
        if isinstance(leaf := getattr(node, "variable", None), Tensor):
            yield leaf
