"""Observe which of the experiment's conditions, such as weight decay, an `Algorithm` applies.

A condition is a training setting that all compared methods should follow. It is identified by its
key, such as "optimizer.weight_decay". An algorithm with its own training loop may ignore one, so
fedscale warns about the conditions that its hooks (methods such as `client_update`) never applied.

A condition counts as applied in any of these cases:

- A hook reads the setting from its `config`, as in `w -= client.config.local.lr * w.grad`.
- A hook clips the gradients to the run's norm.
- An optimizer steps with the run's value, whether fedscale or a hook has created it.

`ConditionWatcher.watching` detects the first two cases, and the two `record_*` methods the third.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch

from fedscale.algorithms.runtime.effort import LEARNING_RATE, SCHEDULE, Effort, active_conditions
from fedscale.local.base import Local
from fedscale.local.optimizers import SGD, Adam, AdamW, Optimizer
from fedscale.local.torch_optimizers import TorchOptimizer

_SCHEDULE_SETTINGS = "decay", "warmup_rounds", "lr_schedule"
_GROUP_OPTIONS = "weight_decay", "momentum"
"""The conditions that each parameter group of a `torch.optim` optimizer has its own value of."""


class _WatchedSetting:
    """A descriptor that calls `report` when the setting `name` is read from a `watched` component.

    A component is an object with a group of settings, such as `config.local`, and stores their
    values in its `__dict__`. To observe reads of `config.local.lr`, `ConditionWatcher.watching`
    temporarily sets `Local.lr = _WatchedSetting("lr", …)` on that component's base class. Python
    then calls `__get__` whenever `lr` is read from any `Local`. It returns the stored value as
    usual, and reports the read only if the component is one of the `watched` ones.
    """

    def __init__(self, name: str, watched: list[Any], report: Callable[[], None]) -> None:
        self.name = name
        self.watched_ids = {id(component) for component in watched}
        self.report = report

    def __get__(self, component: Any, owner: type) -> Any:
        # `component` is None if the class itself is read. A component may also lack the
        # setting: a descriptor for `momentum` on `Optimizer` is also called for an `Adam`.
        if component is None or self.name not in vars(component):
            raise AttributeError(self.name)
        if id(component) in self.watched_ids:
            self.report()
        return vars(component)[self.name]

    # Only a descriptor with `__set__` takes precedence over the value in the instance's `__dict__`.
    def __set__(self, component: Any, value: Any) -> None:
        vars(component)[self.name] = value


class ConditionWatcher:
    """Records which conditions a run's hooks apply, by adding their keys to `effort.applied`."""

    def __init__(self, run: Any) -> None:
        self.run = run
        self.active_conditions = active_conditions(run)
        # Before each call of a hook, `HookCaller` replaces this by the record of that call.
        self.effort = Effort()

        # Hooks see `self.config` as their `config`. Only its copies of these two components are
        # watched, so the engine can read the settings of `run` without that being recorded.
        copies = {"optimizer": run.optimizer.model_copy(), "local": run.local.model_copy()}
        self.config = run.model_copy(update=copies)
        # With `regime.mix_after=batch`, `client_update` is called once per mini-batch, and sees
        # `self.batch_config` instead. It has one epoch and no step limit, so that a hook's own loop
        # over the epochs takes exactly one step.
        one_batch = run.local.model_copy(update={"epochs": 1, "steps": 0})
        self.batch_config = run.model_copy(update=copies | {"local": one_batch})
        self._descriptors = self._create_descriptors()

    def _settings_of_condition(self, condition: str) -> list[str]:
        """Return the keys of the settings by whose reading a hook applies `condition`."""
        if condition == SCHEDULE:  # The learning rate schedule consists of three settings.
            return [f"local.{name}" for name in _SCHEDULE_SETTINGS]
        if condition == "optimizer.name":
            # This condition is the choice of an optimizer other than SGD. A hook applies it by
            # reading a setting that not all optimizers have, such as Adam's `beta1`.
            specific_settings = (
                type(self.run.optimizer).model_fields.keys() - Optimizer.model_fields.keys()
            )
            return [f"optimizer.{name}" for name in specific_settings]
        # Any other condition is one setting and has its key, such as "optimizer.weight_decay".
        return [condition]

    def _conditions_by_setting(self) -> dict[str, str]:
        """Map the key of each watched setting, such as "local.decay", to its condition's key."""
        condition_of = {"local.lr": LEARNING_RATE}  # The learning rate is watched in every run.
        for condition in self.active_conditions:
            for setting in self._settings_of_condition(condition):
                condition_of[setting] = condition
        return condition_of

    def _reporter(self, key: str) -> Callable[[], None]:
        """Return a function that marks the condition `key` as applied in the current `effort`."""
        return lambda: self.effort.applied.add(key)

    def _create_descriptors(self) -> list[tuple[type, _WatchedSetting]]:
        """Return a (base class, descriptor) pair for each setting, for `watching` to install."""
        descriptors: list[tuple[type, _WatchedSetting]] = []
        for setting, condition in self._conditions_by_setting().items():
            slot, name = setting.split(".")  # The slot is "local" or "optimizer".
            components = [getattr(config, slot) for config in (self.config, self.batch_config)]
            descriptor = _WatchedSetting(name, components, self._reporter(condition))
            base = Local if slot == "local" else Optimizer
            descriptors.append((base, descriptor))
        return descriptors

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Install the descriptors and a wrapper of gradient clipping during the `with` block."""
        with ExitStack() as undo:
            for base, descriptor in self._descriptors:
                # If `watching` blocks are nested, the outer one has installed the descriptor.
                if descriptor.name not in vars(base):
                    setattr(base, descriptor.name, descriptor)
                    undo.callback(delattr, base, descriptor.name)
            if "optimizer.max_grad_norm" in self.active_conditions:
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

    def record_fedscale_optimizer_step(
        self, optimizer: torch.optim.Optimizer, effort: Effort
    ) -> None:
        """Record the conditions that a step of `client.optimizer()` has applied."""
        for key in self.active_conditions:
            component, _, option = key.partition(".")
            if component != "optimizer":
                continue
            # The optimizer has the run's settings, unless all parameter groups override one.
            if option in _GROUP_OPTIONS:
                value = getattr(self.run.optimizer, option)
                if all(group.get(option, value) != value for group in optimizer.param_groups):
                    continue
            effort.applied.add(key)

    def record_user_optimizer_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Record the conditions that the step of an optimizer from the user's code has applied."""
        configured = self.run.optimizer  # The run's settings, which `optimizer` is compared with.
        applied = self.effort.applied
        for group in optimizer.param_groups:
            for name in _GROUP_OPTIONS:
                # If both optimizers lack the setting, as Adam lacks `momentum`, both values are
                # None and match. That has no effect, because the condition is then not active.
                is_equal = group.get(name) == vars(configured).get(name)
                if name == "momentum" and type(configured) is SGD:
                    is_equal &= bool(group.get("nesterov")) == vars(configured)["nesterov"]
                if is_equal:
                    applied.add(f"optimizer.{name}")
        if isinstance(configured, TorchOptimizer) and type(optimizer) is configured.source[0]:
            applied.add("optimizer.name")

        # The condition "optimizer.name" is applied if the run and the hook use the same kind of
        # Adam. `Adam` and `AdamW` are fedscale's components. In PyTorch, AdamW is a subclass of
        # Adam that sets `decoupled_weight_decay`.
        if isinstance(optimizer, torch.optim.Adam) and type(configured) in (Adam, AdamW):
            # Adam and AdamW differ only in weight decay, so without it either one matches.
            is_decoupled = bool(optimizer.defaults.get("decoupled_weight_decay"))
            is_same_variant = is_decoupled == (type(configured) is AdamW)
            if is_same_variant or not configured.weight_decay:
                applied.add("optimizer.name")
