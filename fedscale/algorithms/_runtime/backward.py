"""Measure the backward passes of an `Algorithm`'s hooks, however their code is written.

While hooks run, two functions of PyTorch are wrapped. `Module.__call__` notes how many samples
enter a model, and the entry point of autograd, which `backward`, `autograd.grad` and `torch.func`
share, counts the samples that the pass has reached. PyTorch has no public hook for a backward pass,
and a `TorchFunctionMode`, which sees one, costs more than all of this (`benchmarks/effort.py`).

The counts give a method's `Effort`: the samples that passed backward and the weights it trained.

A pass is counted in three steps. `_call_module` passes each outermost module call to
`BackwardMeter.watch`, which hooks the autograd nodes of its outputs. During the backward pass,
these hooks (`_reach`) mark the call as reached. `_run_backward` then adds up the batch sizes of the
reached calls in `count_pass`.

A model that calls no modules, but functions such as `F.linear`, needs a fallback. Its batch size is
read from the gradients of its first layers, which are those whose inputs are data. If it has no
such layers either, it is assumed to process the batch that was loaded last.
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
class _Forward:
    """An outermost module call, such as `model(x)`, as opposed to the calls of its layers.

    Attributes:
        samples: the size of its batch, or 0 if its input comes from another trainable module.
        parameters: its trainable parameters, by `id`.
    """

    samples: int
    parameters: dict[int, Tensor]


@dataclass(slots=True)
class BackwardMeter:
    """Adds the backward passes of one hook call to an `Effort`.

    Attributes:
        passes: the number of backward passes.
        unclaimed: the size of the batch that was loaded last, which `Activity.count` sets. It is
            reset to 0 once a module receives data, and so a positive value enables the fallback.
        reached: the module calls through which the current backward pass has gone, as an ordered
            set.
        functional_samples: the samples that the fallback has counted in the current pass.
        is_nested: whether a module or a backward pass is running, so that a further call is not
            an outermost one.
        first_node: the autograd node of the earliest submodule output that needs a gradient in the
            current module call, or None.
    """

    effort: Effort
    passes: int = 0
    unclaimed: int = 0
    reached: dict[_Forward, None] = field(default_factory=dict)
    functional_samples: int = 0
    is_nested: bool = False
    first_node: Any = None

    def watch(self, module: nn.Module, inputs: Any, outputs: Any) -> None:
        """Prepare to count a module call whenever a backward pass reaches it."""
        tensors = [outputs] if isinstance(outputs, Tensor) else _tensors_in(outputs)
        nodes = [tensor.grad_fn for tensor in tensors if tensor.grad_fn is not None]
        if self.first_node is not None:  # A loss may use hidden features instead of the outputs.
            nodes.append(self.first_node)
            self.first_node = None
        if not nodes:
            return
        forward = _Forward(_batch_size(inputs), trainable_parameters(module))
        if forward.samples:
            self.unclaimed = 0
        for node in nodes:
            node.register_prehook(partial(_reach, forward))

    def count_first_layer(self, gradients: tuple[Tensor | None, ...]) -> None:
        """Count the batch of a layer that gets the data, given the gradient of its output."""
        if gradients[0] is not None:
            self.functional_samples += _batch_size(gradients[0].detach())

    def count_pass(self, outputs: Any) -> None:
        """Count a finished backward pass that started from `outputs`."""
        samples = 0
        parameters: dict[int, Tensor] = {}
        for forward in self.reached:
            samples += forward.samples
            parameters |= forward.parameters
        self.reached.clear()
        # Use the best available count: module inputs, first layers, or else the latest batch.
        self.count_samples(samples or self.functional_samples or self.unclaimed)
        self.functional_samples = 0
        # Tensors that `functional_call` has derived from weights are no further weights.
        module_weights = sum([tensor.numel() for tensor in parameters.values() if tensor.is_leaf])
        # If the modules have no weights of their own, the graph's leaf tensors are counted.
        self.count_weights(module_weights or sum(leaf.numel() for leaf in leaves_of(outputs)))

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
    # A compiled function cannot take hooks, so it is counted like a model without modules.
    if meter is None or torch.compiler.is_compiling():
        return _current.call_module(module, *args, **kwargs)
    if meter.is_nested:  # Of a submodule's call, only the output's autograd node is noted.
        outputs = _current.call_module(module, *args, **kwargs)
        if meter.first_node is None:
            meter.first_node = getattr(outputs, "grad_fn", None)
        return outputs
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
    meter.is_nested = True  # Activation checkpointing repeats forward passes.
    # The fallback searches the autograd graph only if no module has received the latest batch.
    layers = _first_layers(outputs) if meter.unclaimed else ()
    hooks = [node.register_prehook(meter.count_first_layer) for node in layers]
    try:
        result = _current.run_backward(outputs, *args, **kwargs)
    finally:
        meter.is_nested = False
        for hook in hooks:
            hook.remove()
    meter.count_pass(outputs)
    return result


def _reach(forward: _Forward, gradients: Any) -> None:
    """Mark a module call as reached; autograd calls this hook during a backward pass."""
    if _current.meter is not None:
        _current.meter.reached[forward] = None


def _tensors_in(value: Any) -> list[Tensor]:
    return [leaf for leaf in tree_leaves(value) if isinstance(leaf, Tensor)]


def _batch_size(inputs: Any) -> int:
    """Return the number of samples in a module's inputs, or 0 if they are not data."""
    tensors = [inputs] if isinstance(inputs, Tensor) else _tensors_in(inputs)
    if not tensors or any(tensor.grad_fn is not None for tensor in tensors):
        return 0
    first = tensors[0]
    # A vector of integers is taken as a batch of IDs, and a vector of floats as a single sample.
    is_batch = first.ndim > 1 or (first.ndim == 1 and not first.is_floating_point())
    size = first.shape[0] if is_batch else 1
    # Under `vmap`, the tensor hides a further axis of samples. The unwrapped tensor includes that
    # axis, so the ratio of their sizes is its length, or 1 outside `vmap`.
    return size * torch.func.debug_unwrap(first).numel() // max(1, first.numel())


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
    # A linear layer reshapes (batch, tokens, width) to (batch · tokens, width), and a view of its
    # output restores the batch axis. That view's gradient therefore has the true batch size.
    # `node.next_functions[i][0]` is the node that has produced operand i of `node`.
    view_after = {
        node.next_functions[0][0]: node for node in nodes if "ViewBackward" in node.name()
    }
    layers = []
    for node in nodes:
        position = _INPUT_POSITIONS.get(node.name())
        # An operand that needs no gradient, as data does not, has None in place of a node.
        if position is not None and node.next_functions[position][0] is None:
            layers.append(view_after.get(node, node))
    return layers


def leaves_of(outputs: Iterable[Any]) -> Iterator[Tensor]:
    """Yield the tensors that require gradients at the start of the outputs' autograd graph."""
    for node in _nodes_of(outputs):
        # Only the `AccumulateGrad` node of a leaf tensor has a `variable`.
        if isinstance(leaf := getattr(node, "variable", None), Tensor):
            yield leaf
