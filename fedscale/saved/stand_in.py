"""Rebuild a run's model without its training data.

A worker builds its model from a dataset, so it gets one with a few made-up samples. These follow
the run's input format, a dict that describes the shapes, classes and preprocessing of its data.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from fedscale.config import ConfigError, RunConfig
from fedscale.core.payload import ClientStats
from fedscale.data.catalogue import Dataset, Split
from fedscale.data.custom.packing import InputLayout
from fedscale.data.partition.partitioning import Partition
from fedscale.engine.problems import Problem
from fedscale.engine.warm_start.inherited_weights import load_source
from fedscale.engine.worker import ClientWorker
from fedscale.models.base import Weights
from fedscale.models.pretrained.weights import WeightsUnavailableError


def worker_without_data(
    config: RunConfig,
    input_format: Any,
    device: str,
    client_stats: ClientStats,
    loads_pretrained: bool = True,
) -> ClientWorker:
    """Create a worker that rebuilds a run's model without loading the training data.

    The worker builds its `learner` as it does in training, but from a made-up dataset. A caller
    that is about to replace all weights can skip the pretrained ones with `loads_pretrained=False`.
    """
    dataset = _stand_in_dataset(config, input_format)
    model_files = None
    weights: Weights = {}
    try:
        if loads_pretrained:
            model_files = config.backbone.fetch_model_files(config)
            weights = config.backbone.arrays()
    except WeightsUnavailableError as error:
        raise ConfigError(str(error)) from None
    worker = ClientWorker(0, device)
    # A problem is a dataset with pretrained weights. `grey` says that its images are grayscale.
    problem = Problem(dataset, weights, grey=input_format["grey"], model_files=model_files)
    if config.warm_start and loads_pretrained:
        problem = replace(problem, saved_weights=load_source(config.warm_start.path, input_format))
    # `setup` builds `worker.learner`. It needs each client's sample indices, which are all empty.
    no_samples = Partition(indices=[], offsets=np.zeros(config.data.clients + 1))
    worker.setup(config, problem, range(config.data.clients), no_samples, client_stats)
    return worker


def _stand_in_dataset(config: RunConfig, input_format: Any) -> Dataset:
    """Return a dataset in the run's input format, with two made-up samples per domain.

    A domain is one of the source datasets from which a run's data may be combined.
    """
    inputs = [
        _made_up_samples(dtype, shape, input_format) for dtype, shape in input_format["kinds"]
    ]
    count = 2 * len(inputs)
    # If the task's targets are not class labels, "targets" is the shape of one of them.
    targets = None
    if "targets" in input_format and config.task.target_type != "multiclass":
        targets = np.resize([0.0, 1.0], (count, *input_format["targets"])).astype(np.float32)
    domain_of_sample = np.repeat(np.arange(len(inputs)), 2)
    split = Split(
        tuple(inputs), labels=np.zeros(count, np.int64), domains=domain_of_sample, targets=targets
    )
    class_counts = tuple(input_format["classes"])  # the number of classes in each domain
    dataset = Dataset(
        name="samples",
        domains=("",) * len(class_counts),  # The domains need no names.
        classes=class_counts,
        train=split,
        test=split,
        vocabulary=input_format.get("vocabulary", 0),
        preprocessing=input_format.get("preprocessing", ""),
        _kept_range=input_format.get("kept_range"),
        _target_scale=input_format.get("unit"),
    )
    if "mean_image" in input_format:
        dataset = replace(dataset, _mean_image=np.array(input_format["mean_image"], np.float32))
    return dataset


def _made_up_samples(dtype: str, shape: Sequence[int], input_format: Any) -> np.ndarray:
    """Return two samples of a dataset's format that are valid for most models."""
    # If the model has several inputs, a layout lists them and packs them into one array.
    if layout := InputLayout.read(input_format.get("preprocessing", "")):
        inputs = {
            name: _made_up_pair(input_dtype, input_shape)
            for name, input_dtype, input_shape in layout.entries
        }
        return layout.pack(inputs)
    return _made_up_pair(dtype, shape)


def _made_up_pair(dtype: str, shape: Sequence[int]) -> np.ndarray:
    """Return an array of shape (2, *shape) with values that most models accept."""
    if dtype.startswith("f"):  # floating point
        return np.random.default_rng(0).normal(size=(2, *shape)).astype(dtype)
    # Integers are 1, 0, 1, 0, … An input that is a length is thus positive, and a sequence of
    # tokens is never all padding.
    return np.stack([np.resize([1, 0], shape)] * 2).astype(dtype)
