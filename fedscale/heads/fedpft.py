"""FedPFT: the server trains a classifier on features drawn from the clients' Gaussian mixtures.

In `feature_statistics`, each client fits one mixture per class to its features and uploads them.
After the last round, `finalize` trains the classifier on the server. The module `heads.mixtures`
has the computations of both steps.
"""

from __future__ import annotations

from collections.abc import Set
from typing import ClassVar

import numpy as np

from fedscale.core.lazy import torch
from fedscale.core.part import Clients, RunSettings, Step
from fedscale.core.payload import Payload
from fedscale.heads.base import Head
from fedscale.heads.warnings import collect_warnings

MIXTURES = "sent.mixtures"
"""The name of the tensor of mixtures. The prefix "sent." marks it as uploaded but not trained."""


class FedPFT(Head):
    """The server trains the head on features sampled from the clients' Gaussian mixtures.

    Deviations: as in FedCGS's code for this baseline, a mixture has 10 diagonal components, and the
    head trains by SGD with momentum. The authors' code in Flower has 1 or 2 spherical components,
    and trains the head by AdamW.
    """

    key: ClassVar[str] = "fedpft"
    # The run must have a server and a classification task.
    needs: ClassVar[Set[str]] = {"server", "classes"}

    def check_labels(self, run: RunSettings, labels: np.ndarray) -> None:
        """Reject a partition in which no client has enough samples to fit a Gaussian mixture."""
        from fedscale.heads.mixtures import CLASS_SIZE_CUTOFF

        sample_counts = labels  # The argument counts the samples, with shape (clients, classes).
        largest_count = sample_counts.max()
        if largest_count <= CLASS_SIZE_CUTOFF:
            raise ValueError(
                f"head.name=fedpft: fitting a Gaussian mixture needs more than {CLASS_SIZE_CUTOFF} "
                f"samples of one class on some client, but the maximum is {largest_count}; raise "
                "data.train_size or lower data.clients"
            )

    def feature_statistics(self, clients: Clients) -> Payload:
        """Fit a Gaussian mixture to each client's features of each class, to send to the server.

        The returned tensor has shape (clients, classes, components, values). A component's values
        are its weight times the class size, followed by its mean and variance of each feature.
        """
        from fedscale.heads import mixtures

        label_counts = clients.client_stats["labels"]  # (clients, classes)
        classes = label_counts.shape[1]
        feature_dim = clients.model.width
        client_mixtures = []
        # `np.concatenate` rejects an empty list, so every client starts with a batch of no samples.
        empty_batch = np.zeros((0, feature_dim), np.float32), np.zeros(0, np.int64)
        for index, client in enumerate(clients.ids):
            # `features` yields the client's data in batches of features h and labels y.
            device_batches = clients.features(index)
            host_batches = ((h.cpu().numpy(), y.cpu().numpy()) for h, y in device_batches)
            batches: list[tuple[np.ndarray, np.ndarray]] = [empty_batch, *host_batches]
            features = np.concatenate([h for h, _ in batches])
            labels = np.concatenate([y for _, y in batches])
            with collect_warnings(clients._warnings):
                fitted = mixtures.fit(
                    features, labels, classes, seed=clients.run.seed, client=client
                )
            client_mixtures.append(torch.from_numpy(fitted))
        # A `Payload` is a dict of tensors with one row per client.
        return Payload({MIXTURES: torch.stack(client_mixtures)})

    def message_bytes(self, name: str, values: torch.Tensor) -> np.ndarray | None:
        """Return the bytes that each client needs to upload its per-class Gaussian mixtures.

        Classes without a mixture are not counted. Return None if `name` is any other tensor.
        """
        from fedscale.heads import mixtures

        if name != MIXTURES:
            return None
        return np.array([float(mixtures.message_bytes(message)) for message in values.numpy()])

    def _downloads(self, step: Step, name: str) -> bool | None:
        """Return whether a server sends clients the tensor `name`; it never sends mixtures.

        None selects the default rule, by which clients download the tensors that they upload.
        """
        return False if name.startswith(MIXTURES) else super()._downloads(step, name)

    def finalize(self, everyone: Clients) -> Payload:
        """Train the server's classifier on features drawn from all clients' Gaussian mixtures."""
        from fedscale.heads import mixtures

        # `everyone.payload` has all clients' tensors, including those from `feature_statistics`.
        sent = everyone.payload[MIXTURES].cpu().numpy()
        weight, bias = mixtures.learn(sent, seed=everyone.run.seed)
        # A single row means that every client adopts this classifier.
        return Payload({"head.weight": weight[None], "head.bias": bias[None]})
