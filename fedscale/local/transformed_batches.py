"""Apply the setting `batch_transform` to each client's mini-batch.

Every mini-batch gets its own seed from its client's stream, so the draws do not depend on which
clients train together.

The transform normally gets the inputs of the model. Some learners cache embeddings or features
instead, which CutMix cannot use. It then gets the samples, which are embedded afterwards.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from fedscale.core import seeds
from fedscale.core.part import Clients, RunSettings
from fedscale.data.generators import Generators, fixed_seeds
from fedscale.identity.datasets import own_generators
from fedscale.local.batching import PlannedBatch
from fedscale.local.callables import required_parameters
from fedscale.models.full.dropout import preserve_rng_state
from fedscale.models.full.stacked import Stacked
from fedscale.tasks.base import as_targets

TRIAL_BATCH_SIZE = 4
_TRIAL_DRAWS = 128
"""The number of draws in which a transform that only sometimes mixes has to do so once."""

Pair = tuple[Tensor, Tensor]


class SeededTransform:
    """The user's transform on one device, with the generators from which it draws.

    Attributes:
        num_classes: the length of a soft target, or 0 if the targets are not class indices.
    """

    def __init__(self, component: Any, num_outputs: int, target_type: str, device: Any) -> None:
        function = component.build(num_outputs)
        self._function = function.to(device) if isinstance(function, nn.Module) else function
        called = function.forward if isinstance(function, nn.Module) else function
        self._is_collate_fn = len(required_parameters(called)) == 1
        self._device = device
        self._has_soft_targets: bool | None = None
        self.generators = Generators(own_generators(function))
        self.num_classes = num_outputs if target_type == "multiclass" else 0

    def apply(self, batches: Sequence[Pair], batch_seeds: Sequence[int]) -> Pair:
        """Transform each mini-batch with its seed, and return the concatenated results."""
        has_gpu = self._device.type == "cuda"
        with self.generators.preserved(), preserve_rng_state(self._device, needed=has_gpu):
            if self._has_soft_targets is None:
                self._has_soft_targets = self._finds_soft_targets(batches[0][0])
            results = [
                self._call(x, y, seed) for (x, y), seed in zip(batches, batch_seeds, strict=True)
            ]
        inputs = [x for x, _ in results]
        targets = [y for _, y in results]
        # All clients of a step share one tensor of targets, but some may not have been mixed.
        if self._has_soft_targets or any(map(self._is_soft, targets)):
            targets = [
                y if y.ndim == 2 else F.one_hot(y, self.num_classes).float() for y in targets
            ]
        return torch.cat(inputs), torch.cat(targets)

    def _is_soft(self, targets: Tensor) -> bool:
        return bool(self.num_classes) and targets.ndim == 2

    def _finds_soft_targets(self, like: Tensor) -> bool:
        """Return whether the transform ever returns soft targets, whichever client asks first."""
        if not self.num_classes:
            return False
        labels = torch.arange(TRIAL_BATCH_SIZE, device=like.device) % self.num_classes
        inputs = like[[0] * TRIAL_BATCH_SIZE]
        for seed in fixed_seeds(range(_TRIAL_DRAWS)):
            _, targets = self._call(inputs.clone(), labels.clone(), seed)
            if self._is_soft(targets):
                return True
        return False

    def _call(self, x: Tensor, y: Tensor, seed: int) -> Pair:
        self.generators.seed(seed)
        if self._device.type == "cuda":
            torch.cuda.manual_seed(seed)
        with torch.no_grad():
            if self._is_collate_fn:
                labels = y.tolist() if y.ndim == 1 else y
                result = self._function(list(zip(x, labels, strict=True)))
            else:
                result = self._function(x, y)
        return self._checked(result, x, y)

    def _checked(self, result: Any, x: Tensor, y: Tensor) -> Pair:
        """Return a transform's result in the format of the batch `(x, y)`, or with soft targets."""
        is_pair = isinstance(result, tuple | list) and len(result) == 2
        if not is_pair or not all(isinstance(value, Tensor) for value in result):
            raise BadBatchError(
                "the transform does not return a pair of tensors; return (inputs, targets), and "
                "mix one-hot targets instead of returning two labels and their weight"
            )
        inputs, targets = (value.as_subclass(Tensor) for value in result)
        if inputs.shape != x.shape or inputs.is_floating_point() != x.is_floating_point():
            raise BadBatchError(
                f"the transform turns inputs of {_format(x)} into {_format(inputs)}, but held-out "
                "samples keep their format; let it keep the shape and the type"
            )
        if self.num_classes and targets.shape == (len(y), self.num_classes):
            return inputs.to(x), targets.to(y.device, torch.float32)
        if targets.shape != y.shape or targets.is_floating_point() != y.is_floating_point():
            soft_form = f", or return probabilities of shape {(len(y), self.num_classes)}"
            raise BadBatchError(
                f"the transform turns targets of {_format(y)} into {_format(targets)}; let it keep "
                f"the shape and the type{soft_form if self.num_classes else ''}"
            )
        return inputs.to(x), targets.to(y)


class BadBatchError(ValueError):
    """A batch transform has returned something that the model cannot train on."""


def _format(values: Tensor) -> str:
    return f"shape {tuple(values.shape)} and type {str(values.dtype).removeprefix('torch.')}"


def transform_of(run: RunSettings, dataset: Any, device: torch.device) -> SeededTransform:
    """Return the transform of the run's setting `batch_transform`."""
    num_outputs = run.task.output_shape(dataset)[0]
    code = run.code("batch_transform")
    return _built(run.batch_transform, code, num_outputs, run.task.target_type, device)


@lru_cache(maxsize=32)
def _built(
    component: Any, code: str, num_outputs: int, target_type: str, device: torch.device
) -> SeededTransform:
    """Build a transform. The hash `code` changes with the global variables that it reads."""
    return SeededTransform(component, num_outputs, target_type, device)


def has_model_inputs(learner: Any) -> bool:
    """Return whether a learner's batches hold the model's inputs, and not embeddings of them."""
    return isinstance(learner, Stacked) and not learner.network._caches_features


def samples_as_tensor(samples: np.ndarray) -> Tensor:
    """Return stored samples as a tensor; 8-bit images become (N, 3, H, W), from 0 to 1."""
    values = torch.tensor(samples)
    if _are_byte_images(samples):
        return values.permute(0, 3, 1, 2).contiguous() / 255
    return values.float() if values.is_floating_point() else values.long()


def _are_byte_images(samples: np.ndarray) -> bool:
    return samples.dtype == np.uint8 and samples.ndim == 4


def _as_stored(values: Tensor, like: np.ndarray) -> np.ndarray:
    """Undo `samples_as_tensor`."""
    if _are_byte_images(like):
        values = (values.clamp(0, 1) * 255).round().permute(0, 2, 3, 1)
    return np.ascontiguousarray(values.numpy(force=True), like.dtype)


class TransformedBatches:
    """Loads the transformed mini-batches of a group of clients for one round."""

    def __init__(
        self, load: Callable[[PlannedBatch], Pair], clients: Clients, order: np.ndarray
    ) -> None:
        """Wrap `load`, which returns model inputs or else the result of `samples_as_tensor`.

        `order` is that of the clients within a step's concatenated batches.
        """
        run = clients.run
        self._load = load
        self._learner: Any = clients.model
        self._dataset = clients._unrestricted.dataset
        self._setting = run.batch_transform.as_setting  # type: ignore[union-attr]
        self._transform = transform_of(run, self._dataset, self._learner.device)
        round = clients.step.seed_round
        self._streams = [
            seeds.component_stream(run.seed, "<batch transform>", round, clients.ids[place])
            for place in order.tolist()
        ]

    def __call__(self, planned: PlannedBatch) -> Pair:
        """Return the inputs and targets of one step."""
        learner = self._learner
        x, y = (values.to(learner.device) for values in self._load(planned))
        if has_model_inputs(learner):
            return self._transformed(learner.ready(x), y, planned)
        samples, targets = self._transformed(x, y, planned)
        ((_, example),) = self._dataset.train.groups(np.zeros(1, np.int64))
        return learner.inputs(_as_stored(samples, example)), targets

    def _transformed(self, x: Tensor, y: Tensor, planned: PlannedBatch) -> Pair:
        counts = planned.counts
        streams = self._streams[planned.first_client : planned.first_client + len(counts)]
        batch_seeds = [int(stream.integers(2**63)) for stream in streams]
        batches = list(zip(x.split(counts), as_targets(y).split(counts), strict=True))
        try:
            return self._transform.apply(batches, batch_seeds)
        except BadBatchError as error:
            raise ValueError(f"{self._setting}: {error}") from None
