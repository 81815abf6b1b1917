"""What training has cost, and which of the experiment's conditions it has applied.

A condition is a training setting that all compared methods should follow, such as weight decay or
random cropping. It is identified by its key, as in "optimizer.weight_decay", and `CONDITIONS` lists
all keys. An `Algorithm` with its own training loop can ignore a condition unnoticed, so fedscale
records which ones its hooks (methods such as `client_update`) apply, and warns about the others.
The tables of a report also mark a method that has ignored a condition.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

from fedscale.local.base import training_rounds
from fedscale.local.optimizers import SGD
from fedscale.local.schedulers import scheduled_settings
from fedscale.store.parquet.schemas import CONDITIONS

LEARNING_RATE = "local.lr"
"""Recorded like a condition. A run warns if it is ignored, but tables do not mark the method."""
SCHEDULE = "local.lr_schedule"
"""The condition that stands for warm-up, decay and the schedule together."""
WEIGHT_DECAY = "optimizer.weight_decay"
AUGMENTATION_KEYS = ("local.random_crop", "local.random_flip", "augment.name")
BATCH_TRANSFORM = "batch_transform.name"
LOSS = "loss.name"
ALL_CONDITIONS = frozenset({*CONDITIONS, LEARNING_RATE})

Extremes = tuple[float, ...]
"""The lowest and the highest of some numbers; only one if they are equal, and () without any."""


@dataclass
class Effort:
    """The measured effort of one hook call, or of any number of them.

    Attributes:
        samples: the number of samples that passed backward; NaN if it cannot be measured.
        weights: the most trainable weights in one backward pass or optimizer step.
        applied: the keys of the conditions that were applied at least once.
        violated: the keys of the conditions for which an optimizer step had another value than the
            run, even if other steps applied them. Two cases are detected. `SCHEDULE` means that
            `load_state_dict` has restored an earlier round's learning rate. `WEIGHT_DECAY` means
            that an optimizer had weight decay although the run has none.
        used_rates: the lowest and the highest learning rate with which an optimizer has stepped.
            They only serve to detect a constant rate. A step's rate is therefore the sum over the
            parameter groups, which changes if any group follows the schedule.
        scheduled_rates: the lowest and the highest rate that the schedule gave for those steps.
    """

    samples: float = 0
    weights: int = 0
    applied: set[str] = field(default_factory=set)
    violated: set[str] = field(default_factory=set)
    used_rates: Extremes = ()
    scheduled_rates: Extremes = ()

    def add(self, other: Effort) -> None:
        """Include the effort of other calls."""
        self.samples += other.samples
        self.weights = max(self.weights, other.weights)
        self.applied |= other.applied
        self.violated |= other.violated
        if other.used_rates:
            self.add_rates(other.used_rates, other.scheduled_rates)

    def add_rates(self, used: Iterable[float], scheduled: Iterable[float]) -> None:
        """Include the learning rates of optimizer steps, and what the schedule gave for them."""
        self.used_rates = _extremes(*self.used_rates, *used)
        self.scheduled_rates = _extremes(*self.scheduled_rates, *scheduled)

    @property
    def has_constant_rate(self) -> bool:
        """Whether all optimizer steps had the same learning rate, while the schedule changed."""
        return len(self.used_rates) == 1 and len(self.scheduled_rates) > 1

    @classmethod
    def total(cls, parts: Iterable[Effort]) -> Effort:
        """Return the effort of all `parts` together."""
        total = cls()
        for part in parts:
            total.add(part)
        return total


def _extremes(*numbers: float) -> Extremes:
    return tuple(sorted({min(numbers), max(numbers)})) if numbers else ()


def active_conditions(run: Any) -> list[str]:
    """Return the keys of the conditions that a run turns on, in the order of `CONDITIONS`."""
    if not run.trains:
        return []
    local = run.local
    optimizer = run.optimizer
    is_scheduled = local.decay != 1 or local.warmup_rounds or local.lr_schedule != "constant"
    has_momentum = getattr(optimizer, "momentum", 0)
    is_active = {
        "optimizer.name": type(optimizer) is not SGD,
        WEIGHT_DECAY: optimizer.weight_decay,
        "optimizer.momentum": has_momentum and "momentum" not in scheduled_settings(run),
        "optimizer.max_grad_norm": optimizer.max_grad_norm,
        SCHEDULE: is_scheduled and training_rounds(run) > 1,
        "local.random_crop": local.random_crop,
        "local.random_flip": local.random_flip,
        "augment.name": run.augment,
        BATCH_TRANSFORM: run.batch_transform,
        LOSS: run.loss,
    }
    return [key for key in CONDITIONS if is_active[key]]


def ignored_conditions(run: Any, effort: Effort) -> list[str]:
    """Return the keys of the conditions that the run's method did not apply, or has overridden."""
    ignored = set(active_conditions(run)) - effort.applied
    ignored |= effort.violated
    if effort.has_constant_rate:  # The method may have read the schedule without following it.
        ignored.add(SCHEDULE)
    return [key for key in CONDITIONS if key in ignored]


def condition_warnings(run: Any, effort: Effort) -> list[str]:
    """Return the warnings about the settings that an algorithm has ignored in a whole run."""
    # Only active conditions are warned about. Weight decay that a method adds may be intended.
    active = active_conditions(run)
    ignored = [key for key in ignored_conditions(run, effort) if key in active]
    warnings = []
    if optimizer_keys := [key for key in ignored if key.startswith("optimizer.")]:
        warnings.append(
            f"the algorithm does not use the run's {', '.join(optimizer_keys)}; create its "
            "optimizer with client.optimizer(model.parameters()), or call client.train()"
        )

    restored_earlier_rate = SCHEDULE in effort.violated
    read_schedule_but_kept_rate = SCHEDULE in effort.applied and effort.has_constant_rate
    ignored_rate_or_schedule = LEARNING_RATE not in effort.applied or SCHEDULE in ignored
    if restored_earlier_rate:
        warnings.append(
            "an optimizer stepped with an earlier round's learning rate, which load_state_dict() "
            "restores; create it with client.optimizer(), or set its rate to client.lr afterwards"
        )
    elif read_schedule_but_kept_rate:
        warnings.append(
            "the optimizer's learning rate stayed constant although the run has a schedule; unless "
            "that is intended, derive it from client.lr"
        )
    elif ignored_rate_or_schedule:
        warnings.append(
            "the algorithm does not use local.lr or its schedule, so these settings and their "
            "tuning have no effect; use client.lr as the learning rate, or client.optimizer()"
        )

    if augmentation_keys := [key for key in ignored if key in AUGMENTATION_KEYS]:
        warnings.append(
            f"the algorithm does not use {' or '.join(augmentation_keys)}; train on "
            "client.loader() with augment=True"
        )
    if BATCH_TRANSFORM in ignored:
        warnings.append(
            f"the algorithm does not use {BATCH_TRANSFORM}; train on client.loader() with "
            "shuffle=True and augment=True"
        )
    if LOSS in ignored:
        warnings.append(
            f"the algorithm does not use {LOSS}; compute its loss with client.loss(outputs, y)"
        )
    return warnings
