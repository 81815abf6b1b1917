"""Aggregation by data-free knowledge distillation on the server.

These classes hold the settings, and `merge.dense` and `merge.coboosting` the computations.
`finalize` runs once after the last round, with the models of all clients in `everyone`.
"""

from __future__ import annotations

from collections.abc import Set
from typing import Annotated, Any, ClassVar

from pydantic import Field

from fedscale.core.part import Clients, Positive, RunSettings
from fedscale.core.payload import Payload
from fedscale.merge.base import Merge


class Distilled(Merge):
    """Base class of data-free distillation (DENSE, Co-Boosting)."""

    # Unsampled clients would add untrained models to the ensemble.
    needs: ClassVar[Set[str]] = {"cnn", "server", "all clients", "classes"}

    epochs: Annotated[int, Field(ge=1, le=100_000)] = 50
    """Number of server epochs; each generates a new batch of synthetic images."""
    lr: Positive = 0.01
    """Learning rate of the student model."""
    generator_steps: Annotated[int, Field(ge=1, le=100_000)] = 30
    """Generator training steps per server epoch."""
    generator_width: Annotated[int, Field(ge=1, le=4096)] = 64
    """Number of channels in the generator's last hidden layer."""
    student_steps: Annotated[int, Field(ge=0, le=10**6)] = 0
    """Maximum student steps per server epoch; 0 makes one pass over all generated images."""

    def search_space(self, run: RunSettings) -> dict[str, object]:
        """Return the tuning range of the learning rate of the distilled (student) model."""
        return {"lr": f"{self.lr / 30:.3g}..{self.lr * 30:.3g}:log"}

    def check(self, run: RunSettings) -> None:
        """Reject what distillation cannot support: personalized heads and a batch size of 1."""
        if self.head == "local":
            raise ValueError(
                f"merge.head=local: {self.as_setting} distills whole models, so clients cannot "
                "keep personal classifier heads; set merge.head=mixed"
            )
        if run.local.batch_size < 2:
            raise ValueError(
                f"local.batch_size={run.local.batch_size}: the image generator of "
                f"{self.as_setting} uses batch normalization; set local.batch_size to at least 2"
            )

    def _distil(self, module: Any, everyone: Clients) -> Payload:
        """Call `module.distil` with the settings that `Distilled` itself declares."""
        return Payload(
            module.distil(
                module.Cnn(everyone.model),
                everyone.trained,
                everyone.client_stats["samples"].tolist(),
                batch=everyone.run.local.batch_size,
                seed=everyone.run.seed,
                **self.model_dump(include=Distilled.model_fields.keys() - {"head"}),
            )
        )


class Dense(Distilled):
    """Data-free ensemble distillation with DENSE (Zhang et al. 2022, arXiv:2112.12371).

    As in the authors' code, the temperatures are 20 for the student and 1 for the generator, and
    the student has a constant learning rate, no weight decay and no gradient clipping.

    Deviations: on CIFAR, the authors crop and flip the clients' images and the synthetic ones.
    `local.random_crop=4 local.random_flip=true` does so for the clients, but synthetic images are
    never augmented. The authors' CIFAR-10 command distills with `merge.lr=0.005` in batches of 256;
    here, `local.batch_size` applies to the server too. The CNN has no BatchNorm, so the generator
    has no BatchNorm loss. The result is the last student, and not the one with the best test
    accuracy.
    """

    key: ClassVar[str] = "dense"

    def finalize(self, everyone: Clients) -> Payload:
        """Distill the ensemble of client models into one global model."""
        from fedscale.merge import dense

        return self._distil(dense, everyone)


class Coboosting(Distilled):
    """Data-free ensemble distillation with Co-Boosting (Dai et al. 2024, arXiv:2402.15070).

    As in the authors' code, the teacher is the weighted mean of the client models' logits.

    Deviations: on CIFAR, the authors crop and flip the clients' images and the synthetic ones.
    `local.random_crop=4 local.random_flip=true` does so for the clients, but synthetic images are
    never augmented. The authors clip all gradients at the norm 10, which here is possible only for
    the clients, with `optimizer.max_grad_norm=10`. Their student has a cosine schedule and a weight
    decay of 1e-4. Their generator maximizes the KL divergence on all images at the temperature 3,
    whereas this one uses DENSE's loss, on the images with different predictions at the temperature
    1. They learn the ensemble weights before adding an epoch's new images, and so not in the first
    epoch. The result is the last student, and not the one with the best test accuracy.
    """

    key: ClassVar[str] = "coboosting"

    @property
    def correction(self) -> str:
        """A label in the run ID that prevents the reuse of results with a weighted sum."""
        return "the teacher is a weighted mean"

    def finalize(self, everyone: Clients) -> Payload:
        """Distill the client models, using hard samples and learned ensemble weights."""
        from fedscale.merge import coboosting

        return self._distil(coboosting, everyone)
