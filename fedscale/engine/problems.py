"""Load a run's dataset and pretrained weights, partition the data, and check that it is usable.

A `Problem` holds the read-only inputs that runs with the same dataset and model (backbone) share. A
shift changes the distribution of some clients' data, for example by label noise. Transforms are the
components for privacy, compression and attacks; an attack may poison the training data. Unseen
clients never train and are only evaluated. Only a custom component has an `origin`.
"""

from __future__ import annotations

import weakref
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np

from fedscale.config import ConfigError, RunConfig
from fedscale.data import _client_splits, catalogue, partitioning
from fedscale.data.catalogue import Dataset, Split
from fedscale.data.custom import loading
from fedscale.engine._public_data import load_public_dataset
from fedscale.lazy import with_float32_default
from fedscale.models._saved_weights import SavedWeights
from fedscale.models.problem import Problem
from fedscale.payload import ClientStats
from fedscale.records import files
from fedscale.updates._transform import active_transforms, is_faulty, transforms

EVALUATED_CLIENTS = 1000
"""The size of the evaluated sample of clients unless `data.eval_clients` is set."""


class _CachedPartition(NamedTuple):
    """A partition, the settings that produced it, and its (clients, classes) label counts."""

    settings: tuple[Any, ...]
    parts: partitioning.Partition
    label_counts: np.ndarray


_partitions: dict[int, _CachedPartition] = {}
"""The last partition of each training set, by the set's `id`."""
_grey_datasets: dict[tuple[Any, ...], bool] = {}
"""By `problem_key`: whether all images are grayscale."""


def load_problem(run: RunConfig, saved_weights: tuple[SavedWeights, ...] = ()) -> Problem:
    """Load a run's data and backbone weights, and those of a warm start unless they are given.

    Raises:
        ConfigError: the data or weights are unavailable, or unsuitable for the task.
    """
    from fedscale.models.registry import UnknownModelError
    from fedscale.models.weights import WeightsUnavailableError

    try:
        dataset = run.data.load()
        model_files = run.backbone.fetch_model_files(run)
        weights = run.backbone.arrays()
    except (catalogue.DataUnavailableError, WeightsUnavailableError, UnknownModelError) as error:
        raise ConfigError(str(error)) from None
    try:
        # The backbone converts the samples to the form that it needs, for example by tokenizing.
        dataset, note = run.backbone.read(run, dataset)
        run.task.check_data(dataset)
    except WeightsUnavailableError as error:
        raise ConfigError(str(error)) from None
    except ValueError as error:
        raise ConfigError(f"data.name={run.data.name}: {error}") from None
    if note and run.data.dataset_metadata:
        loading.report_once(run.data.name, run.data.dataset_metadata, note)
    grey = _is_grey(run, dataset)
    public = load_public_dataset(run, dataset, grey)
    if run.warm_start and not saved_weights:
        saved_weights = run.warm_start._load()
    return Problem(dataset, weights, grey, model_files, public, saved_weights)


def _is_grey(run: RunConfig, dataset: catalogue.Dataset) -> bool:
    """Return whether all images are grayscale. Data with a content hash is scanned only once."""
    # Only built-in data with a content hash can be recognized by `problem_key`.
    if not run.data.sha256 or run.data.origin:
        return dataset.train.grey and dataset.test.grey
    key = problem_key(run)
    if key not in _grey_datasets:
        _grey_datasets[key] = dataset.train.grey and dataset.test.grey
    return _grey_datasets[key]


def public_samples(run: RunConfig, problem: Problem) -> tuple[Split, np.ndarray] | None:
    """Return the split that holds the public data and its rows in that split, or None."""
    if problem.public is not None:
        return problem.public, np.arange(len(problem.public))
    if not run.data.client_splits.public_size:
        return None
    train = problem.dataset.train
    return train, _client_splits.public_rows(run.data, train, run.seed)


def shifted_problem(
    run: RunConfig, problem: Problem, parts: partitioning.Partition, round: int = 1
) -> Problem:
    """Return the problem with the clients' distribution shifts and the poisoning of `round`."""
    dataset = _client_splits.shift_training_set(run.data, problem.dataset, parts, run.seed)
    active = active_transforms(run, round)
    if len(parts.indices):  # The partition is empty when a saved model is loaded without its data.
        for transform in active:
            dataset = transform._change_samples(run, dataset, parts)
    return problem if dataset is problem.dataset else replace(problem, dataset=dataset)


def describe_dataset(run: RunConfig, problem: Problem) -> dict[str, Any]:
    """Return the dataset metadata that is needed to rebuild a model without the data."""
    data = problem.dataset
    description: dict[str, Any] = {
        "classes": list(data.classes),
        "names": list(data.class_names),
        "kinds": [[str(array.dtype), list(array.shape[1:])] for array in data.train.images],
    }
    if data.vocabulary:
        description["vocabulary"] = data.vocabulary
    if data.train.targets is not None:
        description["unit"] = run.task.unit(data)
        description["targets"] = list(data.train.targets.shape[1:])
    if data._mean_image is not None:
        description["mean_image"] = data._mean_image.tolist()
    description["grey"] = problem.grey
    description["black_white"] = list(data.black_white)
    description["preprocessing"] = data.preprocessing
    description["side"] = run.data.read_options.side
    if data.train.scale is not None:
        description["scale"] = data.train.scale.written()
    return description


def problem_key(run: RunConfig) -> tuple[Any, ...]:
    """Return a cache key that is equal for runs with the same dataset and pretrained weights."""
    data = run.data
    backbone = run.backbone
    # The data and the weights are identified by their hash if they have one, and otherwise by name.
    weights = getattr(backbone, "sha256", "") or getattr(backbone, "weights", "")
    public = (data.client_splits.public_dataset, data.public_sha256)
    # Only a shift of the test samples changes the loaded data, and label noise never does.
    shift: object = 0
    if data.client_shift.changes_test_samples:
        shift = data.client_shift._replace(label_noise=0)
    return (
        data.sha256 or data.name,
        data.read_options,
        data.scale,
        public,
        shift,
        data.train_size,
        data.test_size,
        data._global_validation,  # the fraction of the training set that replaces the test set
        data.client_splits.test_client,
        backbone.display_name,
        run.code("backbone"),  # This identifies a custom component's source code.
        weights,
        run.warm_start.sha256 if run.warm_start else "",
        *backbone.reading_key(run),  # the settings with which it converts, e.g. tokenizes, the data
    )


def learner_key(run: RunConfig, precision: str) -> tuple[Any, ...]:
    """Return a cache key that is equal for runs that can reuse the same built model."""
    codes = (run.code("backbone"), run.code("task"))
    return problem_key(run), run.backbone.learner_key(run), run.task, *codes, precision


def precomputes_features(run: RunConfig) -> bool:
    """Return whether preprocessing extracts features with a frozen backbone.

    In such runs, preprocessing a sample costs more than training on it.
    """
    return run.backbone.frozen and not (run.prompts and run.prompts.count)


def evaluated_clients(run: RunConfig) -> np.ndarray:
    """Return the sorted IDs of the honest clients that get metrics in every evaluation."""
    size = run.data.eval_clients or EVALUATED_CLIENTS
    honest = np.flatnonzero(~is_faulty(run, np.arange(run.data.clients)))
    if size >= len(honest):
        return honest
    return np.sort(run.stream("evaluation_clients").choice(honest, size, replace=False))


def unseen_clients(run: RunConfig) -> np.ndarray:
    """Return the IDs of the unseen clients that are scored; they follow those that train."""
    count = run.data.client_splits.unseen_clients
    size = min(run.data.eval_clients or EVALUATED_CLIENTS, count)
    # The 1 selects another random stream than that of `evaluated_clients`.
    chosen = run.stream("evaluation_clients", 1).choice(count, size, replace=False)
    return run.data.clients + np.sort(chosen)


def partition_data(run: RunConfig, dataset: Dataset) -> tuple[partitioning.Partition, ClientStats]:
    """Return the partition of the training data and each client's sample and label counts.

    The last partition of a dataset is cached, because validation and training both need it.
    """
    train = dataset.train
    validation_fraction = run.early_stopping.fraction if run.early_stopping else 0.0
    settings = (run.data, run.code("data"), run.seed, validation_fraction)
    cached = _partitions.get(id(train))
    if cached is None:  # Once the training set is freed, another one may get its `id`.
        weakref.finalize(train, _partitions.pop, id(train), None)
    if cached is None or cached.settings != settings:
        parts = _client_splits.partition_clients(run.data, train, run.seed, validation_fraction)
        shifted = _client_splits.shift_training_set(run.data, dataset, parts, run.seed).train
        label_counts = partitioning.count_labels(shifted.labels, parts, dataset.num_classes)
        _partitions[id(train)] = _CachedPartition(settings, parts, label_counts)
    _, parts, label_counts = _partitions[id(train)]
    return parts, {"samples": parts.sizes.copy(), "labels": label_counts.copy()}


def check_partition(run: RunConfig, dataset: Dataset) -> None:
    """Validate the partition and the clients' label counts before any worker starts.

    Raises:
        ConfigError: the data cannot be partitioned, or a component rejects the partition.
    """
    try:
        parts, client_stats = partition_data(run, dataset)
        _client_splits.check_evaluated(run.data, parts, evaluated_clients(run))
        if run.early_stopping:
            _client_splits.check_validated(parts, evaluated_clients(run))
        for transform in transforms(run):
            transform._check_samples(run, dataset, parts)
        for part in run.parts:
            part.check_labels(run, client_stats["labels"])
            part._warnings(run, dataset)  # Only its errors matter here.
    except ValueError as error:
        raise ConfigError(str(error)) from None
    except Exception as error:
        if run.data.origin is None:
            raise
        from fedscale.config.user_errors import wrap_component_error

        raise wrap_component_error(run.data, error) from None


@with_float32_default
def check_data(run: RunConfig, problem: Problem) -> Any:
    """Check that the model and the evaluation metric accept the data before workers start.

    Return what the backbone's check returned.

    Raises:
        ConfigError: either one fails; for custom code, the message names the file and line.
    """
    from fedscale.config.user_errors import locate_user_error, wrap_component_error

    # The backbone's check may return the model that it has built (`learner`), for the run to reuse.
    on_cpu = run.model_copy(update={"precision": precision_of(run, "cpu")})
    try:
        learner = run.backbone.check_data(on_cpu, problem)
    except ValueError as error:
        cause = error.__cause__ or error
        detail = locate_user_error(cause)
        if not detail and cause is not error:
            detail = files.describe_error(cause)
        raise ConfigError(f"{error}: {detail}" if detail else str(error)) from None
    if run.metric is not None:
        labels, logits = _example_predictions(run, problem.dataset)
        try:
            run.metric.numbers(labels, logits)
        except Exception as error:
            raise wrap_component_error(run.metric, error) from None
    return learner


def _example_predictions(run: RunConfig, dataset: Dataset) -> tuple[np.ndarray, np.ndarray]:
    """Return test labels and made-up outputs, which predict the label of the preceding sample."""
    if dataset.test.targets is not None:  # The task has other targets than one class per sample.
        targets = run.task.in_unit(run.task.targets(dataset.test, dataset), run.task.unit(dataset))
        return targets, np.roll(targets, 1, axis=0).reshape(len(targets), -1)
    labels = dataset.test.labels
    size = run.data.eval_size
    if 0 < size < len(labels):  # A sample of the test set may lack some classes.
        labels = run.stream("evaluation", 1).choice(labels, size, replace=False)
    # The logits are 3 and -1, so that a metric cannot take them for probabilities.
    logits_by_class = 4 * np.eye(dataset.num_classes, dtype=np.float32) - 1
    return labels, logits_by_class[np.roll(labels, 1)]


def precision_of(run: RunConfig, device: str) -> str:
    """Return the precision, "float32", "tf32" or "bfloat16", of the run on `device`.

    `precision=auto` means float32 except for prompt tuning and for LoRA on language models, because
    small models gain nothing from bfloat16.
    """
    is_large = run.prompts or (run.backbone.texts and "lora" in run.backbone.offers)
    if run.precision == "auto" and not is_large:
        return resolve_precision("float32", device)
    return resolve_precision(run.precision, device)


def resolve_precision(precision: str, device: str) -> str:
    """Resolve `precision="auto"` to "bfloat16" if the device supports it natively, else "float32".

    "tf32" also becomes "float32" on a device that lacks it. Other values are returned unchanged.
    """
    import torch

    from fedscale.models.prompted.fast import has_native_bfloat16

    if precision not in ("auto", "tf32"):
        return precision
    is_gpu = device.startswith("cuda")
    gpu_has_bfloat16 = is_gpu and torch.cuda.is_bf16_supported(including_emulation=False)
    if precision == "tf32":  # GPUs have had TF32 for as long as native bfloat16.
        return "tf32" if gpu_has_bfloat16 else "float32"
    has_bfloat16 = gpu_has_bfloat16 if is_gpu else has_native_bfloat16()
    return "bfloat16" if has_bfloat16 else "float32"
