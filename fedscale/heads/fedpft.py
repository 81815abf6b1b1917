"""FedPFT: a server trains the classifier on samples of the clients' Gaussian mixtures."""

from __future__ import annotations

from collections.abc import Set
from typing import ClassVar

import numpy as np

from fedscale.heads.base import Head
from fedscale.lazy import torch
from fedscale.part import Clients, RunSettings
from fedscale.payload import Payload

MIXTURES = "sent.mixtures"


class FedPFT(Head):
    """The server trains the head on features sampled from the clients' Gaussian mixtures."""

    key: ClassVar[str] = "fedpft"
    needs: ClassVar[Set[str]] = {"server", "classes"}

    def check_labels(self, run: RunSettings, labels: np.ndarray) -> None:
        """Reject a partition in which no client has enough samples of any class."""
        from fedscale.heads.mixtures import CLASS_SIZE_CUTOFF

        if labels.max() <= CLASS_SIZE_CUTOFF:
            raise ValueError(
                f"head.name=fedpft: needs more than {CLASS_SIZE_CUTOFF} samples of one class on "
                f"some client, "
                f"but the maximum is {labels.max()}; raise data.train_size or lower data.clients"
            )

    def describe(self, me: Clients) -> Payload:
        """Fit each client's Gaussian mixtures and return them as (C, K, J, 2d + 1) float64.

        The axes are clients, classes, mixture components, and a mass with d means and d variances.
        """
        from fedscale.heads import mixtures

        classes, sent = me.facts["labels"].shape[1], []
        empty = np.zeros((0, me.model.width), np.float32), np.zeros(0, np.int64)
        for index, client in enumerate(me.ids):
            chunks = me.features(index)
            pairs = [empty, *((h.cpu().numpy(), y.cpu().numpy()) for h, y in chunks)]
            features, labels = (np.concatenate(part) for part in zip(*pairs, strict=True))
            fitted = mixtures.fit(features, labels, classes, seed=me.run.seed, client=client)
            sent.append(torch.from_numpy(fitted))
        return Payload({MIXTURES: torch.stack(sent)})

    def message_bytes(self, name: str, values: torch.Tensor) -> np.ndarray | None:
        """Return each client's upload size, counting only classes that have a mixture."""
        from fedscale.heads import mixtures

        if name != MIXTURES:
            return None
        return np.array([float(mixtures.message_bytes(each)) for each in values.numpy()])

    def serve(self, everyone: Clients) -> Payload:
        """Train the classifier on features sampled from all clients' mixtures."""
        from fedscale.heads import mixtures

        sent = everyone.payload[MIXTURES].cpu().numpy()
        weight, bias = mixtures.learn(sent, seed=everyone.run.seed)
        return Payload({"head.weight": weight[None], "head.bias": bias[None]})
