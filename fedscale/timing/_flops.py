"""Count the floating-point operations of training, from which compute time is simulated.

A probe runs the model on a few samples while `_FlopCounter` intercepts PyTorch's operators. A
multiply-add counts as two operations. The `Learner` is the object that runs the model, and a
`Payload` is a dict of its parameters.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.utils._python_dispatch import TorchDispatchMode

from fedscale.local.ondemand import OnDemand
from fedscale.models import passes
from fedscale.models.prompted.promptless import Promptless
from fedscale.part import RunSettings
from fedscale.payload import DRAWS, Payload
from fedscale.timing.fleet import SimulationError

if TYPE_CHECKING:
    from fedscale.models.learner import Learner

PROBE_SAMPLES = 64
"""The largest batch on which operations are counted."""


def _outer_product(left: torch.Tensor, right: Any) -> int:
    """Return the size of `left * right` if it is a column times a row, and otherwise 0.

    Autograd computes the matrix gradient of a matrix-vector product in this way.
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


def _trilinear(*args: Any) -> int:
    """Return the number of terms in the sums of a bilinear layer, or of one of its gradients."""
    # The operator takes three tensors, and then for each the axes to insert before broadcasting.
    shapes = [list(tensor.shape) for tensor in args[:3]]
    for shape, new_axes in zip(shapes, args[3:6], strict=True):
        for axis in sorted(new_axes):
            shape.insert(axis, 1)
    return math.prod(map(max, *shapes))  # The broadcast shape has the largest size on each axis.


_MULTIPLY_ADDS: dict[str, Callable[..., int]] = {
    **dict.fromkeys(("mv", "dot", "vdot"), lambda left, right: left.numel()),
    "addmv": lambda bias, matrix, vector: matrix.numel(),
    "addr": lambda bias, column, row: column.numel() * row.numel(),
    **dict.fromkeys(
        ("addbmm", "addmm_", "baddbmm_"), lambda bias, left, right: left.numel() * right.shape[-1]
    ),
    "_trilinear": _trilinear,
    "mul": _outer_product,
}
"""The multiply-adds of the products for which PyTorch has no formula, by operator name."""


class _FlopCounter(TorchDispatchMode):
    """Counts FLOPs with PyTorch's formulas; unlike FlopCounterMode, it supports `autograd.grad`."""

    total = 0

    def __init__(self) -> None:
        from torch.utils.flop_counter import flop_registry  # It imports Triton, which is slow.

        super().__init__()
        self.formulas = flop_registry

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        # With True, PyTorch would import its compiler to exclude this mode from it, taking seconds.
        return False

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **kwargs or {})
        name = func.overloadpacket.__name__
        if name == "convolution_backward":
            # Each gradient costs as much as the forward pass. PyTorch's formula ignores groups.
            gradient, inputs, weight = args[:3]
            transposed = args[7]
            wanted = args[10]  # Whether to compute the gradients of (inputs, weight, bias)
            # Each output value (each input value, if transposed) meets one whole filter.
            values = (inputs if transposed else gradient).numel()
            filter_size = math.prod(weight.shape[1:])
            self.total += 2 * values * filter_size * sum(wanted[:2])
        elif formula := self.formulas.get(func.overloadpacket):
            self.total += formula(*args, **kwargs or {}, out_val=result)
        elif name in _MULTIPLY_ADDS:
            self.total += 2 * _MULTIPLY_ADDS[name](*args)
        elif func.name().startswith("mkldnn::_linear_pointwise"):
            # In this fused linear layer, each output sums over the features of the input.
            self.total += 2 * result.numel() * args[0].shape[-1]
        return result


@contextmanager
def count_operations() -> Iterator[_FlopCounter]:
    """Count the FLOPs of the matrix products and convolutions on this thread in `.total`."""
    backends: list[Any] = [torch.backends.mkldnn, torch.backends.cudnn]
    enabled = [backend.enabled for backend in backends]
    try:
        for backend in backends:  # Fused attention and recurrent kernels hide their products.
            backend.enabled = False
        with sdpa_kernel(SDPBackend.MATH), _FlopCounter() as counter:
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
    if run.devices and (given := run.devices.sample_flops):
        # A gradient costs about three forward passes, because the backward pass costs two.
        return given, given / 3
    # A run that does not train has no batch size, and any few samples will do.
    size = min(PROBE_SAMPLES, len(dataset.train), run.local.batch_size if run.trains else 4)
    rows = np.linspace(0, len(dataset.train) - 1, size).astype(np.int64)
    labels = torch.as_tensor(run.task.targets(dataset.train, dataset)[rows]).to(learner.device)
    # A model with random layers, such as dropout, reads its seed from the entry `DRAWS`.
    if getattr(learner, "random", False):
        model = model | {DRAWS: torch.zeros(1, dtype=torch.int64)}

    def inputs() -> torch.Tensor:
        """Preprocess the probe's samples, which can include a pass through a frozen backbone."""
        prepare: Callable[..., torch.Tensor] = learner.inputs
        # `Promptless` caches the features of a frozen backbone, which would hide their cost. A new
        # instance has an empty cache, so its `tokens` method runs the backbone.
        if isinstance(frozen := getattr(learner, "model", None), Promptless):
            prepare = Promptless(frozen.model).tokens
        return OnDemand(dataset.train, rows, prepare)[torch.arange(size)].to(learner.device)

    gradient_flops = 0
    feature_flops = 0
    # The counter sees only the operations of this thread.
    previous_threads = passes.use_threads(1)
    try:
        if run.trains:
            with torch.compiler.set_stance("force_eager") if run.compile else nullcontext():
                gradient_flops = count_flops(
                    lambda: learner.gradients(model, inputs(), labels, [size])
                )
        if run.head.from_statistics:  # The classifier is fitted to the features in closed form.
            feature_flops = count_flops(lambda: list(learner.features(model, inputs(), 0)))
    finally:
        passes.use_threads(previous_threads)
    if run.trains and not gradient_flops:
        raise SimulationError(
            f"{run.backbone.as_setting}: the model has no matrix product or convolution to count; "
            "set devices.sample_flops to the FLOPs of one sample's gradient so that training time "
            "can be simulated"
        )
    return gradient_flops / size, feature_flops / size
