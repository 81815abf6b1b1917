"""Cache preprocessed inputs, or compute them per mini-batch if they are too large.

A 224 × 224 image takes 150 kB as bytes and 600 kB as floats. Above a size limit, inputs are
computed on demand from the raw samples, which all processes on a machine share.

`load_inputs` makes this choice. It returns either a plain tensor or an `OnDemand` view that is
indexed like one, and the functions after it accept both.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedscale.core import machine
from fedscale.core.containers.slicing import batch_slices
from fedscale.core.introspection import signatures
from fedscale.core.payload import Payload
from fedscale.data.catalogue import Split
from fedscale.models.client_axis import count_clients
from fedscale.models.learner import Learner
from fedscale.models.own_losses import OwnLosses
from fedscale.models.passes import collect_scores

MAX_CACHE_BYTES = 2**30
"""CPU workers cache a split's inputs if these, or its raw samples, fit in this many bytes."""
MAX_LAZY_CACHE_BYTES = 2**24
"""The same limit for the samples of a dataset with random transforms, which stay in its files."""
ON_DEMAND_BATCH = 128
"""Number of samples preprocessed at once when iterating over on-demand inputs."""


@dataclass(frozen=True)
class OnDemand:
    """A tensor-like view of dataset samples that preprocesses them only when they are indexed.

    Attributes:
        split: the training or test set that holds the raw samples.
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
    """Preprocessed model inputs that are cached in CPU memory and copied to the GPU per batch.

    Here, `rows` holds indices into `cache` instead of into the split.
    """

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
    # A split may combine several source datasets. For each one, `groups` yields the positions in
    # `rows` that belong to it, and a copy of those samples.
    for positions, raw_samples in split.groups(rows):
        preprocessed = prepare(raw_samples)
        # A uint8 result shares no memory with the dataset, so it can be returned directly if it
        # already covers all rows.
        has_all_rows = len(positions) == len(rows)
        if has_all_rows and preprocessed.dtype == torch.uint8:
            return preprocessed.contiguous()
        if inputs is None:
            inputs = preprocessed.new_empty((len(rows), *preprocessed.shape[1:]))
        inputs[torch.as_tensor(positions)] = preprocessed
    assert inputs is not None
    return inputs


def load_inputs(
    split: Split,
    rows: np.ndarray,
    prepare: Callable[[np.ndarray], Tensor],
    gpu_share: float = 1.0,
    warn: Callable[[str], None] = warnings.warn,
    _spare_gpu_bytes: float = 0.0,
) -> Tensor | OnDemand:
    """Return preprocessed inputs: cached if they fit in memory, otherwise computed on demand.

    Args:
        split: the dataset split with the raw samples.
        rows: the indices of the samples to load.
        prepare: the function that converts raw samples to model inputs.
        gpu_share: the fraction of its GPU that this worker reserved. A cache may use a quarter of
            that memory. Free memory is no guide, because workers fill their caches concurrently.
        warn: called if a GPU worker can cache the inputs neither on the GPU nor on the host.
        _spare_gpu_bytes: reserved GPU memory that nothing else needs. The cache may use it if that
            is more than the quarter.
    """
    inputs = OnDemand(split, rows, prepare)
    # One preprocessed sample shows the size, dtype and device of all inputs.
    example = inputs[:1]
    is_sample_sized = example.numel() >= math.prod(split.images[0].shape[1:]) / 4
    if split._is_random and is_sample_sized:  # A frozen model's features are still worth caching.
        is_small = example.nbytes * len(split) <= MAX_LAZY_CACHE_BYTES
        return _fill_cache(inputs, like=example) if is_small else inputs
    if not example.is_cuda:
        return _load_on_cpu(inputs, example)

    cache_bytes = example.nbytes * len(rows)
    _, total_gpu_bytes = torch.cuda.mem_get_info(example.device)
    fits_on_gpu = cache_bytes <= max(gpu_share * total_gpu_bytes / 4, _spare_gpu_bytes)
    if fits_on_gpu:
        return _fill_cache(inputs, like=example)

    # The workers of one GPU may together use a third of the host's memory. Their caches are also
    # limited to half the size of that GPU, which leaves host memory for the workers of other GPUs.
    host_bytes_per_gpu = min(machine.total_memory() / 3, total_gpu_bytes / 2)
    fits_on_host = cache_bytes <= gpu_share * host_bytes_per_gpu
    if fits_on_host:
        cache = _fill_cache(inputs, like=example.cpu())
        return HostCache(split, np.arange(len(rows)), prepare, cache=cache, gpu=example.device)

    warn(
        "the preprocessed inputs do not fit in a worker's share of GPU or host memory, so they are "
        "recomputed for every batch, which is slower; use more GPUs or fewer samples"
    )
    return inputs


def _load_on_cpu(inputs: OnDemand, example: Tensor) -> Tensor | OnDemand:
    """Return the inputs as one tensor if their split is small, and otherwise unchanged.

    A split is small if its raw samples or its preprocessed samples fit in `MAX_CACHE_BYTES`. The
    whole split counts, even if `inputs` selects only some rows. `example` is one of the inputs.
    """
    split = inputs.split
    raw_bytes = sum(images.nbytes for images in split.images)  # one array per source dataset
    if raw_bytes <= MAX_CACHE_BYTES and not split._is_random:
        # Inputs that stay uint8 need only be copied, and copying is faster in small batches. All
        # other inputs are preprocessed in a single call.
        if example.dtype == torch.uint8:
            return _fill_cache(inputs, like=example)
        return preprocess_rows(split, inputs.rows, inputs.prepare)

    # Large raw samples may become small inputs, for example when images are scaled down.
    preprocessed_bytes = example.nbytes * len(split)
    if preprocessed_bytes <= MAX_CACHE_BYTES:
        return _fill_cache(inputs, like=example)
    return inputs


def _fill_cache(inputs: OnDemand, like: Tensor) -> Tensor:
    """Preprocess all inputs, batch by batch, into one tensor on the device of `like`.

    If the GPU runs out of memory, the remaining batches are halved.
    """
    cache = like.new_empty((len(inputs), *like.shape[1:]))
    batch_size = ON_DEMAND_BATCH
    start = 0
    while start < len(inputs):
        batch = slice(start, start + batch_size)
        try:
            cache[batch].copy_(inputs[batch])
        except RuntimeError as error:
            if batch_size == 1 or not machine.is_out_of_memory(error):
                raise
            batch_size //= 2
        else:
            start += batch_size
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
    batch_size = ON_DEMAND_BATCH if isinstance(inputs, OnDemand) else max(1, len(inputs))
    yield from batch_slices(len(inputs), batch_size)


def evaluate(
    learner: Learner,
    payload: Payload,
    inputs: Tensor | OnDemand,
    labels: Tensor,
    keep: Tensor | None = None,
    _own_losses: OwnLosses | None = None,
) -> tuple[Tensor, Tensor]:
    """Evaluate the clients' models on `inputs`; return per-sample scores and mean losses.

    Inputs that are too large to cache are preprocessed and evaluated one batch at a time.
    """
    if _own_losses and "_own_losses" not in signatures.signature(learner.evaluate).parameters:
        _own_losses = None  # A custom learner reports only its mean loss.
    # `keep`, if given, is a (clients, samples, outputs) tensor that receives the logits.
    if isinstance(inputs, Tensor):
        return learner.evaluate(payload, inputs, labels, **_output_arguments(keep, _own_losses))
    num_clients = count_clients(payload)
    all_clients = slice(None)

    def batch_results() -> Iterator[tuple[slice, slice, Tensor, Tensor]]:
        for batch in iter_slices(inputs):
            options = _output_arguments(keep, _own_losses, batch)
            scores, mean_loss = learner.evaluate(payload, inputs[batch], labels[batch], **options)
            yield batch, all_clients, scores, mean_loss * len(labels[batch])

    # `collect_scores` takes (sample slice, client slice, scores, summed losses) for each batch. It
    # joins the scores into one (clients, samples) tensor, and averages the losses over all samples.
    return collect_scores(batch_results(), num_clients, len(labels), inputs.device)


def _output_arguments(
    keep: Tensor | None, own_losses: OwnLosses | None, samples: slice = slice(None)
) -> dict[str, Any]:
    """Return the arguments of `Learner.evaluate` that receive the samples' logits and losses."""
    arguments: dict[str, Any] = {} if keep is None else {"keep": keep[:, samples]}
    if own_losses:
        arguments["_own_losses"] = own_losses.at(samples)
    return arguments
