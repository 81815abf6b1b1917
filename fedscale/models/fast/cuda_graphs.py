"""Replay the forward and backward passes of a function as CUDA graphs.

A small model's kernels are shorter than the Python code that launches them. A graph launches all
kernels of a pass with one call, but only for fixed shapes and addresses. `GraphCache` therefore
copies the arguments into buffers of its own, and keeps a pair of graphs for each shape.

A shape's first calls run without graphs, on the same buffers and streams. The graphs hold the same
kernels, so no result depends on whether or when a shape was captured.
"""

from __future__ import annotations

import gc
import logging
import warnings
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache
from typing import Any

import torch
from torch import Tensor

from fedscale.core.torch_internals import copy_all, may_observe_operators

log = logging.getLogger(__name__)

STREAMS = 8
"""The number of clients whose kernels may run at the same time."""
CALLS_BEFORE_CAPTURE = 2
"""A capture costs about this many ordinary calls. The first call also initializes the libraries."""
MAX_SHAPES = 256
"""A cache captures at most this many shapes, and runs any others without graphs."""

Tensors = dict[str, Tensor]
Function = Callable[[Tensors, Tensors], Tensor]
"""Maps parameters and other inputs to outputs. Every tensor has one row per client."""


class GraphCache:
    """Calls a function that has no effects except on its inputs, through CUDA graphs."""

    def __init__(self, function: Function, device: torch.device) -> None:
        self._function = function
        self._device = device
        self.clear()

    def clear(self) -> None:
        """Free the graphs and their memory."""
        self._workspace = _Workspace(self._device)
        self._passes: dict[Hashable, _Pass] = {}
        self._pool: Any = None
        self._remaining_captures = MAX_SHAPES

    def __call__(
        self, params: Tensors, inputs: Tensors, *, modified: Sequence[str], in_streams: bool
    ) -> Tensor:
        """Return the function's outputs, whose backward pass must precede the next call.

        Args:
            params: the tensors in which the outputs are differentiable.
            inputs: all other tensors.
            modified: the names of the inputs that the function updates in place.
            in_streams: call the function for each client separately, on several streams.
        """
        arguments = *params.items(), *inputs.items()
        shapes = [(name, value.shape, value.dtype) for name, value in arguments]
        key = (*shapes, in_streams, torch.backends.cuda.matmul.fp32_precision)
        if key not in self._passes:
            self._passes[key] = _Pass(self._function, self._workspace, params, inputs, in_streams)
        current = self._passes[key]
        # A counter of operations would see nothing of a replay.
        current.may_replay = not may_observe_operators()
        is_due = current.graphs is None and current.calls >= CALLS_BEFORE_CAPTURE
        if is_due and current.may_replay and self._remaining_captures:
            self._capture(current)
        copy_all([*current.inputs.values()], [*inputs.values()])
        outputs: Tensor = _Differentiable.apply(current, *params.values())
        copy_all([inputs[name] for name in modified], [current.inputs[name] for name in modified])
        return outputs

    def _capture(self, current: _Pass) -> None:
        """Record both graphs of a pass. After a failure, no further shape is captured."""
        if self._pool is None:
            # All graphs share one pool, because a pass ends before the next one begins. The pool
            # cannot use the blocks that PyTorch has cached for ordinary calls.
            torch.cuda.empty_cache()
            self._pool = torch.cuda.graph_pool_handle()
        try:
            forward = _capture(current.launch_forward, self._pool, self._device)
            backward = _capture(current.launch_backward, self._pool, self._device)
        except RuntimeError as error:  # The model needs the host, or the memory is full.
            log.debug("training continues without further CUDA graphs: %s", error)
            self._remaining_captures = 0
            return
        current.graphs = forward, backward
        self._remaining_captures -= 1


class _Workspace:
    """The memory for arguments and results, which the passes of all shapes share."""

    def __init__(self, device: torch.device) -> None:
        self.device = device
        self._blocks: dict[tuple[str, torch.dtype], Tensor] = {}

    def view(self, name: str, shape: torch.Size, dtype: torch.dtype) -> Tensor:
        """Return the start of a block. A block that is too small remains with its earlier views."""
        block = self._blocks.get((name, dtype))
        if block is None or len(block) < shape.numel():
            block = torch.empty(shape.numel(), dtype=dtype, device=self.device)
            self._blocks[name, dtype] = block
        return block[: shape.numel()].view(shape)

    def like(self, role: str, tensors: Mapping[str, Tensor]) -> Tensors:
        """Return a view for each of the tensors."""
        return {
            name: self.view(f"{role} {name}", value.shape, value.dtype)
            for name, value in tensors.items()
        }


class _Pass:
    """The forward and backward pass for one shape, between fixed buffers.

    A lane is a range of clients for which the function is called once, on one stream.
    """

    def __init__(
        self,
        function: Function,
        workspace: _Workspace,
        params: Tensors,
        inputs: Tensors,
        in_streams: bool,
    ) -> None:
        self._function = function
        self._workspace = workspace
        self.params = workspace.like("parameter", params)
        self.inputs = workspace.like("input", inputs)
        self.grads = workspace.like("gradient", params)
        self.outputs: Tensor | None = None
        self.output_grads: Tensor | None = None
        self.graphs: tuple[torch.cuda.CUDAGraph, torch.cuda.CUDAGraph] | None = None
        self.may_replay = True
        self.calls = 0

        num_clients = len(next(iter(params.values())))
        lane_size = 1 if in_streams else num_clients
        self._lanes = [slice(row, row + lane_size) for row in range(0, num_clients, lane_size)]
        self._recorded: list[tuple[Tensors, Tensor]] = []  # each lane's parameters and outputs

    def forward(self) -> Tensor:
        """Compute the outputs from `params` and `inputs`."""
        if self.graphs and self.may_replay:
            self.graphs[0].replay()
        else:
            self.launch_forward()
        assert self.outputs is not None
        return self.outputs

    def backward(self, output_grads: Tensor) -> None:
        """Compute `grads` for the last forward pass."""
        assert self.output_grads is not None
        self.output_grads.copy_(output_grads)
        if self.graphs and self.may_replay:
            self.graphs[1].replay()
        else:
            self.launch_backward()
        self.calls += 1

    @torch.enable_grad()
    def launch_forward(self) -> None:
        """Launch the forward kernels one by one."""
        self._recorded = []
        with self._forked():
            for number, rows in enumerate(self._lanes):
                with self._stream_of(number):
                    params = {
                        name: value[rows].detach().requires_grad_()
                        for name, value in self.params.items()
                    }
                    inputs = {name: value[rows] for name, value in self.inputs.items()}
                    self._recorded.append((params, self._function(params, inputs)))
        outputs = torch.cat([lane_outputs.detach() for _, lane_outputs in self._recorded])
        if self.outputs is None:
            self.outputs = self._workspace.view("outputs", outputs.shape, outputs.dtype)
            self.output_grads = self._workspace.view("output grads", outputs.shape, outputs.dtype)
        self.outputs.copy_(outputs)

    @torch.no_grad()
    def launch_backward(self) -> None:
        """Launch the backward kernels one by one."""
        assert self.output_grads is not None
        with self._forked():
            for number, rows in enumerate(self._lanes):
                params, outputs = self._recorded[number]
                with self._stream_of(number):
                    grads = torch.autograd.grad(
                        outputs, [*params.values()], self.output_grads[rows], materialize_grads=True
                    )
                    # Lists of contiguous tensors are copied by a few kernels.
                    dense_grads = [grad.contiguous() for grad in grads]
                    copy_all([value[rows] for value in self.grads.values()], dense_grads)
        self._recorded = []

    @property
    def _streams(self) -> list[torch.cuda.Stream]:
        return _streams(self._workspace.device)[1 : 1 + len(self._lanes)]

    def _stream_of(self, lane: int) -> torch.cuda.StreamContext:
        return torch.cuda.stream(self._streams[lane % len(self._streams)])

    @contextmanager
    def _forked(self) -> Iterator[None]:
        """Order the lanes' work after the current stream's earlier work, and before its later."""
        current = torch.cuda.current_stream(self._workspace.device)
        for stream in self._streams:
            stream.wait_stream(current)
        try:
            yield
        finally:
            for stream in self._streams:
                current.wait_stream(stream)


class _Differentiable(torch.autograd.Function):
    """Presents a pass to autograd as one operation. Its results do not share the fixed buffers."""

    @staticmethod
    def forward(ctx: Any, current: _Pass, *params: Tensor) -> Tensor:
        ctx.current = current
        copy_all([*current.params.values()], params)
        return current.forward().clone()

    @staticmethod
    def backward(ctx: Any, output_grads: Tensor) -> tuple[Tensor | None, ...]:
        ctx.current.backward(output_grads)
        grads = [*ctx.current.grads.values()]
        copies = [torch.empty_like(grad) for grad in grads]
        copy_all(copies, grads)
        return None, *copies


@cache
def _streams(device: torch.device) -> list[torch.cuda.Stream]:
    """Return the stream for captures, and then the lanes'. cuBLAS keeps memory for each stream."""
    return [torch.cuda.Stream(device) for _ in range(1 + STREAMS)]


def _capture(launch: Callable[[], None], pool: Any, device: torch.device) -> torch.cuda.CUDAGraph:
    """Return a graph of the kernels of `launch`, which do not run now."""
    # The context `torch.cuda.graph` would also wait for the GPU and empty PyTorch's cache.
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.stream(_streams(device)[0]), _refusing_to_wait(), _without_collections():
        graph.capture_begin(pool, capture_error_mode="thread_local")
        try:
            launch()
        finally:
            graph.capture_end()
    return graph


@contextmanager
def _refusing_to_wait() -> Iterator[None]:
    """Raise an error before a synchronization, from which a capture could not recover."""
    previous_mode = torch.cuda.get_sync_debug_mode()
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Synchronization debug mode is a prototype")
        torch.cuda.set_sync_debug_mode("error")
    try:
        yield
    finally:
        torch.cuda.set_sync_debug_mode(previous_mode)


@contextmanager
def _without_collections() -> Iterator[None]:
    """Pause the garbage collector, because freeing another graph would end a capture."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()
