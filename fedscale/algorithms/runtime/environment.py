"""The environment in which the hooks of an `Algorithm` run.

The engine creates one `Environment` per run and worker process, and passes it to every `Client` and
`Server`.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import Any

from torch import Tensor, nn

from fedscale.algorithms.runtime import features
from fedscale.algorithms.runtime.conditions import ConditionWatcher
from fedscale.algorithms.runtime.loader import Samples
from fedscale.algorithms.runtime.loss_hook import (
    has_custom_loss,
    training_loss,
    unused_loss_warnings,
)
from fedscale.algorithms.runtime.models import Models
from fedscale.core.part import RunSettings, overrides_hook
from fedscale.data.sampling import epoch_lengths
from fedscale.local.criterion import Criterion, criterion_of


@dataclass(frozen=True)
class Environment:
    """The objects and caches that all clients and servers of a run share on one worker process.

    Attributes:
        run: the run's configuration. Hooks see a copy of it as `client.config` or `server.config`.
        models: builds the parties' modules. Its `factory` knows how to call them on a batch.
        public: the samples of `data.public`, or None.
        reserved_columns: the result columns that `log` must not overwrite.
        train_split: the training set, before any distribution shift is applied to the clients'
            samples.
        warnings: the run's warnings.
        context: the worker's `RunContext`, which has the clients' data. For example,
            `context.client_stats["samples"]` is an array with every client's number of samples.
        validate: returns a module's monitored metric and loss on a client's validation samples.
        fixed: the names of the parameters that the algorithm's `initialize` hook has frozen.
    """

    run: RunSettings
    models: Models
    num_classes: int
    public: Samples | None
    reserved_columns: frozenset[str]
    train_split: Any
    warnings: set[str]
    context: Any
    validate: Callable[[int, nn.Module], tuple[float, float]]
    fixed: set[str] = field(default_factory=set)

    @cached_property
    def conditions(self) -> ConditionWatcher:
        """The watcher whose `config` is the copy of the configuration that hooks see.

        Conditions are the training settings that every method should follow, such as weight decay.
        The watcher notes which of them a hook reads, so that the run can warn about ignored ones.
        """
        return ConditionWatcher(self.run)

    @cached_property
    def batches_per_round(self) -> int:
        """The number of mini-batches per round under `regime.mix_after=batch`, and otherwise 0."""
        # The protocol (`regime`) derives the number from the longest epoch of any client.
        max_samples = int(epoch_lengths(self.context.client_stats).max(initial=0))
        return int(self.run.regime._batches_per_round(self.run, max_samples))

    @cached_property
    def members(self) -> dict[str, Any]:
        """The public attributes that are the same for all clients and servers."""
        sizes = {"num_classes": self.num_classes, "num_clients": self.run.data.clients}
        return {"device": self.models.device, "config": self.conditions.config, **sizes}

    @cached_property
    def loss_hook(self) -> partial[Tensor] | None:
        """The algorithm's `client_loss(client, outputs, y)`, or None for the task's loss.

        Only training with the default loss reads this, so only then is a misnamed hook reported.
        """
        algorithm_class: type = type(self.run.algorithm)
        if hook := training_loss(algorithm_class):
            return partial(hook, self.run.algorithm)
        self.warnings.update(unused_loss_warnings(algorithm_class))
        return None

    @cached_property
    def criterion(self) -> Criterion | None:
        """The criterion of the setting `loss`, if any."""
        return criterion_of(self.run, self.context.problem.dataset, self.models.device)

    @cached_property
    def has_custom_loss(self) -> bool:
        """Whether the user has written a `client_loss`, which `client.train` then uses."""
        return has_custom_loss(self.run.algorithm)

    @cached_property
    def perturbs(self) -> bool:
        """Whether the run's optimizer computes the gradient again in its step, as SAM does."""
        return overrides_hook(self.run.optimizer, "perturb") or self.run.optimizer._takes_closure

    @cached_property
    def rates(self) -> dict[tuple[int, int], float]:
        """A cache of the learning rate, by round and cycle.

        In protocols such as SSD-FL, a cycle is a group of rounds that share one learning rate. The
        other protocols always have the cycle 0.
        """
        return {}

    def require(self, feature: str) -> None:
        """Raise a ValueError if the run cannot support a feature, such as `count_bytes`."""
        if feature in self._supported:
            return
        if reason := features.obstacle(self.run, feature):
            raise features.UnsupportedFeatureError(reason)
        self._supported.add(feature)

    @cached_property
    def _supported(self) -> set[str]:
        """The features that have passed `require`."""
        return set()
