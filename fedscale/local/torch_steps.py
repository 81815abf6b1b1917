"""Step each client with its own instance of a `torch.optim` optimizer, and store their state.

Between calls, the state is a `Payload` with one row per client. An optimizer creates its state only
when it steps, so trial steps tell which tensors that payload needs. Each value of the state has two
entries: `value.NAME`, and `type.NAME`, which says what it was and whether it exists yet.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from fedscale.core.payload import Payload
from fedscale.local import torch_trials
from fedscale.local.group_schedules import GroupSchedule, RoundSchedule
from fedscale.local.torch_optimizers import TorchOptimizer
from fedscale.local.torch_trials import Path
from fedscale.models.client_axis import count_clients
from fedscale.models.plain_path import PlainPath
from fedscale.models.seeding import seed_all_generators

_ABSENT = 0
_TYPES: dict[int, type] = {1: Tensor, 2: bool, 3: int, 4: float, 5: type(None)}
"""The codes in `type.NAME`. They are stored in checkpoints."""
_TRIAL_STEPS = 3


def parameter_groups(
    parameters: Mapping[str, Tensor], rates: Mapping[str, float]
) -> list[dict[str, Any]]:
    """Return one parameter group per learning rate."""
    by_rate: dict[float, list[Tensor]] = {}
    for name, lr in rates.items():
        by_rate.setdefault(lr, []).append(parameters[name])
    return [{"params": params, "lr": lr} for lr, params in by_rate.items()]


class TorchSteps:
    """Creates the optimizers of a group of clients for one call of the training loop.

    Attributes:
        settings: builds the optimizer.
        rates: the learning rate of each trained parameter, by name.
        seeds: each row's seed for an optimizer that draws random numbers.
        schedule: the round's rates and momenta.
        examples: a tensor like each value of the state, by name; empty if no state is kept.
    """

    def __init__(
        self,
        settings: TorchOptimizer,
        rates: Mapping[str, float],
        seeds: Sequence[int],
        schedule: RoundSchedule,
    ) -> None:
        self.schedule = schedule
        self.settings = settings
        self.rates = rates
        self.seeds = seeds
        self.examples: dict[str, Tensor] = {}
        self.paths: dict[str, Path] = {}
        self.keeps_state = False

    def keep_state(self, params: Payload, optimizer_state: Payload, path: PlainPath | None) -> None:
        """Add to `optimizer_state` the entries that it lacks for the clients' state.

        `path` lends a module to a function that takes the model.
        """
        self.keeps_state = True
        num_clients = count_clients(params)
        if not (path and self.settings._takes_model):
            copies = {name: nn.Parameter(params[name][0].clone()) for name in self.rates}
            self._add_entries(copies, None, optimizer_state, num_clients)
            return
        with path.open(params, 0) as client:
            own = {name: client.parameters[name] for name in self.rates}
            self._add_entries(own, client.module, optimizer_state, num_clients)
            client.module.zero_grad()

    def _add_entries(
        self,
        copies: Mapping[str, Tensor],
        model: nn.Module | None,
        optimizer_state: Payload,
        num_clients: int,
    ) -> None:
        optimizer = self.settings._build(parameter_groups(copies, self.rates), model)
        torch_trials.take_steps(optimizer, _TRIAL_STEPS, self.settings._takes_closure)
        for name, (path, value) in self.named_leaves(optimizer, copies).items():
            is_tensor = isinstance(value, Tensor)
            example = value if is_tensor else torch.zeros((), dtype=torch.float64)
            self.examples[name] = example
            self.paths[name] = path
            if f"type.{name}" not in optimizer_state:
                optimizer_state[f"type.{name}"] = torch.zeros(num_clients, dtype=torch.int64)
                optimizer_state[f"value.{name}"] = example.new_zeros(num_clients, *example.shape)

    def named_leaves(
        self, optimizer: torch.optim.Optimizer, parameters: Mapping[str, Tensor]
    ) -> dict[str, tuple[Path, Any]]:
        """Return the path and value of each item of the state, under a name such as `w:exp_avg`.

        The names hold no indices, because the grouping by learning rate may change between rounds.
        """
        names = {id(parameter): name for name, parameter in parameters.items()}
        groups = [[names[id(each)] for each in group["params"]] for group in optimizer.param_groups]
        owners = {
            "state": dict(enumerate(name for group in groups for name in group)),
            "param_groups": {
                index: f"{group[0]}:group" for index, group in enumerate(groups) if group
            },
        }
        named = {}
        for path, value in torch_trials.state_leaves(optimizer, self.settings).items():
            section, index, *keys = path
            name = ":".join(map(str, [owners[section].get(index, index), *keys]))
            named[name] = path, value
        return named


class ClientOptimizer:
    """The optimizer of one client, whose state is a row of `optimizer_state` between calls."""

    def __init__(
        self,
        steps: TorchSteps,
        row: int,
        parameters: Mapping[str, Tensor],
        optimizer_state: Payload,
        previous_steps: int,
        model: nn.Module | None = None,
    ) -> None:
        """Build the optimizer. `optimizer_state` has views of the client's row."""
        self._steps = steps
        self._parameters = parameters
        self._state = optimizer_state
        self._seed = steps.seeds[row] + previous_steps
        self._device = next(iter(parameters.values())).device
        self._seed_generators()
        groups = parameter_groups(parameters, steps.rates)
        self._schedule = GroupSchedule(steps.schedule, groups, model)
        self._optimizer = steps.settings._build(groups, model)
        if previous_steps and steps.keeps_state:
            self._load()
        self.move_to(position=0)

    def move_to(self, position: int) -> None:
        """Take the rates and momenta of a position in the round's schedule."""
        self._schedule.apply(self._optimizer, position)

    def _seed_generators(self) -> None:
        if not self._steps.settings._is_from_pytorch:  # A user's optimizer may add noise.
            self._seed += 1
            seed_all_generators(self._seed, self._device)

    def step(self, closure: Callable[[], Any] | None = None) -> None:
        """Take a step from the parameters' gradients."""
        self._seed_generators()
        if closure:
            self._optimizer.step(closure)
        else:
            self._optimizer.step()

    def step_with(self, params: Mapping[str, Tensor], grads: Mapping[str, Tensor]) -> None:
        """Take a step for the batched loop, whose `params` share memory with the parameters."""
        for name, parameter in self._parameters.items():
            parameter.grad = grads[name].to(parameter, copy=True)
        self.step()
        for name, parameter in self._parameters.items():
            parameter.grad = None
            if parameter.data_ptr() != params[name].data_ptr():  # The step has assigned `data`.
                parameter.data = params[name].copy_(parameter.data)

    def _load(self) -> None:
        leaves = {}
        for name, example in self._steps.examples.items():
            code = int(self._state[f"type.{name}"])
            if code == _ABSENT:
                continue
            stored = self._state[f"value.{name}"][0]
            value: Any = None
            if _TYPES[code] is Tensor:
                value = stored.to(example)
            elif _TYPES[code] is not type(None):
                value = _TYPES[code](stored.item())
            leaves[self._steps.paths[name]] = value
        torch_trials.load_leaves(self._optimizer, leaves)

    @torch.no_grad()
    def store(self) -> None:
        """Write the optimizer's state to the client's row, if the run keeps it."""
        steps = self._steps
        if not steps.keeps_state:
            return
        for name in steps.examples:
            self._state[f"type.{name}"][0] = _ABSENT
        for name, (_, value) in steps.named_leaves(self._optimizer, self._parameters).items():
            example = steps.examples.get(name)
            is_storable = example is not None and torch_trials.is_storable(value)
            if not is_storable or getattr(value, "shape", ()) != steps.examples[name].shape:
                raise ValueError(
                    f"{steps.settings.as_setting}: the state {name} appeared or changed its shape "
                    "after the first steps, so it cannot be kept; create it in the first step"
                )
            code = next(code for code, kind in _TYPES.items() if isinstance(value, kind))
            self._state[f"type.{name}"][0] = code
            self._state[f"value.{name}"][0] = 0 if value is None else value
