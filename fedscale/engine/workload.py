"""Measure on a worker what a local update costs: floating-point operations and message sizes."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.flop_counter import flop_registry

from fedscale.engine import blocks
from fedscale.engine.context import RunContext
from fedscale.engine.errors import error_context
from fedscale.engine.training import LocalTrainer
from fedscale.local.ondemand import OnDemand
from fedscale.models import passes
from fedscale.models.prompted.promptless import Promptless
from fedscale.part import overrides_hook
from fedscale.payload import BUFFERS, DRAWS, ROWS
from fedscale.records.state import Block
from fedscale.steps.waves import count_clients, uniform_step
from fedscale.timing.fleet import SimulationError, Workload

PROBE_SAMPLES = 64
"""The largest batch on which operations are counted."""


class _FlopCounter(TorchDispatchMode):
    """Counts FLOPs with PyTorch's formulas; unlike FlopCounterMode, it supports `autograd.grad`."""

    total = 0

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # Importing the compiler takes seconds.

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **kwargs or {})
        if formula := flop_registry.get(func.overloadpacket):
            self.total += formula(*args, **kwargs or {}, out_val=result)
        elif func.name().startswith("mkldnn::_linear_pointwise"):
            self.total += 2 * result.numel() * args[0].shape[-1]
        return result


def count_flops(work: Callable[[], Any]) -> int:
    """Return the FLOPs of matrix products and convolutions that `work()` runs on this thread."""
    work()  # The first call may trace the model or fill caches.
    backends: list[Any] = [torch.backends.mkldnn, torch.backends.cudnn]
    enabled = [backend.enabled for backend in backends]
    try:
        for backend in backends:  # Fused attention and recurrent kernels hide their products.
            backend.enabled = False
        with sdpa_kernel(SDPBackend.MATH), _FlopCounter() as counter:
            work()
    finally:
        for backend, value in zip(backends, enabled, strict=True):
            backend.enabled = value
    return int(counter.total)


def _flops_per_sample(context: RunContext, block: Block) -> tuple[float, float]:
    """Return the FLOPs per sample for (computing a gradient, extracting features).

    Both counts include frozen layers. A count is 0 if the run does not perform that operation.
    """
    run, learner, dataset = context.run, context.learner, context.problem.dataset
    size = min(PROBE_SAMPLES, len(dataset.train), run.local.batch_size if run.trains else 4)
    rows = np.linspace(0, len(dataset.train) - 1, size).astype(np.int64)
    labels = torch.as_tensor(run.task.targets(dataset.train, dataset)[rows]).to(context.device)
    model = blocks.trained(block) | {
        k: v for k, v in block.items() if k.startswith((ROWS, BUFFERS))
    }
    payload = blocks.tensors(model, context.device)
    if getattr(learner, "random", False):
        payload[DRAWS] = torch.zeros(1, dtype=torch.int64)

    def inputs() -> torch.Tensor:
        prepare = learner.inputs
        if isinstance(getattr(learner, "model", None), Promptless):
            prepare = Promptless(learner.model.model).tokens  # Bypass the feature cache.
        return OnDemand(dataset.train, rows, prepare)[torch.arange(size)].to(context.device)

    gradient = forward = 0
    if run.trains:
        gradient = count_flops(lambda: learner.gradients(payload, inputs(), labels, [size]))
    if run.head.from_statistics:
        forward = count_flops(lambda: [*learner.features(payload, inputs(), 0)])
    if run.trains and not gradient:
        raise SimulationError(
            f"{run.backbone.as_setting}: the model has no matrix product or convolution to count; "
            "set devices.sample_flops to the FLOPs of one sample's gradient so that training time "
            "can be simulated"
        )
    return gradient / size, forward / size


def measure(worker: Any, rehearse: bool) -> Workload:
    """Measure the FLOPs per training sample, from which the clients' compute time is simulated.

    The clients' models are not changed.

    Args:
        worker: the worker that stores client 0.
        rehearse: whether to run a trial update that also counts training loops and message bytes.
    """
    context, run = worker.context, worker.context.run
    ids = context.ids if context.dense else np.array([context.facts["samples"].argmax()])
    with error_context("measuring the model's cost", ids):
        gradient, forward = run.devices.sample_flops, run.devices.sample_flops / 3
        if not gradient:
            passes.use_threads(1)
            try:
                gradient, forward = _flops_per_sample(context, worker.state.read(np.arange(1)))
            finally:
                passes.use_threads(max(1, worker.threads))
    if run.trains and overrides_hook(run.optimizer, "perturb"):
        gradient *= 2
    workload = Workload(gradient, forward)
    if not rehearse:
        return workload
    step = uniform_step(1, run.data.clients, ids)
    trainer = LocalTrainer(context, step.replace(step_limits=count_clients(run.data.clients, ids)))
    trainer.run(ids, worker.state.read(ids))
    _, loops, message, model = (float(np.mean(values)) for values in trainer.report.work[0])
    return replace(workload, passes=loops, message_bytes=message, model_bytes=model)
