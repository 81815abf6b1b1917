"""Evaluate the ordinary modules that an `fs.Algorithm` chooses for its clients.

An algorithm's `eval_model` hook returns one `nn.Module` per client. The evaluator expects a stack
of models (`scoring.Models`), so `ModuleModel` presents the module as a stack of one. Its `factory`
converts stored samples to the module's inputs, and the module's outputs to logits.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from fedscale.algorithms.runtime.models import set_mode
from fedscale.core.containers.slicing import batch_slices
from fedscale.local.ondemand import OnDemand
from fedscale.models.full.dropout import preserve_rng_state
from fedscale.models.modules import ModuleFactory
from fedscale.models.own_losses import OwnLosses
from fedscale.models.passes import collect_scores
from fedscale.tasks.base import as_targets


@dataclass(frozen=True)
class ModuleModel:
    """One client's module behind the `Models` interface; `batch_size` samples run at once."""

    factory: ModuleFactory
    module: nn.Module
    batch_size: int
    restores_generators: bool = True
    """Whether `score` restores the global random generators, which it seeds."""

    def __len__(self) -> int:
        return 1

    def at(self, part: slice) -> ModuleModel:
        """Return this model, which is the only one."""
        return self

    @torch.no_grad()
    def score(
        self,
        inputs: Tensor | OnDemand,
        labels: Tensor,
        keep_logits: Tensor | None = None,
        own_losses: OwnLosses | None = None,
    ) -> tuple[Tensor, Tensor]:
        """Return the per-sample scores and the mean loss; see `Models.score`.

        Raises:
            FloatingPointError: the model's outputs are not finite.
        """
        factory = self.factory
        task = factory.learner.task
        device = factory.learner.device
        # A sequence counts once per predicted token. For other tasks, the weights are None.
        weights = task.targets_per_sample(labels)

        def batches() -> Iterator[tuple[slice, slice, Tensor, Tensor]]:
            for part in batch_slices(len(labels), self.batch_size):
                x = factory.inputs(inputs[part])
                y = as_targets(labels[part].to(device))
                logits = factory.logits(factory.call(self.module, x))
                if keep_logits is not None:
                    keep_logits[0, part] = logits.cpu()
                losses = task.losses(logits, y).double()
                if own_losses:
                    own_losses.at(part).select(losses[None].cpu().numpy())
                if weights is not None:
                    losses = losses * weights[part].to(device)
                total_loss = losses.sum()
                # These are the batch's samples, its models (all), its scores (1, samples) and its
                # summed loss (1,).
                yield part, slice(None), task.scores(logits, y)[None], total_loss[None]

        set_mode(self.module, training=False)
        with preserve_rng_state(device, needed=self.restores_generators):
            torch.default_generator.manual_seed(0)  # A module may be random even in eval mode.
            scores, loss = collect_scores(batches(), 1, len(labels), device)
        if len(labels) and loss.isnan().any():
            raise FloatingPointError(
                "the module from eval_model has outputs that are not finite, so local training "
                "diverged; try a lower learning rate"
            )
        if weights is not None:  # The mean per sample becomes a mean per token.
            loss = loss / weights.double().mean()
        return scores, loss
