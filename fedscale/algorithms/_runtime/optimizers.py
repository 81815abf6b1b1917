"""Turn a run's optimizer settings into a `torch.optim` optimizer for one client.

`settings` is fedscale's own `Optimizer` component, which holds the `optimizer.*` settings and
updates many clients at once. Its SGD, Adam and AdamW map to their `torch.optim` counterparts, and
`_ComponentOptimizer` adapts any other. Such a component works on a `Payload`, a dict of tensors
with one row per client.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, cast

import torch
from torch import Tensor, nn

from fedscale.local._write_back import write_back
from fedscale.local.optimizers import SGD, Adam, AdamW, Optimizer
from fedscale.part import Clients
from fedscale.payload import Payload

_SCHEDULED_RATE = "scheduled_lr"
"""The option of a parameter group that records the learning rate with which it was created."""


def parameter_groups(
    parameters: Iterable[Any],
    known: Mapping[int, str],
    rates_of: Callable[[Sequence[str]], Mapping[str, float]],
    keep_frozen: bool,
) -> tuple[list[dict[str, Any]], dict[int, str]]:
    """Return parameter groups that all have a learning rate, and each tensor's name by its `id`.

    Args:
        parameters: what a `torch.optim` optimizer accepts, or a dict of tensors.
        known: the names of the model's parameters, by `id`.
        rates_of: returns the run's learning rates, given the last parts of parameter names.
        keep_frozen: whether to include frozen parameters, which the caller may unfreeze later.
    """
    given_groups = _listed(parameters)
    if not given_groups or not isinstance(given_groups[0], Mapping):
        given_groups = [{"params": given_groups}]  # Bare parameters form one group.
    groups = []
    names: dict[int, str] = {}
    has_trainable = False
    for group in given_groups:
        if not isinstance(group, Mapping) or "params" not in group:
            raise TypeError('a parameter group must be a dict, as in {"params": ..., "lr": 0.1}')

        # First, check and name the group's tensors. A member is (suffix, tensor), where the suffix
        # is the last part of the name. It selects the learning rate, so that prompts get their own
        # rate also inside a module that wraps the model.
        members: list[tuple[str, Tensor]] = []
        in_earlier_groups = set(names)
        for item in _listed(group["params"]):
            tensor = item[1] if isinstance(item, tuple) else item  # From `named_parameters`
            if not isinstance(tensor, Tensor):
                raise TypeError(
                    f"a {type(tensor).__name__} cannot be trained; pass its parameters()"
                )
            if id(tensor) in in_earlier_groups:
                raise ValueError("a parameter is in two parameter groups; remove it from one")
            is_kept = tensor.requires_grad or (keep_frozen and type(tensor) is nn.Parameter)
            if is_kept and id(tensor) not in names:  # A repetition within the group is dropped.
                name = known.get(id(tensor), str(len(names)))  # Other tensors are numbered.
                names[id(tensor)] = name
                has_trainable |= tensor.requires_grad
                members.append((name.rpartition(".")[2], tensor))

        # Then, create one group per learning rate: the group's own, or else each of the rates that
        # the run gives its members.
        suffixes = list(dict.fromkeys(suffix for suffix, _ in members))
        rates = dict.fromkeys(suffixes, group["lr"]) if "lr" in group else rates_of(suffixes)
        for lr in dict.fromkeys(rates.values()):
            tensors = [tensor for suffix, tensor in members if rates[suffix] == lr]
            groups.append({**group, "params": tensors, "lr": lr})
    if not has_trainable:
        raise ValueError("there is nothing to train; pass parameters with requires_grad=True")
    return groups, names


def _listed(values: Any) -> list[Any]:
    """Return the items of a collection as a list; a single tensor or group is one item."""
    if isinstance(values, Tensor) or (isinstance(values, Mapping) and "params" in values):
        return [values]
    return list(values.values() if isinstance(values, Mapping) else values)


def torch_optimizer(
    groups: list[dict[str, Any]],
    names: Mapping[int, str],
    settings: Optimizer,
    clients: Callable[[], Clients],
    internal: bool,
) -> torch.optim.Optimizer:
    """Return the run's optimizer for the result of `parameter_groups`.

    An `internal` one is never seen by the user, so it need not be a real `torch.optim` optimizer.
    `clients` returns the argument of a custom optimizer's `init`.
    """
    # These are the options, such as "weight_decay", that the user has set for single groups.
    group_options = sorted({key for group in groups for key in group} - {"params", "lr", "name"})
    options: dict[str, Any] = {"lr": groups[0]["lr"], "weight_decay": settings.weight_decay}
    optimizer: torch.optim.Optimizer
    if internal and type(settings) is SGD and not group_options:
        return cast(torch.optim.Optimizer, _InternalSGD(groups, settings))
    if type(settings) is SGD:
        optimizer = torch.optim.SGD(groups, momentum=settings.momentum, **options)
    elif type(settings) is Adam or type(settings) is AdamW:
        adam_class = torch.optim.Adam if type(settings) is Adam else torch.optim.AdamW
        optimizer = adam_class(groups, betas=(settings.beta1, settings.beta2), **options)
    elif group_options:
        raise ValueError(
            f"{settings.as_setting} has no {group_options[0]} per parameter group; give a group "
            'only "params" and "lr", or use optimizer.name=sgd, adam or adamw'
        )
    else:
        optimizer = _ComponentOptimizer(groups, names, clients())

    # `_ComponentOptimizer` clips the gradients in its own `step`.
    if settings.max_grad_norm and not isinstance(optimizer, _ComponentOptimizer):
        optimizer.register_step_pre_hook(lambda stepping, *_: _clip(stepping, settings))
    if not internal:
        _keep_scheduled_rates(optimizer)
    return optimizer


def _keep_scheduled_rates(optimizer: torch.optim.Optimizer) -> None:
    """Keep `load_state_dict` from restoring the learning rates of an earlier round.

    A factor by which the user's code had changed a rate is restored. If the user halved the earlier
    round's rate of 0.1, and this round's rate is 0.08, loading the state gives 0.04.
    """
    current_rates = [group["lr"] for group in optimizer.param_groups]
    for group in optimizer.param_groups:
        group[_SCHEDULED_RATE] = group["lr"]

    def reschedule(loaded: torch.optim.Optimizer) -> None:
        # Loading has replaced each group's options by the saved ones.
        for group, current in zip(loaded.param_groups, current_rates, strict=False):
            earlier = group.get(_SCHEDULED_RATE, group["lr"])
            if earlier != current:
                group["lr"] = current * (group["lr"] / earlier) if earlier else current
            group[_SCHEDULED_RATE] = current

    optimizer.register_load_state_dict_post_hook(reschedule)


def _clip(optimizer: Any, settings: Optimizer) -> None:
    """Clip the joint norm of all gradients, if the run sets a limit."""
    if settings.max_grad_norm:
        parameters = [tensor for group in optimizer.param_groups for tensor in group["params"]]
        torch.nn.utils.clip_grad_norm_(parameters, settings.max_grad_norm)


class _InternalSGD:
    """The steps of `torch.optim.SGD` without its wrappers, which slow small models by a fifth."""

    def __init__(self, groups: list[dict[str, Any]], settings: SGD) -> None:
        self.param_groups = groups
        self._settings = settings
        self._parameters = [parameter for group in groups for parameter in group["params"]]
        self._buffers: dict[int, Tensor] = {}
        """The momentum of each parameter, by its `id`."""

    def zero_grad(self) -> None:
        for parameter in self._parameters:
            parameter.grad = None

    def step(self) -> None:
        settings = self._settings
        buffers = self._buffers
        _clip(self, settings)
        with torch.no_grad():
            for group in self.param_groups:
                stepped = [tensor for tensor in group["params"] if tensor.grad is not None]
                if not stepped:
                    continue
                # As lists, the tensors need only a few kernels on a GPU.
                steps: Any = [parameter.grad for parameter in stepped]
                if settings.weight_decay:
                    steps = torch._foreach_add(steps, stepped, alpha=settings.weight_decay)
                if settings.momentum:
                    self._accumulate(stepped, steps)
                    steps = [buffers[id(parameter)] for parameter in stepped]
                torch._foreach_add_(stepped, steps, alpha=-group["lr"])

    def _accumulate(self, parameters: list[Tensor], grads: Sequence[Tensor]) -> None:
        """Add the gradients to the momentum, which starts as the first gradient."""
        buffers = []
        added = []
        for parameter, grad in zip(parameters, grads, strict=True):
            if id(parameter) in self._buffers:
                buffers.append(self._buffers[id(parameter)])
                added.append(grad)
            else:
                self._buffers[id(parameter)] = grad.clone()
        if buffers:
            torch._foreach_mul_(buffers, self._settings.momentum)
            torch._foreach_add_(buffers, added)

    def state_dict(self) -> dict[str, Any]:
        state = {}
        if self._buffers:  # Plain SGD need not visit its parameters.
            for place, parameter in enumerate(self._parameters):
                if id(parameter) in self._buffers:
                    state[place] = {"momentum_buffer": self._buffers[id(parameter)]}
        return {"state": state}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        for place, parameter in enumerate(self._parameters):
            buffer = state["state"].get(place, {}).get("momentum_buffer")
            if buffer is not None:
                self._buffers[id(parameter)] = buffer.to(parameter)


class _ComponentOptimizer(torch.optim.Optimizer):
    """Runs an `fs.Optimizer` that `torch.optim` does not have, such as SAM or a custom one."""

    def __init__(self, groups: Any, names: Mapping[int, str], clients: Clients) -> None:
        super().__init__(groups, {"lr": groups[0]["lr"]})
        self._names = names
        self._clients = clients

    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None) -> None:  # type: ignore[override]
        """Take a step from the current gradients; SAM recomputes them with `closure`."""
        settings = self._clients.run.optimizer
        trained = [
            (parameter, group["lr"])
            for group in self.param_groups
            for parameter in group["params"]
            if parameter.requires_grad
        ]
        named = {self._names[id(parameter)]: parameter for parameter, _ in trained}
        rates = {self._names[id(parameter)]: lr for parameter, lr in trained}
        # An `fs.Optimizer` works on tensors with one row per client. These are views with one row.
        params = Payload({name: value.detach()[None] for name, value in named.items()})

        # SAM takes the gradient at `perturbed` parameters; other optimizers return None here.
        perturbed = settings.perturb(params, _gradients(named))
        if perturbed is not None:
            if closure is None:
                raise ValueError(
                    f"{settings.as_setting} computes the gradient twice; use client.train(), or "
                    "pass step() a function that recomputes the loss and its gradients"
                )
            original = {name: value.clone() for name, value in params.items()}
            # `write_back` copies the second payload of each pair into the first, in place.
            write_back((params, perturbed))
            with torch.enable_grad():
                closure()
            write_back((params, Payload(original)))
        _clip(self, settings)

        # The state of all parameters is stored under the first one.
        first_parameter, _ = trained[0]
        state = self.state[first_parameter]
        if not state:
            state.update(settings.init(params, self._clients), step=0)
        state["step"] += 1
        moments = Payload({name: value for name, value in state.items() if name != "step"})
        # `update` may replace the entries of these copies instead of changing them in place.
        new_params = Payload(params)
        new_moments = Payload(moments)
        # `decayed` adds the weight decay term to the gradients.
        grads = settings.decayed(params, _gradients(named))
        settings.update(new_params, grads, new_moments, rates, state["step"])
        write_back((params, new_params), (moments, new_moments))


def _gradients(parameters: Mapping[str, Tensor]) -> Payload:
    """Return the gradients with a leading axis for the client; unused parameters get zeros."""
    grads = {}
    for name, parameter in parameters.items():
        grad = torch.zeros_like(parameter) if parameter.grad is None else parameter.grad
        grads[name] = grad[None]
    return Payload(grads)
