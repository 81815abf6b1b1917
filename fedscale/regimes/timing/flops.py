"""Count the floating-point operations of training, from which compute time is simulated.

`flops_per_sample` runs the model on a few samples, while `_FlopCounter` intercepts PyTorch's
operators and adds up their costs. Only matrix products and convolutions are counted, and a
multiply-add counts as two operations.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch.nn.attention import SDPBackend, sdpa_kernel

from fedscale.core.part import RunSettings
from fedscale.core.payload import DRAWS, Payload
from fedscale.core.torch_internals import (
    bilinear_operator,
    flop_formulas,
    intercepting_operators,
    is_onednn_linear,
)
from fedscale.local.ondemand import OnDemand
from fedscale.models import passes
from fedscale.models.prompted.promptless import Promptless
from fedscale.regimes.timing.fleet import SimulationError

if TYPE_CHECKING:
    from fedscale.models.learner import Learner

PROBE_SAMPLES = 64
"""The largest batch on which operations are counted."""


def _outer_product(left: torch.Tensor, right: Any) -> int:
    """Return the number of elements of `left * right` if it is an outer product, and otherwise 0.

    Elementwise products are normally not counted. However, for y = W x with a vector x, autograd
    computes the gradient of W as a column (m, 1) times a row (1, n), with broadcasting. That is a
    matrix product in effect, so it must be counted.
    """
    right_shape: tuple[int, ...] = getattr(right, "shape", ())  # `right` may be a Python number.
    is_column = left.ndim > 1 and left.shape[-1] == 1  # (…, m, 1)
    if not is_column:
        return 0
    is_row = len(right_shape) == 1 or right_shape[-2:-1] == (1,)  # (n,) or (…, 1, n)
    if not is_row:
        return 0
    if left.shape[-2] == 1 or right_shape[-1] == 1:  # With m = 1 or n = 1, it only scales a vector.
        return 0
    return math.prod(torch.broadcast_shapes(left.shape, right_shape))


def _bilinear_multiply_adds(*args: Any) -> int:
    """Return the multiply-adds of `nn.Bilinear`, or of one of its gradients.

    The operator broadcasts three tensors, multiplies them, and sums over some axes. For example,
    the layer multiplies the shapes (batch, 1, m, 1), (1, out, m, n) and (batch, 1, 1, n), which
    gives batch · out · m · n terms.
    """
    # The first three arguments are the tensors. The next three list, for each tensor, the positions
    # at which it gets a new axis of size 1.
    shapes = [list(tensor.shape) for tensor in args[:3]]
    for shape, new_axes in zip(shapes, args[3:6], strict=True):
        for axis in sorted(new_axes):
            shape.insert(axis, 1)
    return math.prod(map(max, *shapes))  # The broadcast shape has the largest size on each axis.


def _add_matrix_product(bias: torch.Tensor, left: torch.Tensor, right: torch.Tensor) -> int:
    """Return the multiply-adds of `bias + left @ right`: m · k · n for (m, k) times (k, n)."""
    return left.numel() * right.shape[-1]


_MULTIPLY_ADDS: dict[str, Callable[..., int]] = {
    "mv": lambda matrix, vector: matrix.numel(),
    "dot": lambda left, right: left.numel(),
    "vdot": lambda left, right: left.numel(),
    "addmv": lambda bias, matrix, vector: matrix.numel(),
    "addr": lambda bias, column, row: column.numel() * row.numel(),
    "addbmm": _add_matrix_product,
    "addmm_": _add_matrix_product,
    "baddbmm_": _add_matrix_product,
    "mul": _outer_product,
}
"""For each operator without a formula in PyTorch, a function that counts its multiply-adds."""


def _convolution_backward_flops(args: Any) -> int:
    """Return the FLOPs of a convolution's gradients. PyTorch's own formula ignores its groups."""
    grad_output, inputs, weight = args[:3]
    is_transposed = args[7]
    needs_gradient = args[10]  # for the inputs, the weight and the bias
    # The forward pass applies one whole filter per output value or, if it is transposed, per input
    # value.
    applications = (inputs if is_transposed else grad_output).numel()
    forward_flops: int = 2 * applications * math.prod(weight.shape[1:])
    # The gradients of the inputs and of the weight each cost as much as the forward pass.
    num_gradients: int = sum(needs_gradient[:2])
    return forward_flops * num_gradients


class _FlopCounter:
    """Counts FLOPs with PyTorch's formulas; unlike FlopCounterMode, it supports `autograd.grad`."""

    def __init__(self) -> None:
        self.total = 0
        self._formulas = flop_formulas()
        self._bilinear = bilinear_operator()

    def call(self, operator: Any, args: Any, kwargs: dict[str, Any]) -> Any:
        """Run an operator, and count it."""
        result = operator(*args, **kwargs)
        self._add(operator, args, kwargs, result)
        return result

    def _add(self, operator: Any, args: Any, kwargs: dict[str, Any], result: Any) -> None:
        name = operator.overloadpacket.__name__  # This is the operator's name, such as "mm".
        if name == "convolution_backward":
            self.total += _convolution_backward_flops(args)
        elif formula := self._formulas.get(operator.overloadpacket):
            self.total += formula(*args, **kwargs, out_val=result)
        elif name in _MULTIPLY_ADDS:
            self.total += 2 * _MULTIPLY_ADDS[name](*args)
        elif operator.overloadpacket is self._bilinear:
            self.total += 2 * _bilinear_multiply_adds(*args)
        elif is_onednn_linear(operator):
            # In this fused linear layer, each output sums over the features of the input.
            self.total += 2 * result.numel() * args[0].shape[-1]


@contextmanager
def count_operations() -> Iterator[_FlopCounter]:
    """Count the FLOPs of the matrix products and convolutions on this thread in `.total`."""
    backends: list[Any] = [torch.backends.mkldnn, torch.backends.cudnn]
    enabled = [backend.enabled for backend in backends]
    try:
        # Fused kernels for recurrent layers and attention hide their matrix products from the
        # counter. They are therefore disabled, and attention uses its plain implementation.
        for backend in backends:
            backend.enabled = False
        counter = _FlopCounter()
        with sdpa_kernel(SDPBackend.MATH), intercepting_operators(counter.call):
            yield counter
    finally:
        for backend, value in zip(backends, enabled, strict=True):
            backend.enabled = value


def count_flops(work: Callable[[], Any]) -> int:
    """Return the FLOPs of matrix products and convolutions that `work()` runs on this thread."""
    work()  # The first call may trace the model or fill caches.
    with count_operations() as counter:
        work()
    return int(counter.total)


def flops_per_sample(
    run: RunSettings, learner: Learner, dataset: Any, model: Payload
) -> tuple[float, float]:
    """Return the FLOPs per sample for (computing a gradient, extracting features) with `model`.

    Both counts include frozen layers. A count is 0 if the run does not perform that operation.
    """
    # The setting `devices.sample_flops` lets the user state the cost of a gradient instead.
    if run.devices and (stated_flops := run.devices.sample_flops):
        # A gradient costs about three forward passes, because the backward pass costs two.
        return stated_flops, stated_flops / 3
    batch_size = run.local.batch_size if run.trains else 4  # Without training, any size will do.
    num_samples = min(PROBE_SAMPLES, len(dataset.train), batch_size)
    sample_indices = np.linspace(0, len(dataset.train) - 1, num_samples).astype(np.int64)
    labels = torch.as_tensor(run.task.targets(dataset.train, dataset)[sample_indices]).to(
        learner.device
    )
    # `model` is a dict of one client's parameters, and `learner` runs the network with them.
    # A model with random layers, such as dropout, reads its seed from the entry `DRAWS`.
    if getattr(learner, "random", False):
        model = model | {DRAWS: torch.zeros(1, dtype=torch.int64)}

    def inputs() -> torch.Tensor:
        """Preprocess the samples. This is counted too, because it may run a frozen backbone."""
        prepare: Callable[..., torch.Tensor] = learner.inputs
        # `Promptless` wraps a frozen backbone and caches its features, which would hide their cost.
        # A new wrapper has an empty cache, so its `tokens` method runs the backbone.
        if isinstance(frozen := getattr(learner, "model", None), Promptless):
            prepare = Promptless(frozen.model).tokens
        samples = OnDemand(dataset.train, sample_indices, prepare)  # Indexing it calls `prepare`.
        return samples[torch.arange(num_samples)].to(learner.device)

    gradient_flops = 0
    feature_flops = 0
    # The counter sees only the operations of this thread, so the passes must not run in parallel.
    previous_threads = passes.use_threads(1)
    try:
        if run.trains:
            gradient_flops = count_flops(
                lambda: learner.gradients(model, inputs(), labels, [num_samples])
            )
        if run.head.from_statistics:  # The classifier is fitted to the features in closed form.
            # `features` is a generator over the batches of one client, here the client at index 0.
            feature_flops = count_flops(lambda: list(learner.features(model, inputs(), 0)))
    finally:
        passes.use_threads(previous_threads)
    if run.trains and not gradient_flops:
        raise SimulationError(
            f"{run.backbone.as_setting}: the model has no matrix product or convolution to count; "
            "set devices.sample_flops to the FLOPs of one sample's gradient so that training time "
            "can be simulated"
        )
    return gradient_flops / num_samples, feature_flops / num_samples
