"""Cache preprocessed inputs, or compute them per mini-batch if they are too large.

A 224 × 224 image takes 150 kB as bytes and 600 kB as floats. Above a size limit, inputs are
computed on demand from the raw samples, which all processes on a machine share.

A `Split` is a training or test set. Its `images` hold the raw samples of any kind, and `groups`
fetches them one source dataset at a time, with their positions among the requested rows.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedscale import machine
from fedscale.data.catalogue import Split
from fedscale.models.learner import Learner
from fedscale.models.passes import collect_scores
from fedscale.payload import Payload

MAX_CACHE_BYTES = 2**30
"""CPU workers cache a split's inputs if these, or its raw samples, fit in this many bytes."""
ON_DEMAND_BATCH = 128
"""Number of samples preprocessed at once when iterating over on-demand inputs."""


@dataclass(frozen=True)
class OnDemand:
    """A tensor-like view of dataset samples that preprocesses them only when they are indexed.

    Attributes:
        split: the raw samples.
        rows: (n,) indices into the split.
        prepare: the learner's preprocessing function.
    """

    split: Split
    rows: np.ndarray
    prepare: Callable[[np.ndarray], Tensor]

    device = torch.device("cpu")
    """The device on which index tensors must be."""

    def __len__(self) -> int:
        """Return the number of samples."""
        return len(self.rows)

    def __getitem__(self, index: Tensor | slice) -> Tensor:
        """Preprocess and return the selected samples."""
        return preprocess_rows(self.split, self._rows_at(index), self.prepare)

    def _rows_at(self, index: Tensor | slice) -> np.ndarray:
        if isinstance(index, slice):
            return self.rows[index]
        return self.rows[index.numpy()]


@dataclass(frozen=True)
class HostCache(OnDemand):
    """Preprocessed model inputs that are cached in CPU memory and copied to the GPU per batch."""

    cache: Tensor
    gpu: torch.device

    def __getitem__(self, index: Tensor | slice) -> Tensor:
        """Return the selected inputs on the GPU."""
        rows = torch.from_numpy(self._rows_at(index))
        return self.cache[rows].to(self.gpu, non_blocking=True)


def preprocess_rows(
    split: Split, rows: np.ndarray, prepare: Callable[[np.ndarray], Tensor]
) -> Tensor:
    """Convert the samples at the indices `rows` of a dataset split to model inputs.

    `prepare` is the model's preprocessing function. `rows` must not be empty.
    """
    inputs: Tensor | None = None
    for positions, images in split.groups(rows):
        part = prepare(images)
        # If one source has all rows, its bytes are already a copy and need not be copied again.
        if len(positions) == len(rows) and part.dtype == torch.uint8:
            return part.contiguous()
        if inputs is None:
            inputs = part.new_empty((len(rows), *part.shape[1:]))
        inputs[torch.as_tensor(positions)] = part
    assert inputs is not None
    return inputs


def load_inputs(
    split: Split,
    rows: np.ndarray,
    prepare: Callable[[np.ndarray], Tensor],
    gpu_share: float = 1.0,
    warn: Callable[[str], None] = warnings.warn,
) -> Tensor | OnDemand:
    """Return preprocessed inputs: cached if they fit in memory, otherwise computed on demand.

    Args:
        split: the dataset split with the raw samples.
        rows: the indices of the samples to load.
        prepare: the function that converts raw samples to model inputs.
        gpu_share: the fraction of its GPU that this worker reserved. A cache may use a quarter of
            that memory. Free memory is no guide, because workers fill their caches concurrently.
        warn: called if a GPU worker can cache the inputs neither on the GPU nor on the host.
    """
    inputs = OnDemand(split, rows, prepare)
    first = inputs[:1]
    if not first.is_cuda:
        return _load_on_cpu(inputs, first)
    cache_bytes = first.nbytes * len(rows)
    _, gpu_bytes = torch.cuda.mem_get_info(first.device)
    if cache_bytes <= gpu_share * gpu_bytes / 4:
        return _fill_cache(inputs, first)
    # The second limit leaves host memory for the workers of the machine's other GPUs.
    host_bytes = min(machine.total_memory() / 3, gpu_bytes / 2)
    if cache_bytes <= gpu_share * host_bytes:
        cache = _fill_cache(inputs, first.cpu())
        # The rows of a `HostCache` are indices into its cache instead of into the split.
        return HostCache(split, np.arange(len(rows)), prepare, cache=cache, gpu=first.device)
    warn(
        "the preprocessed inputs do not fit in a worker's share of GPU or host memory, so they are "
        "recomputed for every batch, which is slower; use more GPUs or fewer samples"
    )
    return inputs


def _load_on_cpu(inputs: OnDemand, first: Tensor) -> Tensor | OnDemand:
    """Cache the inputs if the split is small, either as raw samples or once it is preprocessed.

    `first` is one preprocessed sample. The sizes are those of the whole split, not of `inputs`.
    """
    split = inputs.split
    raw_bytes = sum(images.nbytes for images in split.images)
    if raw_bytes <= MAX_CACHE_BYTES:
        if first.dtype == torch.uint8:  # Preprocessing only copies, which is faster in batches.
            return _fill_cache(inputs, first)
        return preprocess_rows(split, inputs.rows, inputs.prepare)  # all samples at once
    preprocessed_bytes = first.nbytes * len(split)
    if preprocessed_bytes <= MAX_CACHE_BYTES:
        return _fill_cache(inputs, first)
    return inputs


def _fill_cache(inputs: OnDemand, like: Tensor) -> Tensor:
    """Preprocess all inputs, batch by batch, into one tensor on the device of `like`."""
    cache = like.new_empty((len(inputs), *like.shape[1:]))
    for part in iter_slices(inputs):
        cache[part].copy_(inputs[part])
    return cache


def select_inputs(inputs: Tensor | OnDemand, index: Tensor) -> Tensor | OnDemand:
    """Return the model inputs at `index`, without preprocessing those that are loaded lazily."""
    if isinstance(inputs, Tensor):
        return inputs.index_select(0, index.to(inputs.device))
    return replace(inputs, rows=inputs.rows[index.numpy()])


def iter_slices(inputs: Tensor | OnDemand) -> Iterator[slice]:
    """Yield index slices that split the model inputs into batches that fit in memory.

    Inputs that are already stored as a tensor are covered by a single slice.
    """
    step = ON_DEMAND_BATCH if isinstance(inputs, OnDemand) else max(1, len(inputs))
    for start in range(0, len(inputs), step):
        yield slice(start, min(start + step, len(inputs)))


def evaluate(
    learner: Learner,
    payload: Payload,
    inputs: Tensor | OnDemand,
    labels: Tensor,
    keep: Tensor | None = None,
) -> tuple[Tensor, Tensor]:
    """Evaluate the clients' models on `inputs`; return per-sample scores and mean losses.

    Inputs that are too large to cache are preprocessed and evaluated one batch at a time.
    """
    # `keep`, if given, is a (clients, samples, outputs) tensor that receives the logits.
    if isinstance(inputs, Tensor):
        return learner.evaluate(payload, inputs, labels, **_keep_argument(keep))
    clients = len(next(iter(payload.values())))  # Each of its tensors has one row per client.

    def batch_results() -> Iterator[tuple[slice, slice, Tensor, Tensor]]:
        for part in iter_slices(inputs):
            options = _keep_argument(None if keep is None else keep[:, part])
            scores, loss = learner.evaluate(payload, inputs[part], labels[part], **options)
            # The items are the samples, the clients (all of them), the scores and the summed loss.
            yield part, slice(None), scores, loss * len(labels[part])

    return collect_scores(batch_results(), clients, len(labels), inputs.device)


def _keep_argument(keep: Tensor | None) -> dict[str, Any]:
    """Return the keyword arguments that make `Learner.evaluate` keep logits for a metric.

    The dict is empty if no metric needs the logits.
    """
    return {} if keep is None else {"keep": keep}
