"""Correct the gradients in the calls of `client.train` that one `client_update` makes.

The correction of the method's local update applies to the parameters of `client.model`. All calls
count as one local training, so FedProx keeps its anchor, and SCAFFOLD updates its variates once.
Training that the correction cannot reach is refused.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from fedscale.algorithms.runtime.activity import Activity
from fedscale.algorithms.runtime.features import UnsupportedFeatureError, own_loop_conflict
from fedscale.algorithms.runtime.local_update import Correction, LocalUpdate
from fedscale.algorithms.runtime.optimizers import correct_gradients, parameters_in, unit_step
from fedscale.core.payload import Payload
from fedscale.local.clients import Clients
from fedscale.local.cohort import Fit
from fedscale.local.plain import batched_gradients, batched_parameters
from fedscale.models.modules import ModuleFactory

_MIN_DISTANCE = 1e-30
"""Keeps the mean gradient finite, and 0, for a parameter whose learning rate is 0."""


class CorrectedSteps:
    """The training of one client in one call of `client_update`.

    `Client.train` calls `begin` before its steps, and `end` after them. Parameters go by the names
    of their entries, and a `Payload` has a single row.
    """

    def __init__(
        self, update: LocalUpdate, client: Clients, state: Payload, factory: ModuleFactory
    ) -> None:
        """Prepare the call, given a view of the `client` and the local update's stored `state`."""
        self._update = update
        self._client = client
        self._state = state
        self._factory = factory
        self._is_training = False
        self._start = Payload()
        """Each trained parameter's value before its first step."""
        self._change = Payload()
        """What the steps have added to it, without the hook's own changes between the calls."""
        self._distances: dict[str, float] = defaultdict(float)
        """How far the steps would have moved it if its gradient had always been 1."""
        self._uncorrected: list[Tensor] = []
        """The tensors outside `client.model` that were trained, such as a personal model."""

        # These describe the current call of `client.train`.
        self._parameters: dict[str, Tensor] = {}
        self._before = Payload()
        self._steps = 0
        self._unit_buffers: dict[int, float] = {}

    def begin(self, optimizer: torch.optim.Optimizer, model: nn.Module | None) -> None:
        """Make `optimizer` correct the gradients of those of its tensors that `model` has."""
        self._is_training = True
        self._steps = 0
        self._unit_buffers = {}
        names = self._names_by_id(model)
        trained = parameters_in(optimizer.param_groups)
        self._parameters = {names[id(value)]: value for value in trained if id(value) in names}
        self._uncorrected += [value for value in trained if id(value) not in names]
        if not self._parameters:
            return
        current = batched_parameters(self._parameters)
        self._before = Payload({name: value.clone() for name, value in current.items()})
        start = Payload({name: self._start.get(name, self._before[name]) for name in current})
        correction = self._update.correction(self._client, start, self._state)
        correct = partial(_correct, self._parameters, correction)
        correct_gradients(optimizer, correct, partial(self._count_step, optimizer, names))

    def _count_step(self, optimizer: torch.optim.Optimizer, names: Mapping[int, str]) -> None:
        """Add the optimizer's next step to the distances, with its current rates and momenta."""
        self._steps += 1
        if not self._state:  # Only a new state depends on the distances.
            return
        for index, group in enumerate(optimizer.param_groups):
            buffer = self._unit_buffers.get(index, 0.0)
            direction, self._unit_buffers[index] = unit_step(optimizer, group, self._steps, buffer)
            for value in group["params"]:
                if id(value) in names:
                    self._distances[names[id(value)]] += float(group["lr"]) * direction

    def end(self) -> None:
        """Record what the steps since `begin` have changed."""
        self._is_training = False
        if not self._steps:
            return
        for name, parameter in self._parameters.items():
            change = parameter.detach()[None] - self._before[name]
            self._start.setdefault(name, self._before[name])
            self._change[name] = self._change.get(name, 0) + change

    def new_state(self) -> Payload:
        """Return the local update's state after the hook; it is empty if nothing was trained."""
        if not (self._start and self._state):
            return Payload()
        result = Fit(
            params=self._start + self._change,
            loss=torch.full((1,), torch.nan),
            moments=Payload(),
            buffers=Payload(),
            start=self._start,
            # The training counts as one step, whose rate is a parameter's distance.
            steps=torch.ones(1, dtype=torch.int64),
            rates={name: max(_MIN_DISTANCE, self._distances[name]) for name in self._start},
            effective_steps=torch.ones(1),
        )
        return self._update.new_state(self._client, self._state, result)

    def refuse_own_step(self, optimizer: torch.optim.Optimizer, model: nn.Module | None) -> None:
        """Raise an error if the hook itself is about to step the parameters of `model`."""
        if self._is_training:
            return
        names = self._names_by_id(model)
        if any(id(value) in names for value in parameters_in(optimizer.param_groups)):
            raise UnsupportedFeatureError(own_loop_conflict(self._update.local))

    def conflict(self, activity: Activity, update: Mapping[Any, Any], exchanges: int) -> str:
        """Return why the local update does not hold for the hook's `update`, or ""."""
        local = self._update.local
        model = update.get("model")
        sent = model if isinstance(model, Mapping) else {}
        other_storage = {value.data_ptr() for value in self._uncorrected}
        sends_other_model = any(
            value.data_ptr() in other_storage
            for value in sent.values()
            if isinstance(value, Tensor) and value.layout == torch.strided
        )
        if sends_other_model or (self._uncorrected and not self._start):
            return (
                f"{local.as_setting} corrects only client.model, but another module was trained in "
                "its place; pass client.model to client.train(), and copy it for other uses"
            )
        # One of several exchanges may only measure a gradient.
        only_measures = exchanges > 1 and not sent
        if not self._start and (activity.meter.passes or activity.steps) and not only_measures:
            return own_loop_conflict(local)
        keys = self._factory.keys
        unsent = [keys[name] for name in self._start if keys[name] not in sent]
        if unsent and self._state:
            return (
                f"{local.as_setting} corrects all weights towards one global model, but the update "
                f"lacks the trained {unsent[0]}; send it, or use a method such as fedavg or fedprox"
            )
        return ""

    def _names_by_id(self, model: nn.Module | None) -> dict[int, str]:
        """Return the entry names of the parameters of `model`, by their `id`."""
        parameters = (
            dict(model.named_parameters(remove_duplicate=False)) if model is not None else {}
        )
        keys = self._factory.keys
        return {id(parameters[key]): name for name, key in keys.items() if key in parameters}


@torch.no_grad()
def _correct(parameters: Mapping[str, Tensor], correction: Correction) -> None:
    """Replace the gradients of `parameters` by the corrected ones."""
    correct, aligned = correction
    corrected = correct(batched_gradients(parameters), batched_parameters(parameters), **aligned)
    for name, parameter in parameters.items():
        grad = corrected[name][0]
        # The optimizer still skips an unused parameter, unless the correction moves it.
        if parameter.grad is not None or grad.any():
            parameter.grad = grad.to(parameter)
