"""Observe which of the experiment's conditions, such as weight decay, an `Algorithm` applies.

A condition is a training setting that all compared methods should follow. It is identified by its
key, such as "optimizer.weight_decay". An algorithm with its own training loop may ignore one, so
fedscale warns about the conditions that its hooks (methods such as `client_update`) never applied.

A condition counts as applied in any of these cases:

- A hook reads the setting from its `config`, as a manual update of the weights does.
- A hook clips the gradients to the run's norm.
- An optimizer steps with the run's value, whether fedscale or a hook has created it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch

from fedscale.algorithms._runtime.effort import LEARNING_RATE, SCHEDULE, Effort, active_conditions
from fedscale.local.base import Local
from fedscale.local.optimizers import Adam, AdamW, Optimizer

_SCHEDULE_SETTINGS = "decay", "warmup_rounds", "lr_schedule"


class _WatchedSetting:
    """A descriptor that calls `report` when a setting is read from a `watched` component.

    It is installed on the components' base class, under the setting's name.
    """

    def __init__(self, name: str, watched: list[Any], report: Callable[[], None]) -> None:
        self.name = name
        self.watched = {id(part) for part in watched}
        self.report = report

    def __get__(self, part: Any, kind: type) -> Any:
        # The descriptor is on a base class, so it also sees components that lack the setting.
        if part is None or self.name not in vars(part):
            raise AttributeError(self.name)
        if id(part) in self.watched:
            self.report()
        return vars(part)[self.name]

    # Only a descriptor with `__set__` takes precedence over the value in the instance's `__dict__`.
    def __set__(self, part: Any, value: Any) -> None:
        vars(part)[self.name] = value


class ConditionWatcher:
    """Records the conditions that hooks apply in the `Effort` of the current call.

    Attributes:
        config: the configuration that hooks see, whose settings are watched.
        batch_config: the same for `client_update` when it trains on a single mini-batch.
        active: the keys of the conditions that the run turns on.
    """

    def __init__(self, run: Any) -> None:
        self.run = run
        self.active = active_conditions(run)
        # The set `effort.applied` collects the keys of the applied conditions. `HookCaller` puts a
        # new `Effort` here before every call of a hook.
        self.effort = Effort()
        # Hooks get copies, so that the engine's own use of a setting does not count.
        parts = {"optimizer": run.optimizer.model_copy(), "local": run.local.model_copy()}
        self.config = run.model_copy(update=parts)
        # When the client's data is a single mini-batch, training takes one epoch over it.
        one_batch = run.local.model_copy(update={"epochs": 1, "steps": 0})
        self.batch_config = run.model_copy(update=parts | {"local": one_batch})
        self._settings = self._watched_settings()

    def _conditions_by_setting(self) -> dict[str, str]:
        """Map the key of each setting to watch to the condition that reading it applies."""
        condition_of = {"local.lr": LEARNING_RATE}  # The learning rate is watched in every run.
        for condition in self.active:
            if condition == SCHEDULE:  # This one condition covers three settings.
                condition_of |= {f"local.{name}": condition for name in _SCHEDULE_SETTINGS}
            elif condition == "optimizer.name":
                # The condition is the choice of an optimizer other than SGD. A hook applies it by
                # reading a setting that not all optimizers have, such as Adam's `beta1`.
                specific_settings = (
                    type(self.run.optimizer).model_fields.keys() - Optimizer.model_fields.keys()
                )
                condition_of |= {f"optimizer.{name}": condition for name in specific_settings}
            else:  # The condition is a single setting, such as "optimizer.weight_decay".
                condition_of[condition] = condition
        return condition_of

    def _watched_settings(self) -> list[tuple[type, _WatchedSetting]]:
        """Return a descriptor for each watched setting, with the class on which it is installed."""
        descriptors: list[tuple[type, _WatchedSetting]] = []
        for key, condition in self._conditions_by_setting().items():
            slot, name = key.split(".")  # The slot is "local" or "optimizer".
            parts = [getattr(config, slot) for config in (self.config, self.batch_config)]
            descriptor = _WatchedSetting(name, parts, self._reporter(condition))
            descriptors.append((Local if slot == "local" else Optimizer, descriptor))
        return descriptors

    def _reporter(self, key: str) -> Callable[[], None]:
        """Return a function that marks the condition `key` as applied in the current `effort`."""
        return lambda: self.effort.applied.add(key)

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Watch the settings and gradient clipping in the `with` block."""
        with ExitStack() as undo:
            for base, descriptor in self._settings:
                # If `watching` blocks are nested, the outer one has installed the descriptor.
                if descriptor.name not in vars(base):
                    setattr(base, descriptor.name, descriptor)
                    undo.callback(delattr, base, descriptor.name)
            if "optimizer.max_grad_norm" in self.active:
                clip = torch.nn.utils.clip_grad_norm_
                torch.nn.utils.clip_grad_norm_ = self._watched_clipping(clip)
                undo.callback(setattr, torch.nn.utils, "clip_grad_norm_", clip)
            yield

    def _watched_clipping(self, clip: Callable[..., Any]) -> Any:
        """Wrap `clip_grad_norm_`, so that clipping to the run's norm counts as applied."""

        def watched(parameters: Any, max_norm: float, *args: Any, **kwargs: Any) -> Any:
            if max_norm == self.run.optimizer.max_grad_norm:
                self.effort.applied.add("optimizer.max_grad_norm")
            return clip(parameters, max_norm, *args, **kwargs)

        return watched

    def record_own_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Record the conditions that the step of an optimizer from the user's code has applied."""
        configured = self.run.optimizer  # The run's settings, which `optimizer` is compared with.
        applied = self.effort.applied
        for group in optimizer.param_groups:
            for name in "weight_decay", "momentum":
                # Either optimizer may lack the setting, as Adam lacks `momentum`.
                if group.get(name) == vars(configured).get(name):
                    applied.add(f"optimizer.{name}")
        # `Adam` and `AdamW` are fedscale's components. In PyTorch, AdamW is a subclass of Adam that
        # sets `decoupled_weight_decay`.
        if isinstance(optimizer, torch.optim.Adam) and type(configured) in (Adam, AdamW):
            # Adam and AdamW differ only in weight decay, so without it either one matches.
            is_decoupled = bool(optimizer.defaults.get("decoupled_weight_decay"))
            is_same_variant = is_decoupled == (type(configured) is AdamW)
            if is_same_variant or not configured.weight_decay:
                applied.add("optimizer.name")
