"""Co-Boosting: DENSE with hard synthetic samples and learned ensemble weights.

Dai et al. 2024, Enhancing One-Shot Federated Learning Through Data and Ensemble Co-Boosting,
arXiv:2402.15070.

The server distils an ensemble of the client models into one model on synthetic images. The loop of
that distillation is `dense.distil`. In each server epoch, it calls `boost_ensemble` from this file,
which updates each client model's weight in the ensemble and perturbs the images.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial

import torch
from torch import Tensor

from fedscale.core import seeds
from fedscale.merge import dense
from fedscale.merge.dense import Cnn, Params
from fedscale.tasks.classification import CLASSES

TEMPERATURE = 4.0
"""The softmax temperature of the distillation and of the perturbation."""
PERTURBATION = 8 / 255
"""Size of the adversarial perturbation, for inputs in the range −1 … 1."""

WEIGHT_RATE = 0.01
"""The step size of the ensemble weights in the first server epoch."""
DECAY = 0.99
"""The factor by which that step size decays per epoch."""


def perturb_images(
    cnn: Cnn, payload: Params, images: Tensor, weights: Tensor, directions: Tensor
) -> Tensor:
    """Make synthetic images more diverse with one signed-gradient (FGSM) step of size 8/255.

    The step moves the client ensemble's softened class probabilities along `directions`.

    Args:
        cnn: the architecture of the client models.
        payload: the client models' parameters by name, each with a leading client axis.
        images: a batch of synthetic images.
        weights: (clients,) the weight of each client model in the ensemble.
        directions: (images, classes) a random vector for each image.
    """
    x = images.detach().requires_grad_()
    # `dense.ensemble` returns the weighted mean of the client models' logits, (images, classes).
    probabilities = (dense.ensemble(cnn, payload, x, weights) / TEMPERATURE).softmax(1)
    (gradient,) = torch.autograd.grad((probabilities * directions).sum(), x)
    return images + PERTURBATION * gradient.sign()


def update_ensemble_weights(logits: Tensor, labels: Tensor, weights: Tensor, epoch: int) -> Tensor:
    """Update each client model's weight in the ensemble to lower the ensemble's cross-entropy.

    This takes one signed-gradient step and clips the weights to the range 0 to 1. The ensemble is
    a weighted mean, so the step can only shift weight between the clients.

    Args:
        logits: (clients, images, classes) the client models' outputs.
        labels: the images' labels.
        weights: the current weight of each client model.
        epoch: the server epoch, from 0. The step size is 0.01 · 0.99^epoch.
    """
    w = weights.detach().requires_grad_()
    ensemble_logits = dense.weighted_mean(logits, w)
    loss = CLASSES.total(ensemble_logits, labels) / len(labels)  # `total` sums the cross-entropy.
    (gradient,) = torch.autograd.grad(loss, w)
    updated = (weights - WEIGHT_RATE * DECAY**epoch * gradient.sign()).clamp(0, 1)
    # The gradient of the last positive weight is only a rounding error, which could reduce that
    # weight to 0 and leave the mean undefined.
    return torch.where(updated.any(), updated, weights)


def boost_ensemble(
    cnn: Cnn,
    payload: Params,
    weights: Tensor,
    images: Tensor,
    labels: Tensor,
    batches: Sequence[Tensor],
    *,
    seed: int,
    epoch: int,
) -> tuple[Tensor, Iterator[tuple[Tensor, Tensor]]]:
    """Learn each client model's weight in Co-Boosting's teacher ensemble on synthetic images.

    Return the new weights and the (images, teacher logits) batches for distillation. The teacher is
    the weighted mean of the client models' logits.

    Args:
        cnn: the architecture of the client models.
        payload: the client models' parameters by name, each with a leading client axis.
        weights: (clients,) the current weight of each client model.
        images: all synthetic images so far.
        labels: the classes for which the images were generated.
        batches: the indices in `images` of each mini-batch.
        seed: the run's seed.
        epoch: the server epoch, from 0.
    """
    for indices in batches:
        with torch.no_grad():
            logits = cnn.logits(payload, images[indices])  # (clients, images, classes)
        weights = update_ensemble_weights(logits, labels[indices], weights, epoch)
    image_batches = [images[indices] for indices in batches]
    return weights, _distillation_batches(cnn, payload, weights, image_batches, seed, epoch)


def _distillation_batches(
    cnn: Cnn, payload: Params, weights: Tensor, image_batches: list[Tensor], seed: int, epoch: int
) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield batches of perturbed synthetic images with the teacher ensemble's logits for them."""
    # An epoch has several independent random streams, and `DIRECTIONS` is the ID of this one.
    rng = seeds.stream(seed, "generator", epoch, dense.DIRECTIONS)
    for images in image_batches:
        directions = torch.tensor(rng.uniform(-1, 1, (len(images), cnn.num_classes))).to(images)
        perturbed = perturb_images(cnn, payload, images, weights, directions)
        with torch.no_grad():
            teacher = dense.ensemble(cnn, payload, perturbed, weights)
        yield perturbed, teacher  # Yielding inside no_grad would disable the caller's gradients.


# This is the entry point of Co-Boosting, which returns the distilled model's parameters. When it is
# given `boost`, `dense.distil` also trains its generator to favour hard samples.
distil = partial(dense.distil, boost=boost_ensemble, temperature=TEMPERATURE)
