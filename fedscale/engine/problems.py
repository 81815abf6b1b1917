"""Load a run's dataset and pretrained weights, partition the data, and check that it is usable.

`load_problem` returns a `Problem`: the read-only inputs that runs with the same dataset and model
(backbone) share. `problem_key` tells which runs these are. `partition_data` divides the training
set among the clients, and the `check_*` functions find errors before any worker starts.
"""

from __future__ import annotations

import weakref
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np

from fedscale.config import ConfigError, RunConfig
from fedscale.config.exits import exit_as_error
from fedscale.core import privacy_key
from fedscale.core.lazy import with_float32_default
from fedscale.core.payload import ClientStats
from fedscale.data import catalogue, image_hashes
from fedscale.data.catalogue import Dataset, Split
from fedscale.data.checks import image_range
from fedscale.data.custom import loading
from fedscale.data.custom.lazy_samples import UnreadableSampleError
from fedscale.data.format_statistics import PUBLIC, shared_statistics
from fedscale.data.partition import client_splits, partitioning
from fedscale.data.sampling import EPOCH_LENGTH
from fedscale.data.saved_format import InputFormat, check_target_scale, conform, without_outputs
from fedscale.engine import client_fit
from fedscale.engine.public_data import load_public_dataset
from fedscale.engine.warm_start.inherited_weights import (
    for_seed,
    load_source,
    with_inherited_weights,
    with_sources,
)
from fedscale.models.problem import Problem
from fedscale.models.saved_weights import SavedWeights
from fedscale.store.history.images import ImageSettings
from fedscale.store.io import files
from fedscale.tasks.regression import Regression
from fedscale.updates.transform import active_transforms, is_faulty, transforms

EVALUATED_CLIENTS = 1000
"""The size of the evaluated sample of clients unless `data.eval_clients` is set."""


class _CachedPartition(NamedTuple):
    """A partition, the settings that produced it, and its (clients, classes) label counts."""

    settings: tuple[Any, ...]
    partition: partitioning.Partition
    label_counts: np.ndarray


_partitions: dict[int, _CachedPartition] = {}
"""The last partition of each training set, by the set's `id`."""
_grey_datasets: dict[tuple[Any, ...], bool] = {}
"""Whether all images of a dataset are grayscale, by the `problem_key` of the run that loaded it."""


@exit_as_error(ConfigError)
def load_problem(
    run: RunConfig,
    saved_weights: tuple[SavedWeights, ...] = (),
    input_format: InputFormat | None = None,
) -> Problem:
    """Load a run's data and the pretrained weights of its backbone.

    A warm start also needs the saved weights of an earlier run. They are loaded too, unless the
    caller passes them as `saved_weights`. The data is then preprocessed like that of the saved run.
    A finished warm start passes its own `input_format`, and needs only weights that it has frozen.

    Raises:
        ConfigError: the data, weights or privacy key are unavailable, or unsuitable for the task.
    """
    problem = _load_data_and_weights(run, saved_weights, input_format)
    problem = replace(problem, dataset=client_fit.with_fitted_targets(run, problem.dataset))
    is_finished = input_format is not None
    if is_finished or not (run.privacy and run.privacy.sha256):
        return problem
    return replace(problem, privacy_key=privacy_key.load_matching(run.privacy.sha256))


def _load_data_and_weights(
    run: RunConfig, saved_weights: tuple[SavedWeights, ...], input_format: InputFormat | None
) -> Problem:
    if not run.warm_start:
        return _load_in_format(run, {})
    if input_format:
        source = load_source(run.warm_start.path, input_format)
        return replace(_load_in_format(run, input_format), saved_weights=source)
    if not saved_weights:
        test_client = run.data.client_splits.test_client
        fold = run.data._fold.fold if run.data._fold.folds else None
        saved_weights = with_sources(run.warm_start._load(test_client, fold))
    saved_format = saved_weights[0].input_format
    if run.warm_start.head == "new":
        saved_format = without_outputs(saved_format)
    problem = replace(_load_in_format(run, saved_format), saved_weights=saved_weights)
    if type(run.task).unit is not Regression.unit:
        return problem
    saved_label = saved_weights[0].settings.get("data.label", "")
    dataset, texts = check_target_scale(problem.dataset, run.data.label, saved_label)
    return replace(problem, dataset=dataset, format_warnings=(*problem.format_warnings, *texts))


def _load_in_format(run: RunConfig, input_format: InputFormat) -> Problem:
    """Load a run's problem in the input format of a saved model, unless that format is empty."""
    from fedscale.models.pretrained.registry import UnknownModelError
    from fedscale.models.pretrained.weights import WeightsUnavailableError

    try:
        dataset = run.data.load()
        dataset._check_readable()
        # A language model has `model_files`, and other pretrained models have arrays of `weights`.
        model_files = run.backbone.fetch_model_files(run)
        weights = run.backbone.arrays()
    except (catalogue.DataUnavailableError, WeightsUnavailableError, UnknownModelError) as error:
        raise ConfigError(str(error)) from None
    except UnreadableSampleError as error:
        raise ConfigError(f"data: {error}") from None
    try:
        dataset = client_fit.with_fitted_inputs(run, dataset)
        # The backbone converts the samples to the form that it needs, for example by tokenizing.
        # `note` is a message about this conversion for the user, or "".
        dataset, note = run.backbone.read(run, dataset)
        dataset, format_warnings = conform(run.data, dataset, input_format)
        run.task.check_data(dataset)
    except WeightsUnavailableError as error:
        raise ConfigError(str(error)) from None
    except ValueError as error:
        raise ConfigError(f"data.name={run.data.name}: {error}") from None
    # Custom and synthetic datasets have metadata, by which the note is logged once per dataset.
    if note and run.data.dataset_metadata:
        loading.report_once(run.data.name, run.data.dataset_metadata, note)
    image_range.report_rescaling(run, dataset)
    grey = input_format.get("grey", True) and _is_grey(run, dataset)
    public = load_public_dataset(run, dataset, grey)
    data = run.data
    images = ImageSettings(data.name, data.train_size, data.test_size, data.client_splits.public)
    dataset = replace(dataset, _images_sha256=image_hashes.of_run(images))
    problem = Problem(dataset, weights, grey, model_files, public, (), tuple(format_warnings))
    return run.backbone._in_class_order(problem)


def _is_grey(run: RunConfig, dataset: catalogue.Dataset) -> bool:
    """Return whether all images are grayscale. Data with a content hash is scanned only once."""
    # `problem_key` identifies the samples only if they have a content hash and a built-in class
    # loads them. `origin` is the source of a user's class, and is None for a built-in one.
    is_identifiable = run.data.sha256 and not run.data.origin
    if not is_identifiable:
        return dataset.train.grey and dataset.test.grey
    key = problem_key(run)
    if key not in _grey_datasets:
        _grey_datasets[key] = dataset.train.grey and dataset.test.grey
    return _grey_datasets[key]


def public_samples(run: RunConfig, problem: Problem) -> tuple[Split, np.ndarray] | None:
    """Return the split that holds the public samples and their indices in it, or None without any.

    Public samples belong to no client. They are another dataset, or a part of the training set.
    """
    if problem.public is not None:
        return problem.public, np.arange(len(problem.public))
    if not run.data.client_splits.public_size:
        return None
    train = problem.dataset.train
    return train, client_splits.public_rows(run.data, train, run.seed)


def shifted_problem(
    run: RunConfig, problem: Problem, parts: partitioning.Partition, round: int = 1
) -> Problem:
    """Return the problem with the training set as the clients see it in `round`.

    `parts` is the partition of the training set among the clients.
    """
    # A shift changes the distribution of some clients' data, for example by label noise.
    dataset = client_splits.shift_training_set(run.data, problem.dataset, parts, run.seed)
    # Transforms are the components for privacy, compression and attacks. An attack that is active
    # in this round may poison the samples.
    active = active_transforms(run, round)
    if len(parts.indices):  # The partition is empty when a saved model is loaded without its data.
        for transform in active:
            dataset = transform._change_samples(run, dataset, parts)
    return problem if dataset is problem.dataset else replace(problem, dataset=dataset)


def describe_dataset(run: RunConfig, problem: Problem) -> dict[str, Any]:
    """Return the dataset metadata that is needed to rebuild a model without the data."""
    dataset = problem.dataset
    # A dataset may combine several source datasets. For each of them, `classes` has the number of
    # classes, and `images` has an array of samples, which may also be features or tokens.
    description: dict[str, Any] = {
        "classes": list(dataset.classes),
        "names": list(dataset.class_names),
        "kinds": [[str(array.dtype), list(array.shape[1:])] for array in dataset.train.images],
    }
    if dataset.vocabulary:  # This is the vocabulary size of tokenized text.
        description["vocabulary"] = dataset.vocabulary
    if dataset.train.targets is not None:  # The task is, for example, regression.
        # The unit has the statistics that scale the targets, such as their mean and deviation.
        description["unit"] = run.task.unit(dataset)
        description["targets"] = list(dataset.train.targets.shape[1:])
    if dataset._mean_image is not None:  # With `data.scale=center`, models subtract this image.
        description["mean_image"] = dataset._mean_image.tolist()
    if dataset._kept_range:  # With `data.scale=keep`, models get images in this range.
        description["kept_range"] = list(dataset._kept_range)
    description["grey"] = problem.grey
    description["black_white"] = list(dataset.black_white)  # raw pixel values of black and white
    description["preprocessing"] = dataset.preprocessing  # how custom raw samples were encoded
    description["side"] = run.data.read_options.side  # the size to which images were resized
    if dataset.train.scale is not None:  # the means and deviations that standardize features
        description["scale"] = dataset.train.scale.written()
    if run.privacy and problem.saved_weights:
        source = for_seed(problem.saved_weights, run.seed)
        # A private run's results folder has the statistics that its model file would lack.
        if not (source.folder and "privacy.name" in source.settings):
            description[PUBLIC] = shared_statistics(description, source.input_format)
    return description


def problem_key(run: RunConfig) -> tuple[Any, ...]:
    """Return a cache key that is equal for runs with the same dataset and pretrained weights."""
    data = run.data
    backbone = run.backbone
    # The data and the weights are identified by their hash if they have one, and otherwise by name.
    weights_key = getattr(backbone, "sha256", "") or getattr(backbone, "weights", "")
    public_data_key = (data.client_splits.public_dataset, data.public_sha256)
    # A shift is part of the key only if it also changes the test samples, as a rotation does. Label
    # noise changes only training samples, after they are loaded, so it is always left out.
    test_shift: object = 0  # 0 stands for no such shift.
    if data.client_shift.changes_test_samples:
        test_shift = data.client_shift._replace(label_noise=0)
    return (
        data.sha256 or data.name,
        data.read_options,
        data.split_sha256,
        client_fit.cache_key(run),
        data._fold,
        data.scale,
        public_data_key,
        test_shift,
        data.train_size,
        data.test_size,
        data._global_validation,  # the fraction of the training set that replaces the test set
        data.client_splits.test_client,  # the clients of the dataset that never train
        backbone.display_name,
        run.code("backbone"),  # This identifies a custom component's source code.
        weights_key,
        run.warm_start.sha256 if run.warm_start else "",
        run.warm_start is not None and run.warm_start.head == "new",
        run.privacy.sha256 if run.privacy else "",
        *backbone.reading_key(run),  # the settings of its conversion of the data, as by a tokenizer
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
    """Return the sorted IDs of the clients that get metrics in every evaluation.

    They are a fixed random sample of the honest clients, which are those that no attack controls.
    """
    size = run.data.eval_clients or EVALUATED_CLIENTS
    honest_ids = np.flatnonzero(~is_faulty(run, np.arange(run.data.clients)))
    if size >= len(honest_ids):
        return honest_ids
    return np.sort(run.stream("evaluation_clients").choice(honest_ids, size, replace=False))


def unseen_clients(run: RunConfig) -> np.ndarray:
    """Return the IDs of the unseen clients that are evaluated.

    Unseen clients never train. Their IDs start after those of the `run.data.clients` others.
    """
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
    if cached is None:
        # The entry must be removed when the training set is freed, since another may get its `id`.
        weakref.finalize(train, _partitions.pop, id(train), None)
    if cached is None or cached.settings != settings:
        partition = client_splits.partition_clients(run.data, train, run.seed, validation_fraction)
        # A shift may change labels, so they are counted after it.
        shifted = client_splits.shift_training_set(run.data, dataset, partition, run.seed).train
        label_counts = partitioning.count_labels(shifted.labels, partition, dataset.num_classes)
        cached = _CachedPartition(settings, partition, label_counts)
        _partitions[id(train)] = cached
    client_stats = {"samples": cached.partition.sizes.copy(), "labels": cached.label_counts.copy()}
    if train._sampling is not None:
        lengths = [train._sampling[rows].epoch_length for rows in cached.partition]
        client_stats[EPOCH_LENGTH] = np.array(lengths, np.int64)
    return cached.partition, client_stats


@exit_as_error(ConfigError)
def check_partition(run: RunConfig, dataset: Dataset) -> None:
    """Validate the partition and the clients' label counts before any worker starts.

    Raises:
        ConfigError: the data cannot be partitioned, or a component rejects the partition.
    """
    try:
        partition, client_stats = partition_data(run, dataset)
        # If clients hold out test or validation samples, at least one evaluated client needs some.
        client_splits.check_evaluated(run.data, partition, evaluated_clients(run))
        if run.early_stopping:
            client_splits.check_validated(partition, evaluated_clients(run))
        for transform in transforms(run):
            transform._check_samples(run, dataset, partition)
        for component in run.parts:
            component.check_labels(run, client_stats["labels"])
            # The warnings are discarded. The call only reveals errors that computing them raises.
            component._warnings(run, dataset)
    except ValueError as error:
        raise ConfigError(str(error)) from None
    except Exception as error:
        # Any other error is attributed to the user's data class, if the run has one.
        if run.data.origin is None:
            raise
        from fedscale.config.user_errors import wrap_component_error

        raise wrap_component_error(run.data, error) from None


@with_float32_default
def check_data(run: RunConfig, problem: Problem) -> Any:
    """Check that the model and the evaluation metric accept the data before workers start.

    The backbone's check may return the model that it has built (the learner). This function passes
    that result on, so that the run can reuse the model.

    Raises:
        ConfigError: either one fails; for custom code, the message names the file and line.
    """
    from fedscale.config.user_errors import wrap_component_error

    on_cpu = run.model_copy(update={"precision": precision_of(run, "cpu")})
    try:
        learner = run.backbone.check_data(on_cpu, with_inherited_weights(run, problem))
    except ValueError as error:
        raise ConfigError(_message_with_cause(error)) from None
    if run.metric is not None:  # The metric is tried on made-up predictions.
        labels, logits = _example_predictions(run, problem.dataset)
        try:
            run.metric._for_classes(problem.dataset.class_names).numbers(labels, logits)
        except Exception as error:
            raise wrap_component_error(run.metric, error) from None
    return learner


def _message_with_cause(error: ValueError) -> str:
    """Return an error's message, followed by its location in the user's code or by its cause."""
    from fedscale.config.user_errors import locate_user_error

    cause = error.__cause__ or error
    # The result has the form "FILE:LINE: CAUSE", and is "" if no code of the user was involved.
    if located := locate_user_error(cause):
        return f"{error}: {located}"
    if cause is not error:
        return f"{error}: {files.describe_error(cause)}"
    return str(error)


def _example_predictions(run: RunConfig, dataset: Dataset) -> tuple[np.ndarray, np.ndarray]:
    """Return test labels and made-up model outputs for them.

    The output for each sample predicts the label of the sample before it (`np.roll`), so that the
    predictions are valid but in general not all correct.
    """
    if dataset.test.targets is not None:  # The task has other targets than one class per sample.
        # Models train on scaled targets, and `in_unit` converts these back to their original scale.
        scaled_targets = run.task.targets(dataset.test, dataset)
        targets = run.task.in_unit(scaled_targets, run.task.unit(dataset))
        return targets, np.roll(targets, 1, axis=0).reshape(len(targets), -1)
    labels = dataset.test.labels
    size = run.data.eval_size
    # If the run evaluates on samples of the test set, the metric must cope with missing classes.
    if 0 < size < len(labels):
        labels = run.stream("evaluation", 1).choice(labels, size, replace=False)
    # Row k has the logit 3 for class k and -1 for the others. With these values, a metric cannot
    # take the logits for probabilities.
    logits_by_class = 4 * np.eye(dataset.num_classes, dtype=np.float32) - 1
    return labels, logits_by_class[np.roll(labels, 1)]


def precision_of(run: RunConfig, device: str) -> str:
    """Return the precision, "float32", "tf32" or "bfloat16", of the run on `device`.

    `precision=auto` means float32 except for prompt tuning and for LoRA on language models, because
    small models gain nothing from bfloat16.
    """
    # A backbone with `texts` is a language model, and `offers` lists the features that it has.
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
    if precision == "tf32":  # The GPUs with native bfloat16 are also those with TF32.
        return "tf32" if gpu_has_bfloat16 else "float32"
    # `has_native_bfloat16` tests the CPU.
    has_bfloat16 = gpu_has_bfloat16 if is_gpu else has_native_bfloat16()
    return "bfloat16" if has_bfloat16 else "float32"
