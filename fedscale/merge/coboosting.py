"""Co-Boosting: DENSE with harder images and learnt client weights.

Dai et al. 2024, Enhancing One-Shot Federated Learning Through Data and Ensemble Co-Boosting,
arXiv:2402.15070.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial

import torch
from torch import Tensor

from fedscale import seeds
from fedscale.merge import dense
from fedscale.merge.dense import Params
from fedscale.models.full.cnn import Cnn
from fedscale.tasks.classification import CLASSES

TEMPERATURE = 4.0
PERTURBATION = 8 / 255
"""In units of the network's inputs, which span 2."""

WEIGHT_RATE, DECAY = 0.01, 0.99


def perturbed(
    cnn: Cnn, payload: Params, images: Tensor, weights: Tensor, directions: Tensor
) -> Tensor:
    """Return x + (8/255)·sign(∇_x Σ u·softmax(ens(x)/4)), with u (B, K) one direction per image."""
    x = images.detach().requires_grad_()
    soft = (dense.ensemble(cnn, payload, x, weights) / TEMPERATURE).softmax(1)
    (g,) = torch.autograd.grad((soft * directions).sum(), x)
    return images + PERTURBATION * g.sign()


def reweighted(logits: Tensor, labels: Tensor, weights: Tensor, epoch: int) -> Tensor:
    """Return clip(w − 0.01·0.99^epoch·sign(∇_w CE(Σ_c w_c f_c(x), y)), 0, 1) (C,).

    Args:
        logits: (C, B, K) of the clients, f_c(x).
        labels: (B,) int64.
        weights: (C,), w.
        epoch: from 0.
    """
    w = weights.detach().requires_grad_()
    loss = CLASSES.total(torch.einsum("c,cbk->bk", w, logits), labels) / len(labels)
    (g,) = torch.autograd.grad(loss, w)
    return (weights - WEIGHT_RATE * DECAY**epoch * g.sign()).clamp(0, 1)


def boosted(
    cnn: Cnn,
    payload: Params,
    weights: Tensor,
    images: Tensor,
    labels: Tensor,
    batches: Sequence[Tensor],
    seed: int,
    epoch: int,
) -> tuple[Tensor, Iterator[tuple[Tensor, Tensor]]]:
    """Return the clients' new weights, one step per batch, and the student's lessons by these.

    Weights start equal and sum to 1; nothing keeps that sum, which scales the teacher.
    """
    for rows in batches:
        with torch.no_grad():
            logits = cnn.logits(payload, images[rows])
        weights = reweighted(logits, labels[rows], weights, epoch)
    shown = [images[rows] for rows in batches]
    return weights, _lessons(cnn, payload, weights, shown, seed, epoch)


def _lessons(
    cnn: Cnn, payload: Params, weights: Tensor, batches: list[Tensor], seed: int, epoch: int
) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield perturbed images and the ensemble's logits on them."""
    rng = seeds.stream(seed, "generator", epoch, dense.DIRECTIONS)
    for images in batches:
        u = torch.tensor(rng.uniform(-1, 1, (len(images), cnn.num_classes))).to(images)
        x = perturbed(cnn, payload, images, weights, u)
        with torch.no_grad():
            teacher = dense.ensemble(cnn, payload, x, weights)
        yield x, teacher  # outside: a suspended no_grad holds for whoever asks for the next


distil = partial(dense.distil, boost=boosted, temperature=TEMPERATURE)
