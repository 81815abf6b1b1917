"""Fit Gaussian mixtures to client features and train a classifier on their samples (FedPFT).

Beitollahi et al. 2024, "Parametric feature transfer: one-shot federated learning with foundation
models", arXiv:2402.01862.

In shapes, K is the number of classes, J the number of mixture components, and d the number of
features. A component's mass is its mixture weight π times the class size n_c.
"""

from __future__ import annotations

import logging
import warnings

import numpy as np
import torch
import torch.nn.functional as F
from numpy.typing import NDArray
from torch import Tensor

from fedscale.core import seeds
from fedscale.heads.warnings import run_warnings
from fedscale.local.optimizers import SGD

_log = logging.getLogger(__name__)

COMPONENTS = 10
CLASS_SIZE_CUTOFF = 10
"""A client sends a mixture only for classes with more than this many samples."""

LEARNING_RATE = 0.01
MOMENTUM = 0.9
BATCH = 128
EPOCHS = 50

# Random stream IDs. They replace the round number, because the method has only one round.
FIT = 0
SAMPLE = 1
TRAIN = 2

Mixtures = NDArray[np.float64]
"""(K, J, 2d + 1) per client: for every class and component its mass n_c·π, mean, variances."""

_RESCALE = "scale the inputs down or, with a frozen transformer, use head.normalise=True"


def fit(
    h: Tensor | NDArray[np.floating],
    y: Tensor | NDArray[np.integer],
    num_classes: int,
    *,
    seed: int,
    client: int,
) -> Mixtures:
    """Fit a 10-component diagonal Gaussian mixture to one client's features of each class.

    The result depends on the seed, the client and the samples, but not on the thread count.

    Args:
        h: (N, d) features within the float32 range.
        y: (N,) integer labels in 0 … K−1.
        num_classes: The number of classes K.
        seed: The run's seed.
        client: The client's ID.

    Returns:
        A (K, 10, 2d + 1) array. Each component has its weight times the class size, d means and d
        variances. Classes with at most 10 samples are all zeros.

    Raises:
        ValueError: The features are not finite or are too large to fit.
    """
    from sklearn.exceptions import ConvergenceWarning
    from sklearn.mixture import GaussianMixture
    from threadpoolctl import threadpool_limits  # type: ignore[import-untyped]

    h = torch.as_tensor(h)
    y = torch.as_tensor(y)
    # A comparison with NaN is false.
    if not bool((h.double().abs() <= torch.finfo(torch.float32).max).all()):
        raise ValueError(
            f"FedPFT cannot fit a Gaussian mixture for client {client}, because features must be "
            "finite and within float32's range; check the data for missing or extreme values"
        )
    features = h.detach().cpu().double().numpy()
    labels = y.cpu().long().numpy()
    d = features.shape[1]
    mixtures = np.zeros((num_classes, COMPONENTS, 2 * d + 1))
    class_seeds = seeds.stream(seed, "mixtures", FIT, client).integers(2**31, size=num_classes)
    for label in np.flatnonzero(np.bincount(labels, minlength=num_classes) > CLASS_SIZE_CUTOFF):
        class_features = features[labels == label]
        model = GaussianMixture(
            COMPONENTS, covariance_type="diag", random_state=int(class_seeds[label])
        )
        # Multithreaded k-means sums in a varying order and can reach different optima.
        with threadpool_limits(1), warnings.catch_warnings(), np.errstate(all="ignore"):
            # k-means also warns about duplicate samples, which are harmless. EM is checked below.
            warnings.simplefilter("ignore", ConvergenceWarning)
            try:
                model.fit(class_features)
            except ValueError as error:
                raise ValueError(
                    f"the Gaussian mixture of client {client}, class {label} cannot be fitted to "
                    f"features as large as {np.abs(class_features).max():.3g}; {_RESCALE}"
                ) from error
        if not model.converged_:
            _warn_unconverged(model.max_iter)
        mass = len(class_features) * model.weights_
        mixtures[label] = np.column_stack((mass, model.means_, model.covariances_))
    return mixtures


def _warn_unconverged(iterations: int) -> None:
    # The text names no client or class, so that a run shows it once.
    text = (
        f"head.name=fedpft: the EM algorithm did not converge in {iterations} iterations for some "
        "Gaussian mixtures, so their samples may fit the clients' features less well"
    )
    if (collected := run_warnings.get()) is not None:
        collected.add(text)
    else:
        _log.warning(text)


def sample(sent: NDArray[np.floating], *, seed: int) -> tuple[Tensor, Tensor]:
    """Draw synthetic features from the clients' per-class Gaussian mixtures (FedPFT).

    Each mixture yields as many feature vectors as it was fitted on.

    Args:
        sent: The result of `fit` for every client, stacked along the first axis.
        seed: The run's seed.

    Returns:
        Features (N, d) float32 and labels (N,) int64.

    Raises:
        ValueError: A sampled feature overflows float32.
    """
    d = sent.shape[3] // 2  # `sent` is (clients, K, J, 2d + 1).
    mass = sent[..., 0]
    mean = sent[..., 1 : d + 1]
    variance = sent[..., d + 1 :]
    features = [np.empty((0, d))]  # The result has a width even if no client sent a mixture.
    labels = []
    for client, client_masses in enumerate(mass):
        rng = seeds.stream(seed, "mixtures", SAMPLE, client)
        for label, masses in enumerate(client_masses):
            count = round(float(masses.sum()))
            if not count:
                continue
            picked = rng.choice(len(masses), size=count, p=masses / masses.sum())
            noise = rng.standard_normal((count, d))
            deviation = np.sqrt(variance[client, label, picked])
            features.append(mean[client, label, picked] + noise * deviation)
            labels += [label] * count
    sampled = np.concatenate(features)
    if np.abs(sampled).max() > np.finfo(np.float32).max:
        raise ValueError(
            f"features sampled from the clients' Gaussian mixtures overflow float32; {_RESCALE}"
        )
    return torch.from_numpy(sampled.astype(np.float32)), torch.tensor(labels)


def train_head(h: Tensor, y: Tensor, num_classes: int, *, seed: int) -> tuple[Tensor, Tensor]:
    """Train a linear classifier on features `h` and labels `y`; return its weight and bias.

    Training starts from zeros and minimizes the cross-entropy with 50 epochs of SGD.

    Args:
        h: (N, d) float32 features.
        y: (N,) integer labels in 0 … K−1.
        num_classes: The number of classes K.
        seed: the run's seed, used for shuffling.

    Raises:
        ValueError: Training diverged.
    """
    params = {"weight": torch.zeros(num_classes, h.shape[1]), "bias": torch.zeros(num_classes)}
    optimizer = SGD(momentum=MOMENTUM)
    moments = optimizer.init(params)
    rates = dict.fromkeys(params, LEARNING_RATE)
    rng = seeds.stream(seed, "mixtures", TRAIN)
    target = F.one_hot(y.long(), num_classes)
    for _ in range(EPOCHS):
        for rows in torch.from_numpy(rng.permutation(len(y))).split(BATCH):
            x = h[rows]
            # This is the gradient of the cross-entropy with respect to the logits.
            error = F.linear(x, params["weight"], params["bias"]).softmax(dim=1) - target[rows]
            grads = {"weight": error.T @ x / len(rows), "bias": error.mean(dim=0)}
            optimizer.update(params, grads, moments, rates, 1)
    if not all(value.isfinite().all() for value in params.values()):
        raise ValueError(
            "the classifier head overflows when it is trained on features as large as "
            f"{float(h.abs().max()):.3g}; {_RESCALE}"
        )
    return params["weight"], params["bias"]


def learn(sent: NDArray[np.floating], *, seed: int) -> tuple[Tensor, Tensor]:
    """Train a linear classifier on features drawn from the clients' Gaussian mixtures `sent`.

    Return its weight (classes, features) and bias (classes,).
    """
    h, y = sample(sent, seed=seed)
    return train_head(h, y, sent.shape[1], seed=seed)


def message_bytes(message: NDArray[np.floating]) -> int:
    """Return the bytes needed to upload one client's Gaussian mixtures and their class labels."""
    classes = int((message[..., 0].sum(axis=1) > 0).sum())
    # Each class that has a mixture sends its values and its label.
    return classes * (message[0].size + 1) * message.itemsize
