"""Measure the backward passes of an `Algorithm`'s hooks, or report that they cannot be measured.

A backward pass counts each batch that it reaches once. `measuring` wraps `Module.__call__` to
record which autograd nodes belong to which batch. It also wraps the entry point of autograd that
`backward`, `autograd.grad` and `torch.func` share, because PyTorch has no public hook for a pass.

- A batch starts at a module that has parameters. A module that takes another's output continues
  that batch, so it does not matter whether a model is called whole or in parts.
- A module around the run's model, such as a loss, is treated like a function.
- Outside modules, a batch starts at a linear or convolutional operator that receives data.

The number of samples is NaN if a pass cannot be attributed to such batches.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.graph import Node

from fedscale.algorithms.runtime.autograd_graph import (
    CALL,
    all_nodes,
    first_layers,
    leaves_before,
    leaves_of,
    may_be_layer,
    metadata_of,
    nodes_at,
    roots_of,
    split_graph,
)
from fedscale.algorithms.runtime.effort import Effort
from fedscale.core.torch_internals import (
    can_wrap_backward,
    children_of,
    parameters_of,
    tree_leaves,
    wrapping_backward,
)

_MODEL = "_is_fedscale_model"
"""The attribute that `declare_model` sets. Copies of the module inherit it."""


def declare_model(module: nn.Module) -> nn.Module:
    """Declare that each call of `module` processes one batch, and return the module."""
    vars(module)[_MODEL] = True
    return module


@dataclass(eq=False, slots=True)
class _Call:
    """A call of a module with parameters, which includes the calls of its layers.

    Attributes:
        is_model: whether the module was passed to `declare_model`.
        batch_size: the number of samples in its first input; NaN if that says nothing about them.
        parameters: its trainable parameters, by `id`.
        input_nodes: the autograd nodes of its inputs.
        origins: the calls whose batches this one continues; empty if it starts a batch.
    """

    is_model: bool
    batch_size: float
    parameters: dict[int, Tensor]
    input_nodes: list[Node]
    origins: set[_Call]

    @classmethod
    def of(cls, module: nn.Module, inputs: list[Tensor]) -> _Call:
        nodes = nodes_at(inputs)
        origins = set()
        if nodes:
            origins = _batches_of(split_graph(nodes)[1])
        batch_size = _batch_size(inputs[0]) if inputs else 0
        return cls(_MODEL in vars(module), batch_size, trainable_parameters(module), nodes, origins)

    @property
    def starts_graph(self) -> bool:
        """Whether the autograd graph has no earlier operations than those of this call."""
        return not self.input_nodes and all(tensor.is_leaf for tensor in self.parameters.values())

    def claim(self, node: Node) -> None:
        """Record that the module, or one of its layers, has returned the tensor of `node`."""
        if node not in self.input_nodes:
            metadata_of(node).setdefault(CALL, self)

    def finish(self, outputs: list[Tensor]) -> None:
        """Claim the module's outputs, and correct the batch size by what they show."""
        for node in nodes_at(outputs):
            self.claim(node)
        if not outputs or not self.batch_size:
            return
        if not self.is_model and any(tensor.ndim == 0 for tensor in outputs):
            self.batch_size = math.nan  # This is a loss, which may have run its layers many times.
        self.batch_size *= _vmap_size(outputs[0])


def _batches_of(calls: Iterable[_Call]) -> set[_Call]:
    """Return the calls that started the batches on which `calls` have worked."""
    return {first for call in calls for first in call.origins or [call] if first.batch_size}


@dataclass(slots=True)
class BackwardMeter:
    """Adds the backward passes of one hook call to an `Effort`.

    Attributes:
        effort: receives the counts of samples and weights.
        passes, samples: the number of backward passes, and the samples attributed to them.
        has_read_data: whether the hook has read samples.
        has_empty_batch: whether a module has been called on a batch without samples.
        declared_batch_size: the samples of a pass that cannot be attributed, if they are known.
        running_call: the module call that is in progress, if any.
        in_backward: whether a pass is in progress. Activation checkpointing then repeats calls.
        is_functional: whether modules are treated like functions, so that they start no batch.
    """

    effort: Effort
    passes: int = 0
    samples: float = 0
    has_read_data: bool = False
    has_empty_batch: bool = False
    declared_batch_size: float = math.nan
    running_call: _Call | None = None
    in_backward: bool = False
    is_functional: bool = False

    def count_samples(self, count: float) -> None:
        """Record a backward pass of `count` samples."""
        self.passes += 1
        self.samples += count
        # A pass without samples is that of a penalty. If a hook with data has only such passes,
        # its model must consist of operators that were not recognized.
        is_unexplained = self.has_read_data and not self.samples
        self.effort.samples = math.nan if is_unexplained else self.samples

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
    if meter is not None and not can_wrap_backward():
        meter.samples = meter.effort.samples = math.nan
    previous = _current.meter
    _current.meter = meter
    return previous


@contextmanager
def measuring() -> Iterator[None]:
    """Wrap the calls of modules and of autograd in the `with` block."""
    module: Any = nn.Module
    is_measuring_already = module.__call__ is _call_module
    if is_measuring_already or not can_wrap_backward():
        yield
        return
    _current.call_module = module.__call__
    module.__call__ = _call_module
    try:
        with wrapping_backward(_run_backward) as run_backward:
            _current.run_backward = run_backward
            yield
    finally:
        module.__call__ = _current.call_module
        _current.meter = None


def _call_module(module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
    """Run the original `Module.__call__`, and assign its outputs to a `_Call`."""
    meter = _current.meter
    # Autograd hooks cannot be registered in compiled code.
    if meter is None or torch.compiler.is_compiling() or meter.in_backward or meter.is_functional:
        return _current.call_module(module, *args, **kwargs)

    outer = meter.running_call
    if outer is not None and (outer.is_model or _MODEL not in vars(module)):
        outputs = _current.call_module(module, *args, **kwargs)
        node = getattr(outputs, "grad_fn", None)
        if node is not None and outer is meter.running_call:
            outer.claim(node)  # A loss may use such hidden features.
        return outputs

    if not (torch.is_grad_enabled() and _has_parameters(module)):
        return _current.call_module(module, *args, **kwargs)
    inputs = _tensors_in(*args, *kwargs.values())
    if inputs and not inputs[0].numel():
        meter.has_empty_batch = True
    # If a module around the model is running, its own call ends here.
    call = meter.running_call = _Call.of(module, inputs)
    try:
        outputs = _current.call_module(module, *args, **kwargs)
        if call is meter.running_call:
            call.finish(_tensors_in(outputs))
        return outputs
    finally:
        meter.running_call = None


def _run_backward(outputs: Any, *args: Any, **kwargs: Any) -> Any:
    """Run the original backward pass, and count it unless it is a part of the model."""
    meter = _current.meter
    if meter is None or meter.in_backward or (meter.running_call and meter.running_call.is_model):
        return _current.run_backward(outputs, *args, **kwargs)

    roots = roots_of(outputs)
    outside_calls, last_calls = split_graph(roots)
    calls: set[_Call] = set()
    functional_sizes: dict[Node, int] = {}

    def on_reached(node: Node, gradients: tuple[Tensor | None, ...]) -> None:
        if call := metadata_of(node).get(CALL):
            calls.add(call)
        elif gradients[0] is not None:
            functional_sizes[node] = _vmap_size(gradients[0]) * _batch_size(gradients[0])

    watched = list(first_layers(outside_calls))
    if len(last_calls) == 1 and all(call.starts_graph for call in last_calls):
        calls.update(last_calls)
    else:  # With `inputs=`, autograd leaves out parts of the graph, such as a teacher.
        watched += [node for node in all_nodes(roots) if CALL in metadata_of(node)]
    hooks = [node.register_prehook(partial(on_reached, node)) for node in watched]
    meter.in_backward = True
    try:
        result = _current.run_backward(outputs, *args, **kwargs)
    finally:
        meter.in_backward = False
        for hook in hooks:
            hook.remove()

    samples = _samples_of(calls) + _functional_samples(functional_sizes, calls)
    if not samples and any(map(may_be_layer, outside_calls)):
        samples = meter.declared_batch_size
    meter.count_samples(samples)
    meter.count_weights(_weights_of(calls, outputs))
    return result


def _samples_of(calls: set[_Call]) -> float:
    """Return the number of samples in a backward pass that has reached `calls`."""
    started = sum(call.batch_size for call in _batches_of(calls))
    # The model may see more, for example if it adds one generated prompt to each of its samples.
    in_model = sum(call.batch_size for call in calls if call.is_model)
    return started if math.isnan(started) else max(started, in_model)


def _functional_samples(sizes: dict[Node, int], calls: set[_Call]) -> int:
    """Return the samples of the first layers outside modules, given their batch `sizes`.

    Beside module calls, such a layer counts if it runs a module's weights again. Otherwise it is
    a further part of the model, such as a personal head.
    """
    samples = 0
    for node, size in sizes.items():
        weights = {id(leaf) for leaf in leaves_before([node])}
        if not calls or any(weights & call.parameters.keys() for call in calls):
            samples += size
    return samples


def _weights_of(calls: set[_Call], outputs: Iterable[object]) -> int:
    """Return the number of weights that a backward pass from `outputs` has trained."""
    parameters: dict[int, Tensor] = {}
    # Another module than the model may hold parameters that get no gradient, such as a teacher's.
    candidates: dict[int, Tensor] = {}
    for call in calls:
        if call.is_model:
            parameters |= call.parameters
        elif call.batch_size:
            candidates |= call.parameters
    if candidates:
        parameters |= {id(leaf): leaf for leaf in leaves_of(outputs) if id(leaf) in candidates}
    # Under `functional_call`, parameters may be computed from other weights, as in MAML.
    weights = sum(tensor.numel() for tensor in parameters.values() if tensor.is_leaf)
    if weights or (calls and not parameters):
        return weights
    return sum(leaf.numel() for leaf in leaves_of(outputs))


def _has_parameters(module: nn.Module) -> bool:
    return _MODEL in vars(module) or next(module.parameters(), None) is not None


def _tensors_in(*values: object) -> list[Tensor]:
    if len(values) == 1 and isinstance(values[0], Tensor):
        return [values[0]]
    return [leaf for leaf in tree_leaves(values) if isinstance(leaf, Tensor)]


def _batch_size(first: Tensor) -> int:
    """Return the number of samples in a batch, given its first tensor."""
    # A vector of integers is taken as a batch of IDs, and a vector of floats as a single sample.
    is_batch = first.ndim > 1 or (first.ndim == 1 and not first.is_floating_point())
    return first.shape[0] if is_batch else 1


def _vmap_size(tensor: Tensor) -> int:
    """Return the number of slices for which `tensor` stands under `vmap`, and otherwise 1."""
    return torch.func.debug_unwrap(tensor).numel() // max(1, tensor.numel())


def trainable_parameters(module: nn.Module) -> dict[int, Tensor]:
    """Return a module's trainable parameters by `id`, in less time than `parameters()`."""
    parameters: dict[int, Tensor] = {}
    layers = [module]
    visited = {module}
    for layer in layers:  # The list grows by each layer's children.
        for parameter in parameters_of(layer):
            if parameter is not None and parameter.requires_grad:
                parameters[id(parameter)] = parameter
        for child in children_of(layer):
            if child is not None and child not in visited:
                visited.add(child)
                layers.append(child)
    return parameters
