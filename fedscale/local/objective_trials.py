"""Try the settings `batch_transform` and `loss` on a few training samples before a run starts."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fedscale.core.part import ConfigError
from fedscale.data.custom.packing import InputLayout
from fedscale.data.generators import GLOBAL, fixed_seeds, global_states
from fedscale.local.criterion import Criterion, criterion_of
from fedscale.local.poisson import uses_dp_sgd
from fedscale.local.transformed_batches import (
    TRIAL_BATCH_SIZE,
    BadBatchError,
    has_model_inputs,
    samples_as_tensor,
    transform_of,
)
from fedscale.tasks.base import as_targets

_CPU = torch.device("cpu")
_SEEDS = fixed_seeds(range(8))
_ODD_SIZES = (3, 1)
"""Sizes that the last batch of an epoch may have, and that some transforms reject."""


def check_objective(run: Any, dataset: Any, learner: Any) -> None:
    """Raise a ConfigError unless the run can train with its batch transform and its loss.

    `learner` is None if the model has not been built.
    """
    indices = np.arange(TRIAL_BATCH_SIZE) % len(dataset.train)
    batch = dataset.train.at(indices)
    targets = as_targets(torch.tensor(run.task.targets(batch, dataset)))
    generator = torch.Generator().manual_seed(0)
    logits = torch.randn(len(targets), *run.task.output_shape(dataset), generator=generator)
    with GLOBAL.seeded(0), torch.enable_grad():
        if run.batch_transform is not None:
            targets = _transformed_targets(run, dataset, _inputs(run, dataset, learner), targets)
        if run.loss is not None:
            _check_loss(run, dataset, logits, targets)
        else:
            remedy = "set loss to a criterion that takes the transform's targets"
            with _reported(run.batch_transform, f"the loss of {run.task.as_setting}", remedy):
                run.task.total(logits, targets)


def _inputs(run: Any, dataset: Any, learner: Any) -> Tensor:
    """Return the inputs of a batch, as the transform gets them."""
    setting = run.batch_transform.as_setting
    if InputLayout.read(dataset.preprocessing):
        raise ConfigError(
            f"{setting}: a batch transform takes one tensor of inputs, but the samples have "
            "several; remove the setting, and transform the batches in an fs.Algorithm"
        )
    ((_, sample),) = dataset.train.groups(np.zeros(1, np.int64))
    samples = sample.repeat(TRIAL_BATCH_SIZE, axis=0)
    if has_model_inputs(learner):
        inputs: Tensor = learner.ready(learner.inputs(samples)).cpu()
        return inputs
    if len({array.shape[1:] for array in dataset.train.images}) > 1:
        raise ConfigError(
            f"{setting}: the model embeds its images after the transform, but their sizes differ; "
            "resize them with data.image_size"
        )
    return samples_as_tensor(samples)


def _transformed_targets(run: Any, dataset: Any, x: Tensor, y: Tensor) -> Tensor:
    """Check the batch transform, and return its targets for the batch `(x, y)`."""
    component = run.batch_transform
    if x.is_floating_point():  # Mixing equal samples would hide an unseeded draw.
        x = x * torch.linspace(0.5, 1, len(x)).view(-1, *[1] * (x.ndim - 1))

    def draws(size: int) -> tuple[Tensor, Tensor]:
        batches = [(x[:size].clone(), y[:size].clone()) for _ in _SEEDS]
        return transform_of(run, dataset, _CPU).apply(batches, _SEEDS)

    remedy = "it must take (inputs, targets) or a list of such pairs, and return (inputs, targets)"
    with _reported(component, f"the transform of inputs {tuple(x.shape)}", remedy):
        first = draws(len(x))
        second = draws(len(x))
    if not all(map(torch.equal, first, second)):
        raise ConfigError(
            f"{component.as_setting}: the transform does not follow any seed, so no run could be "
            "repeated; draw from torch, numpy.random or random"
        )
    remedy = "let it accept any batch size, or set local.drop_last=true"
    for size in () if run.local.drop_last else _ODD_SIZES:
        with _reported(component, f"the transform of a last batch of size {size}", remedy):
            draws(size)
    _, targets = first
    return targets[: len(y)]


def _check_loss(run: Any, dataset: Any, logits: Tensor, targets: Tensor) -> None:
    setting = run.loss.as_setting
    shapes = f"outputs {tuple(logits.shape)} and targets {tuple(targets.shape)}"
    remedy = "it must take (outputs, targets) of these shapes, and return a tensor"
    logits.requires_grad_()
    with _reported(run.loss, f"the loss of {shapes}", remedy):
        criterion = criterion_of(run, dataset, _CPU)
        assert criterion is not None
        states = global_states()
        first = criterion(logits.clone(), targets.clone())
        second = criterion(logits.clone(), targets.clone())
    if problem := _loss_problem(criterion, first, second, has_drawn=global_states() != states):
        raise ConfigError(f"{setting}: {problem}")
    if uses_dp_sgd(run) and not criterion.is_sample_mean:
        raise ConfigError(
            f"{run.privacy.as_setting}: {setting} may couple samples or use label counts; use "
            "nn.CrossEntropyLoss, BCEWithLogitsLoss, MSELoss, L1Loss, SmoothL1Loss or HuberLoss, "
            "with the default weights, ignore_index and reduction"
        )


def _loss_problem(criterion: Criterion, first: Tensor, second: Tensor, has_drawn: bool) -> str:
    """Return why a criterion cannot train clients, given two losses of one batch, or ""."""
    function = criterion.function
    parameters = function.parameters() if isinstance(function, nn.Module) else ()
    if any(parameter.requires_grad for parameter in parameters):
        return "the criterion has parameters, which no client would train; move them into the model"
    if not first.requires_grad:
        return "the loss has no gradient; compute it from the outputs without detaching them"
    if has_drawn or not torch.allclose(first, second, rtol=0, atol=0, equal_nan=True):
        return (
            "the criterion draws random numbers or keeps a state, which all clients would share; "
            "write it as the client_loss of an fs.Algorithm"
        )
    return ""


@contextmanager
def _reported(component: Any, subject: str, remedy: str) -> Iterator[None]:
    """Turn an error in the user's code into a one-line ConfigError."""
    try:
        yield
    except BadBatchError as error:
        raise ConfigError(f"{component.as_setting}: {error}") from None
    except Exception as error:
        cause = f"{type(error).__name__}: {error}".splitlines()[0]
        raise ConfigError(f"{component.as_setting}: {subject} fails ({cause}); {remedy}") from None
