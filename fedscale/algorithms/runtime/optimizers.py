"""Turn a run's optimizer settings into a `torch.optim` optimizer for one client.

`parameter_groups` sorts the tensors to train into groups with learning rates, and `torch_optimizer`
builds the optimizer for those groups.

Throughout, `settings` is the run's `fs.Optimizer`, which holds the `optimizer.*` settings and has
its own update rule for many clients at once. Its SGD, Adam and AdamW map to the classes in
`lean_optimizers`, a `TorchOptimizer` builds its own, and `_ComponentOptimizer` adapts any other.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, cast

import torch
from torch import Tensor, nn

from fedscale.core.containers.mappings import without
from fedscale.core.part import Clients
from fedscale.core.payload import Payload
from fedscale.core.torch_internals import add_to_all, scale_all, sums, tree_map_only
from fedscale.local import lean_optimizers
from fedscale.local.group_schedules import GroupSchedule, RoundSchedule
from fedscale.local.optimizers import SGD, Adam, AdamW, Optimizer
from fedscale.local.plain import batched_gradients, batched_parameters
from fedscale.local.torch_optimizers import TorchOptimizer
from fedscale.local.write_back import write_back

_SCHEDULED_RATE = "scheduled_lr"
"""The option of a parameter group that records the learning rate with which it was created."""


def parameter_groups(
    parameters: Iterable[Any],
    model_names: Mapping[int, str],
    rates_of: Callable[[Sequence[str]], Mapping[str, float]],
    keep_frozen: bool,
) -> tuple[list[dict[str, Any]], dict[int, str]]:
    """Return parameter groups that all have a learning rate, and each tensor's name by its `id`.

    Args:
        parameters: what a `torch.optim` optimizer accepts, or a dict of tensors.
        model_names: the names of the model's parameters, by `id`.
        rates_of: returns the run's learning rate for each of the given suffixes. A suffix is the
            last part of a parameter's name, such as "weight" in "fc.weight".
        keep_frozen: whether to include frozen parameters, which the caller may unfreeze later.
    """
    given_groups = _listed(parameters)
    if not given_groups or not isinstance(given_groups[0], Mapping):
        given_groups = [{"params": given_groups}]  # Bare parameters form one group.
    groups: list[dict[str, Any]] = []
    names: dict[int, str] = {}
    has_trainable = False
    for group in given_groups:
        if not isinstance(group, Mapping) or "params" not in group:
            raise TypeError('a parameter group must be a dict, as in {"params": ..., "lr": 0.1}')

        # First, check and name the group's tensors, and collect those to keep with their suffixes.
        suffixes_and_tensors: list[tuple[str, Tensor]] = []
        in_earlier_groups = set(names)
        for item in _listed(group["params"]):
            # `named_parameters()` yields (name, tensor) pairs.
            tensor = item[1] if isinstance(item, tuple) else item
            if not isinstance(tensor, Tensor):
                raise TypeError(
                    f"a {type(tensor).__name__} cannot be trained; pass its parameters()"
                )
            if id(tensor) in in_earlier_groups:
                raise ValueError("a parameter is in two parameter groups; remove it from one")
            is_kept = tensor.requires_grad or (keep_frozen and type(tensor) is nn.Parameter)
            if is_kept and id(tensor) not in names:  # A repetition within the group is dropped.
                # A tensor from outside the model is named by its number.
                name = model_names.get(id(tensor), str(len(names)))
                names[id(tensor)] = name
                has_trainable |= tensor.requires_grad
                suffix = name.rpartition(".")[2]
                suffixes_and_tensors.append((suffix, tensor))

        # Then, split the group into one group per learning rate, unless it has its own "lr". The
        # run may give prompts another rate than other weights. Rates go by the suffix, so that this
        # also works if a wrapping module has renamed "prompts" to "model.prompts".
        suffixes = list(dict.fromkeys(suffix for suffix, _ in suffixes_and_tensors))
        rates = dict.fromkeys(suffixes, group["lr"]) if "lr" in group else rates_of(suffixes)
        for lr in dict.fromkeys(rates.values()):  # Each distinct rate occurs once.
            tensors = [tensor for suffix, tensor in suffixes_and_tensors if rates[suffix] == lr]
            groups.append({**group, "params": tensors, "lr": lr})
    if not has_trainable:
        raise ValueError("there is nothing to train; pass parameters with requires_grad=True")
    return groups, names


def _listed(values: Any) -> list[Any]:
    """Return the items of a collection as a list; a single tensor or group is one item."""
    if isinstance(values, Tensor) or (isinstance(values, Mapping) and "params" in values):
        return [values]
    return list(values.values() if isinstance(values, Mapping) else values)


def parameters_in(groups: Iterable[Mapping[str, Any]]) -> list[Tensor]:
    """Return the tensors of all of an optimizer's parameter groups, in order."""
    return [parameter for group in groups for parameter in group["params"]]


def torch_optimizer(
    groups: list[dict[str, Any]],
    names: Mapping[int, str],
    schedule: RoundSchedule,
    get_clients: Callable[[], Clients],
    is_internal: bool,
    *,
    model: nn.Module | None,
    positions: Iterator[int] | None,
) -> torch.optim.Optimizer:
    """Return the run's optimizer for the given parameter groups.

    Args:
        groups, names: the result of `parameter_groups`.
        schedule: has the run's optimizer settings, and the round's rates and momenta.
        get_clients: returns the `clients` argument that a custom optimizer's `init` takes.
        is_internal: whether only `client.train` uses the optimizer. The user's code then never sees
            it, so it need not be a real `torch.optim` optimizer.
        model: the module that has these parameters, if it is known.
        positions: each step's position in `schedule`, or None if all have the first.
    """
    settings = schedule.optimizer()
    if settings._takes_model:
        _check_parameters_of(model, groups, settings)
    group_schedule = GroupSchedule(schedule, groups, model)
    # These are the options, such as "weight_decay", that the user has set for single groups.
    group_options = sorted({key for group in groups for key in group} - {"params", "lr", "name"})
    options: dict[str, Any] = {"lr": groups[0]["lr"], "weight_decay": settings.weight_decay}
    # The types must match exactly, because a subclass of SGD or Adam may have another update rule.
    if is_internal and type(settings) is SGD and not (group_options or schedule.varies):
        return cast(torch.optim.Optimizer, _InternalSGD(groups, settings))

    optimizer: torch.optim.Optimizer
    if type(settings) is SGD:
        nesterov = settings._is_nesterov
        optimizer = lean_optimizers.SGD(
            groups, momentum=settings.momentum, nesterov=nesterov, **options
        )
    elif isinstance(settings, TorchOptimizer):
        optimizer = settings._build(groups, model)
    elif type(settings) is Adam or type(settings) is AdamW:
        adam_class = lean_optimizers.Adam if type(settings) is Adam else lean_optimizers.AdamW
        optimizer = adam_class(groups, betas=(settings.beta1, settings.beta2), **options)
    elif group_options:
        raise ValueError(
            f"{settings.as_setting} has no {group_options[0]} per parameter group; give a group "
            'only "params" and "lr", or use optimizer.name=sgd, adam or adamw'
        )
    else:
        optimizer = _ComponentOptimizer(groups, names, settings, get_clients())

    group_schedule.apply(optimizer)
    if positions is not None:
        optimizer.register_step_pre_hook(
            lambda stepping, *_: group_schedule.apply(stepping, next(positions))
        )

    # `_ComponentOptimizer` clips the gradients in its own `step`.
    if settings.max_grad_norm and not isinstance(optimizer, _ComponentOptimizer):
        optimizer.register_step_pre_hook(lambda stepping, *_: _clip(stepping, settings))
    if not is_internal:
        _keep_scheduled_rates(optimizer)
    return optimizer


def _check_parameters_of(
    model: nn.Module | None, groups: list[dict[str, Any]], settings: Optimizer
) -> None:
    own_ids = set(map(id, model.parameters())) if model else set()
    if not all(id(parameter) in own_ids for parameter in parameters_in(groups)):
        raise ValueError(
            f"{settings.as_setting} takes the model, but this method trains other tensors; let the "
            "function take parameters instead"
        )


def _keep_scheduled_rates(optimizer: torch.optim.Optimizer) -> None:
    """Keep `load_state_dict` from restoring the learning rates of an earlier round.

    A hook may save an optimizer's state in one round and load it in the next. The loaded optimizer
    gets this round's rate, times any factor by which the user's code had changed the earlier rate.
    If the user halved a rate of 0.1 to 0.05, and this round's rate is 0.08, loading gives 0.04.
    """
    current_rates = [group["lr"] for group in optimizer.param_groups]
    for group in optimizer.param_groups:
        group[_SCHEDULED_RATE] = group["lr"]

    def reschedule(loaded: torch.optim.Optimizer) -> None:
        # Loading has replaced each group's options by the saved ones.
        for group, current in zip(loaded.param_groups, current_rates, strict=False):
            earlier = group.get(_SCHEDULED_RATE, group["lr"])
            if earlier != current:
                # `group["lr"] / earlier` is the user's factor, which is unknown if `earlier` is 0.
                group["lr"] = current * (group["lr"] / earlier) if earlier else current
            group[_SCHEDULED_RATE] = current

    optimizer.register_load_state_dict_post_hook(reschedule)


def correct_gradients(
    optimizer: torch.optim.Optimizer, correct: Callable[[], None], on_step: Callable[[], None]
) -> None:
    """Make a result of `torch_optimizer` call `correct` between clipping and each update.

    `on_step` is called once per step, even if the step computes the gradients several times.
    """

    def before_update() -> None:
        on_step()
        correct()

    def before_step(_: object, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        before_update()
        if len(args) == 1:  # The first argument is the optimizer, and the second any closure.
            return None

        def closure() -> Any:
            loss = args[1]()
            correct()
            return loss

        return (args[0], closure), kwargs

    if isinstance(optimizer, _InternalSGD | _ComponentOptimizer):
        optimizer.before_update = before_update
    else:
        optimizer.register_step_pre_hook(before_step)


def unit_step(
    optimizer: torch.optim.Optimizer, group: Mapping[str, Any], number: int, buffer: float
) -> tuple[float, float]:
    """Return the size of step `number`, from 1, if the gradient and the rate are always 1.

    The second result is the momentum buffer of `group` after that step, given the one before it.
    """
    if "momentum" not in group and isinstance(optimizer, _InternalSGD | _ComponentOptimizer):
        numbers = torch.tensor([number - 1, number], dtype=torch.float64)
        before, after = optimizer._settings.effective_steps(numbers).tolist()
        return after - before, 0.0
    momentum = group.get("momentum", 0.0)
    buffer = momentum * buffer + 1
    return (1 + momentum * buffer if group.get("nesterov") else buffer), buffer


def _clip(optimizer: Any, settings: Optimizer) -> None:
    """Clip the joint norm of all gradients, if the run sets a limit."""
    if settings.max_grad_norm:
        parameters = parameters_in(optimizer.param_groups)
        lean_optimizers.clip_gradients(parameters, settings.max_grad_norm)


class _InternalSGD:
    """The steps of `torch.optim.SGD` without its hooks and options, which slow small models."""

    before_update: Callable[[], None] | None = None

    def __init__(self, groups: list[dict[str, Any]], settings: SGD) -> None:
        self.param_groups = groups
        self._settings = settings
        self._parameters = parameters_in(groups)
        self._buffers: dict[int, Tensor] = {}
        """The momentum of each parameter, by its `id`."""

    def zero_grad(self) -> None:
        for parameter in self._parameters:
            parameter.grad = None

    def step(self) -> None:
        settings = self._settings
        buffers = self._buffers
        _clip(self, settings)
        if self.before_update:
            self.before_update()
        with torch.no_grad():
            for group in self.param_groups:
                parameters = [tensor for tensor in group["params"] if tensor.grad is not None]
                if not parameters:
                    continue
                # The update direction starts as the gradient, and then takes in weight decay and
                # momentum.
                directions: Any = [parameter.grad for parameter in parameters]
                if settings.weight_decay:
                    directions = sums(directions, parameters, alpha=settings.weight_decay)
                if settings.momentum:
                    self._accumulate(parameters, directions)
                    momenta = [buffers[id(parameter)] for parameter in parameters]
                    if settings.nesterov:
                        directions = sums(directions, momenta, alpha=settings.momentum)
                    else:
                        directions = momenta
                add_to_all(parameters, directions, alpha=-group["lr"])

    def _accumulate(self, parameters: list[Tensor], grads: Sequence[Tensor]) -> None:
        """Set each buffer to momentum · buffer + gradient, or at first to the gradient."""
        buffers = []
        added_grads = []
        for parameter, grad in zip(parameters, grads, strict=True):
            if id(parameter) in self._buffers:
                buffers.append(self._buffers[id(parameter)])
                added_grads.append(grad)
            else:
                self._buffers[id(parameter)] = grad.clone()
        if buffers:
            scale_all(buffers, self._settings.momentum)
            add_to_all(buffers, added_grads)

    def state_dict(self) -> dict[str, Any]:
        """Return the momentum buffers by the parameters' indices, as `torch.optim.SGD` does."""
        state = {}
        if self._buffers:  # Without momentum, there are none.
            for index, parameter in enumerate(self._parameters):
                if id(parameter) in self._buffers:
                    state[index] = {"momentum_buffer": self._buffers[id(parameter)]}
        return {"state": state}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        for index, parameter in enumerate(self._parameters):
            buffer = state["state"].get(index, {}).get("momentum_buffer")
            if buffer is not None:
                self._buffers[id(parameter)] = buffer.to(parameter)


class _ComponentOptimizer(torch.optim.Optimizer):
    """Runs an `fs.Optimizer` that `torch.optim` does not have, such as SAM or a custom one."""

    before_update: Callable[[], None] | None = None

    def __init__(
        self, groups: Any, names: Mapping[int, str], settings: Optimizer, clients: Clients
    ) -> None:
        super().__init__(groups, {"lr": groups[0]["lr"]})
        self._names = names
        self._settings = settings
        self._clients = clients

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load the state in the parameters' dtype, to which PyTorch would cast it and warn."""
        dtype = self.param_groups[0]["params"][0].dtype
        state = tree_map_only(Tensor, lambda value: value.to(dtype), state_dict["state"])
        super().load_state_dict(state_dict | {"state": state})

    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None) -> None:  # type: ignore[override]
        """Take a step from the current gradients; SAM recomputes them with `closure`."""
        settings = self._settings
        parameters_and_rates = [
            (parameter, group["lr"])
            for group in self.param_groups
            for parameter in group["params"]
            if parameter.requires_grad
        ]
        parameters_by_name = {
            self._names[id(parameter)]: parameter for parameter, _ in parameters_and_rates
        }
        rates = {self._names[id(parameter)]: lr for parameter, lr in parameters_and_rates}
        # An `fs.Optimizer` works on a `Payload`, a dict of tensors with one row per client. These
        # are views with a single row, so changing them in place changes the parameters.
        params = batched_parameters(parameters_by_name)

        # SAM moves the parameters to `perturbed`, recomputes the gradients there, and moves them
        # back. For other optimizers, `perturb` returns None.
        perturbed = settings.perturb(params, batched_gradients(parameters_by_name))
        if perturbed is not None:
            if closure is None:
                raise ValueError(
                    f"{settings.as_setting} computes the gradient twice; use client.train(), or "
                    "pass step() a function that recomputes the loss and its gradients"
                )
            original = {name: value.clone() for name, value in params.items()}
            # `write_back((target, source))` copies the tensors of `source` into those of `target`.
            write_back((params, perturbed))
            with torch.enable_grad():
                closure()
            write_back((params, Payload(original)))
        _clip(self, settings)
        if self.before_update:
            self.before_update()

        # `settings.init` returns one dict of state tensors ("moments") for all parameters, whereas
        # PyTorch stores state per parameter. The whole dict is therefore stored under the first.
        first_parameter, _ = parameters_and_rates[0]
        state = self.state[first_parameter]
        if not state:
            state.update(settings.init(params, self._clients), step=0)
        state["step"] += 1
        moments = Payload(without(state, "step"))

        # `decayed` adds the weight decay term to the gradients.
        grads = settings.decayed(params, batched_gradients(parameters_by_name))
        settings._update_in_place(params, grads, moments, rates, state["step"])
