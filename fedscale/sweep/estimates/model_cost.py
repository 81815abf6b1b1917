"""Measure a model's operations and memory per sample, by running it as an ordinary module.

Nothing is downloaded. Blank images stand in for a built-in dataset, and random weights for those
from the Hugging Face Hub. The large models of the papers would take minutes in total, so
`tools.manual.model_costs` has measured them in advance.
"""

from __future__ import annotations

import json
import warnings
from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import Any
from weakref import WeakValueDictionary

import numpy as np
import torch
from torch import Tensor

from fedscale.cluster.unattended import no_breakpoints
from fedscale.config import RunConfig
from fedscale.core.lazy import with_float32_default
from fedscale.core.payload import Payload
from fedscale.core.torch_internals import intercepting_operators
from fedscale.data.builtin.layouts import DTD_SIDE, MMAFEDB_SIDE
from fedscale.data.catalogue import CATALOGUE, Dataset, Split
from fedscale.engine.preflight import set_up_temporary_worker
from fedscale.engine.problems import load_problem, precomputes_features
from fedscale.models.problem import Problem
from fedscale.regimes.timing.flops import count_operations
from fedscale.store.io import files
from fedscale.sweep.estimates import downloads

RECORD = Path(__file__).with_name("model_costs.json")
_BATCH_SIZE = 2
"""The smallest batch that BatchNorm accepts."""
_GREY_DOMAINS = ("mnist", "fmnist", "fashion", "notmnist")
_SIDES = {**dict.fromkeys(_GREY_DOMAINS, 28), "dtd": DTD_SIDE, "mmafedb": MMAFEDB_SIDE}
_USUAL_SIDE = 32


@dataclass(frozen=True)
class ModelCost:
    """What a model needs in float32. A multiply-add counts as two operations."""

    preparation_flops: float
    """The operations that each sample needs only once, as for a frozen model's features."""
    forward_flops: float
    gradient_flops: float
    """The operations of one sample's forward and backward pass."""
    activation_bytes: float
    """What one sample's forward pass keeps for the backward pass."""
    input_bytes: float
    """The size of one prepared sample."""
    client_bytes: int
    """The parameters and buffers of which each client has its own."""
    frozen_bytes: int
    """The weights that all clients share."""
    num_features: int


_results: dict[tuple[Any, ...], ModelCost | str] = {}
"""The cost of each model, or why it is unknown."""


def of(run: RunConfig) -> ModelCost | None:
    """Return the cost of a run's model, or None if it cannot be built."""
    result = _result(run)
    return result if isinstance(result, ModelCost) else None


def why_unknown(run: RunConfig) -> str:
    """Return why a run's model cannot be built, or ""."""
    result = _result(run)
    return result if isinstance(result, str) else ""


def name_in_record(run: RunConfig) -> str:
    """Return the settings on which the cost of a built-in model and dataset depends."""
    words = [run.data.name, f"image_size={run.data.image_size}"]
    for part in filter(None, (run.backbone, run.lora, run.task)):
        settings = part.model_dump(exclude_defaults=True)
        words += [part.as_setting, *(f"{key}={value}" for key, value in settings.items())]
    if run.prompts:
        words.append(f"{run.prompts.as_setting} held={run.prompts.held}")
        words.append(f"selects={run.prompts.selects}")
    return " ".join(words)


@cache
def _recorded() -> dict[str, ModelCost]:
    costs = json.loads(RECORD.read_text(encoding="utf-8"))
    return {name: ModelCost(**cost) for name, cost in costs.items()}


def _result(run: RunConfig) -> ModelCost | str:
    data_key = (run.data.sha256 or run.data.name, run.data.read_options)
    prompts = run.prompts
    prompts_key = prompts and (type(prompts), prompts.held, prompts.selects, run.code("prompts"))
    key = (data_key, run.backbone, run.code("backbone"), prompts_key, run.lora, run.task)
    if key not in _results:
        _results[key] = _recorded_cost(run) or _try_to_measure(run)
    return _results[key]


def _recorded_cost(run: RunConfig) -> ModelCost | None:
    has_custom_code = run.code("backbone") or run.code("prompts")
    if has_custom_code or run.data.name not in CATALOGUE:
        return None
    return _recorded().get(name_in_record(run))


def _try_to_measure(run: RunConfig) -> ModelCost | str:
    """Return the cost of a run's model, or why it cannot be built."""
    try:
        with (
            downloads.hub_offline(),
            no_breakpoints(),
            warnings.catch_warnings(action="ignore"),
            torch.random.fork_rng(devices=[]),
        ):
            return measure(run)
    except Exception as error:  # The real run reports the error in full.
        return files.one_line(error)


@with_float32_default
def measure(planned_run: RunConfig) -> ModelCost:
    """Return the cost of a run's model, from a forward and a backward pass on a small batch."""
    run = _without_downloads(planned_run)
    problem = _blank_problem(run) if run.data.name in CATALOGUE else load_problem(run)
    worker = set_up_temporary_worker(run, problem)
    initial = run.backbone.initial(worker.context.view(np.arange(1), Payload()))
    entries = {name: value[0] for name, value in initial.items()}
    learner = worker.learner
    factory = learner.modules(entries)
    module = factory.build()

    train = problem.dataset.train
    rows = np.arange(_BATCH_SIZE) % len(train)
    ((_, samples),) = train.at(rows).groups(np.arange(_BATCH_SIZE))
    targets = torch.as_tensor(run.task.targets(train, problem.dataset)[rows])
    with count_operations() as preparation:
        inputs = learner.inputs(samples)

    def forward() -> Tensor:
        return factory.loss(factory.call(module, factory.inputs(inputs)), targets)

    with torch.no_grad():
        forward()  # The first call may fill caches.
    memory = _MemoryTracker()
    with count_operations() as counter, torch.enable_grad():
        with intercepting_operators(memory.call):
            loss = forward()
        forward_flops = counter.total
        activation_bytes = memory.kept_bytes
        if loss.requires_grad:
            loss.backward()

    client_bytes = sum(value.nbytes for value in entries.values())
    cost = ModelCost(
        preparation_flops=preparation.total / _BATCH_SIZE,
        forward_flops=forward_flops / _BATCH_SIZE,
        gradient_flops=counter.total / _BATCH_SIZE,
        activation_bytes=activation_bytes / _BATCH_SIZE,
        input_bytes=inputs.nbytes / _BATCH_SIZE,
        client_bytes=client_bytes,
        frozen_bytes=max(0, memory.read_bytes - client_bytes - inputs.nbytes),
        num_features=learner.width,
    )
    return _with_stored_features(cost) if precomputes_features(run) else cost


def _with_stored_features(cost: ModelCost) -> ModelCost:
    """Return the cost if each sample passes through the frozen layers only once."""
    head_flops = cost.gradient_flops - cost.forward_flops  # as many as in its forward pass
    return replace(
        cost,
        preparation_flops=cost.preparation_flops + cost.forward_flops,
        forward_flops=head_flops,
        gradient_flops=2 * head_flops,
        input_bytes=cost.num_features * np.dtype(np.float32).itemsize,
    )


class _MemoryTracker:
    """Follows the tensors that operators read and create, wherever a model keeps them."""

    def __init__(self) -> None:
        self._read: dict[int, int] = {}
        self._created = WeakValueDictionary[int, torch.UntypedStorage]()

    @property
    def read_bytes(self) -> int:
        """The size of the tensors that existed before, such as the weights."""
        return sum(self._read.values())

    @property
    def kept_bytes(self) -> int:
        """The size of the new tensors that still exist."""
        return sum(storage.nbytes() for storage in self._created.values())

    def call(self, operator: Any, args: Any, kwargs: dict[str, Any]) -> Any:
        """Run an operator, and note its tensors. Views share one storage."""
        for storage in _storages(args):
            if storage.data_ptr() not in self._created:
                self._read[storage.data_ptr()] = storage.nbytes()
        for value in args:
            # Frozen layers may hold their weights in oneDNN's layout, which has no storage.
            if isinstance(value, Tensor) and value.is_mkldnn:
                self._read[id(value)] = value.numel() * value.element_size()
        result = operator(*args, **kwargs)
        for storage in _storages(result if isinstance(result, tuple | list) else [result]):
            if storage.data_ptr() not in self._read:
                self._created[storage.data_ptr()] = storage
        return result


def _storages(values: Iterable[object]) -> list[torch.UntypedStorage]:
    tensors = (value for value in values if isinstance(value, Tensor))
    return [tensor.untyped_storage() for tensor in tensors if tensor.layout == torch.strided]


def _without_downloads(run: RunConfig) -> RunConfig:
    """Return the run in float32, without pretrained weights and without its fast paths."""
    backbone = run.backbone
    if downloads.weight_file(backbone) and not backbone.texts:
        backbone = backbone.model_copy(update={"weights": "random"})
    changes = {
        "backbone": backbone,
        "warm_start": None,
        "precision": "float32",
        "fast_paths": False,
    }
    return run.model_copy(update=changes)


def _blank_problem(run: RunConfig) -> Problem:
    domains = CATALOGUE[run.data.name]
    names = tuple(domain.name for domain in domains)
    classes = tuple(domain.classes for domain in domains)
    train, test = _blank_split(run, is_training=True), _blank_split(run, is_training=False)
    dataset = Dataset(run.data.name, names, classes, train, test)
    return Problem(dataset, run.backbone.arrays(), grey=set(names) <= set(_GREY_DOMAINS))


def _blank_split(run: RunConfig, is_training: bool) -> Split:
    """Return a split with the real numbers of samples, which all share one black pixel."""
    data = run.data
    images = []
    labels = []
    first_class = 0
    for domain in CATALOGUE[data.name]:
        count = domain.size(is_training, data.train_size if is_training else data.test_size)
        side = data.image_size or _SIDES.get(domain.name, _USUAL_SIDE)
        images.append(np.broadcast_to(np.uint8(0), (count, side, side, 3)))
        labels.append(first_class + np.arange(count) % domain.classes)
        first_class += domain.classes
    domain_indices = np.repeat(np.arange(len(labels)), [len(each) for each in labels])
    return Split(tuple(images), np.concatenate(labels), domain_indices)
