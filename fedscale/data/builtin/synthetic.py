"""The Synthetic(α, β) dataset of FedProx (Li et al. 2020, arXiv:1812.06127).

Client k labels its samples x ~ N(v_k, diag(j^−1.2)) with y = argmax(W_k x + b_k). The entries of
W_k and b_k are drawn from N(u_k, 1) with u_k ~ N(0, α²), and those of v_k from N(B_k, 1) with
B_k ~ N(0, β²). Reading α and β as standard deviations, the client sizes and the 90/10 split follow
the authors' generator (github.com/litian96/FedProx).
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Iterable, Iterator
from functools import lru_cache
from itertools import pairwise
from typing import NamedTuple

import numpy as np
from rich.filesize import decimal

from fedscale.core import machine, seeds
from fedscale.data.catalogue import Dataset, DataUnavailableError, Split
from fedscale.data.custom.metadata import DatasetMetadata
from fedscale.data.partition.partitioning import balanced_subset

NAME = "synthetic"
FEATURES = 60
CLASSES = 10
DEFAULT_CLIENTS = 30
MAX_FULL_SIZE_CLIENTS, REDUCED_SAMPLES = 5_000, 20
"""Above this many clients, the mean client size is reduced by default to save memory."""

_MEAN_SIZE = 50 + math.exp(4 + 2**2 / 2)
"""The mean of FedProx's client sizes, which are 50 + lognormal(μ = 4, σ = 2)."""
_BYTES_PER_SAMPLE = 4 * FEATURES + 32
"""The float32 features, and an allowance for int64 indices such as the label and the client."""
_BATCH = 1024
"""The number of clients that are generated at a time."""
_SIZES, _SHIFTS, _MODELS, _CENTERS, _TRAIN_SAMPLES, _TEST_SAMPLES = range(6)
"""The keys of independent random streams."""


class Synthetic(NamedTuple):
    """The parameters of the Synthetic(α, β) dataset from the FedProx paper.

    The data does not depend on the run's seed. For a given mean size, a client's samples do not
    depend on the number of clients either.

    Attributes:
        clients: the number of clients.
        alpha, beta: α and β of the paper.
        iid: whether all clients share one labelling model and have v_k = 0.
        samples: the expected number of samples per client, test samples included; 0 = the default.
    """

    clients: int
    alpha: float = 1.0
    beta: float = 1.0
    iid: bool = False
    samples: int = 0

    @property
    def sha256(self) -> str:
        """A hash of the generator's parameters, which identifies the data in run IDs and caches."""
        return hashlib.sha256(f"{NAME} {tuple(self)}".encode()).hexdigest()

    @property
    def reduced(self) -> bool:
        """Whether clients get fewer samples than in FedProx's original generator.

        The default number of samples per client is lowered when there are many clients.
        """
        return not self.samples and self.clients > MAX_FULL_SIZE_CLIENTS

    def sizes(self) -> tuple[np.ndarray, np.ndarray]:
        """Return the number of training samples and of test samples of each client."""
        total = 50 + _stream(_SIZES).lognormal(4, 2, self.clients).astype(np.int64)
        mean_size = REDUCED_SAMPLES if self.reduced else self.samples
        if mean_size:  # 0 keeps FedProx's sizes.
            total = np.maximum(2, np.rint(total * (mean_size / _MEAN_SIZE))).astype(np.int64)
        train = total * 9 // 10
        return train, total - train

    def generate(self, train_size: int = 0, test_size: int = 0) -> Dataset:
        """Generate FedProx's synthetic dataset for all clients.

        A nonzero `train_size` or `test_size` limits that split to a class-balanced subset.

        Raises:
            DataUnavailableError: the dataset does not fit in this machine's memory.
        """
        metadata = describe(self)
        needed_bytes = (metadata.train + metadata.test) * _BYTES_PER_SAMPLE
        if needed_bytes > 0.8 * machine.total_memory():
            raise DataUnavailableError(
                f"data.clients={self.clients}: the synthetic dataset needs "
                f"{decimal(needed_bytes)}, which does not fit in memory; lower data.clients "
                "or data.synthetic_samples"
            )
        train, test = (_allocate(per_client) for per_client in self.sizes())
        for first_client, models, centers in self._distributions():
            _fill(train, first_client, models, centers, _stream(_TRAIN_SAMPLES, first_client))
            _fill(test, first_client, models, centers, _stream(_TEST_SAMPLES, first_client))
        # `size` rounds a request down to a multiple of the number of classes.
        domain = metadata.domain(NAME)
        train = _limit(train, domain.size(train=True, asked=train_size))
        test = _limit(test, domain.size(train=False, asked=test_size))
        return Dataset(NAME, (NAME,), (CLASSES,), train, test)

    def _distributions(self) -> Iterator[tuple[int, np.ndarray, np.ndarray]]:
        """Yield the data-generating parameters for successive batches of clients.

        Each item has the first client ID, the linear labelling models (biases in the last row) and
        the feature means.
        """
        from rich.console import Console
        from rich.progress import track

        first_ids: Iterable[int] = range(0, self.clients, _BATCH)
        is_slow = describe(self).train >= 5_000_000
        console = Console(stderr=True)
        if is_slow:  # Show a progress bar.
            first_ids = track(first_ids, "Generating synthetic data", console=console)
        for first_client in first_ids:
            num_clients = min(_BATCH, self.clients - first_client)
            shape = num_clients, FEATURES + 1, CLASSES
            if self.iid:
                shared = _stream(_MODELS).standard_normal(shape[1:])
                zero_centers = np.zeros((num_clients, FEATURES))
                yield first_client, np.broadcast_to(shared, shape), zero_centers
                continue
            # The two columns are u_k / α and B_k / β.
            shifts = _stream(_SHIFTS, first_client).standard_normal((num_clients, 2))
            models = _stream(_MODELS, first_client).standard_normal(shape)
            models += self.alpha * shifts[:, 0, None, None]
            centers = _stream(_CENTERS, first_client).standard_normal((num_clients, FEATURES))
            yield first_client, models, centers + self.beta * shifts[:, 1:]


@lru_cache(maxsize=256)
def describe(spec: Synthetic) -> DatasetMetadata:
    """Return the metadata of a synthetic dataset without generating its samples."""
    notes = []
    if spec.reduced:
        notes.append(
            f"above {MAX_FULL_SIZE_CLIENTS:,} clients, a client has {REDUCED_SAMPLES} samples on "
            f"average instead of {_MEAN_SIZE:.0f}; set data.synthetic_samples to change this"
        )
    # The default α of 1 and the paper's choice α = β need no warning.
    varies_alpha_separately = spec.alpha not in (spec.beta, 1)
    if varies_alpha_separately and not spec.iid:
        notes.append(
            "as in the FedProx paper, data.synthetic_alpha shifts all logits equally and so does "
            "not change the labels; vary data.synthetic_beta or data.synthetic_iid instead"
        )
    train, test = (int(sizes.sum()) for sizes in spec.sizes())
    classes = tuple(map(str, range(CLASSES)))
    return DatasetMetadata(
        spec.sha256,
        classes,
        train,
        test,
        spec.clients,
        (FEATURES,),
        "float32",
        notes=tuple(notes),
        warnings=tuple(notes),
    )


def _stream(quantity: int, first_client: int = 0) -> np.random.Generator:
    return seeds.stream(0, "synthetic", quantity, first_client)


def _allocate(sizes: np.ndarray) -> Split:
    """Return a split with `sizes[k]` samples of client k, whose values `_fill` then writes."""
    clients = np.repeat(np.arange(len(sizes)), sizes)
    features: np.ndarray = np.empty((len(clients), FEATURES), np.float32)
    # A split stores samples of any type in `images`, with one array per source dataset (domain).
    return Split(
        images=(features,),
        labels=np.empty_like(clients),
        domains=np.zeros(len(clients), np.int64),
        clients=clients,
    )


def _limit(split: Split, size: int) -> Split:
    """Return a class-balanced subset of `size` samples, or the whole split if it is no larger."""
    return split.at(balanced_subset(split.labels, size)) if size < len(split) else split


def _fill(
    split: Split,
    first_client: int,
    models: np.ndarray,
    centers: np.ndarray,
    rng: np.random.Generator,
) -> None:
    """Generate synthetic features and labels for a batch of clients, writing them into `split`.

    Each client's features are sampled around its mean in `centers` and labelled by its linear model
    in `models`.
    """
    assert split.clients is not None
    # The samples of the batch's client k are the rows from `offsets[k]` to `offsets[k + 1]`.
    offsets = np.searchsorted(split.clients, first_client + np.arange(len(models) + 1))
    rows = slice(offsets[0], offsets[-1])
    features: np.ndarray = split.images[0][rows]
    rng.standard_normal(dtype=np.float32, out=features)
    # Feature j has the variance j^−1.2, and so the standard deviation j^−0.6.
    features *= (np.arange(1, FEATURES + 1) ** -0.6).astype(np.float32)
    features += np.repeat(centers.astype(np.float32), np.diff(offsets), axis=0)
    logits = np.empty((len(features), CLASSES))
    bounds = pairwise((offsets - offsets[0]).tolist())
    all_weights, biases = models[:, :-1], models[:, -1]
    for weights, (start, stop) in zip(all_weights, bounds, strict=True):
        np.dot(features[start:stop], weights, out=logits[start:stop])
    logits += np.repeat(biases, np.diff(offsets), axis=0)
    split.labels[rows] = logits.argmax(axis=1)
