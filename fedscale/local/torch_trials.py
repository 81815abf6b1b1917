"""Learn how a `torch.optim` optimizer behaves, from a few steps on stand-in parameters.

The interface of `torch.optim` does not declare whether `step` needs a closure, or what state an
optimizer keeps. `settings` is always the `TorchOptimizer` that builds the optimizer.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any

from fedscale.core.lazy import torch, with_float32_default
from fedscale.core.part import ConfigError

Path = tuple[Any, ...]
"""The keys that lead to a value in an optimizer's `state_dict`."""
Shapes = tuple[tuple[int, ...], ...]
GroupOptions = dict[str, Any]
"""Those options of a parameter group that a schedule may set: `lr`, `momentum` and `betas`."""

SGD_TAGS = frozenset({"plain steps", "mean gradients"})
"""What the methods need that divide a parameter's change by the learning rate."""

_RATE = 0.01
_OTHER_RATE = 0.0137
"""A group with a fixed rate cannot match both rates."""
_MATRIX: Shapes = ((2, 3),)
_NETWORK: Shapes = ((2, 2, 3, 3), (2,), (3, 2), (3,), (2, 3), (2,))
"""A user's function may group the parameters by their shapes or positions."""
_STEPS_AFTER_RESUMING = 12
"""Some optimizers act only every few steps, as Lookahead does."""


@dataclass(frozen=True)
class Layout:
    """What decides the parameter groups that the user's optimizer forms.

    Attributes:
        groups: the rate and the parameters' shapes of each group that it is given.
        names: the names of a model's parameters, if its function takes the model.
        model: that model, which a cache of layouts must not keep alive.
    """

    groups: tuple[tuple[float, Shapes], ...]
    names: tuple[str, ...] = ()
    model: weakref.ref[torch.nn.Module] | None = field(default=None, compare=False)


@contextmanager
def fixed_generators(device: torch.device | None = None) -> Iterator[None]:
    """Seed the global random generators for the `with` block, and restore them afterwards."""
    from fedscale.models import seeding  # This imports torch.

    device = device or torch.device("cpu")
    with seeding.preserve_generators(device):
        seeding.seed_all_generators(0, device)
        yield


def take_steps(optimizer: torch.optim.Optimizer, count: int, with_closure: bool) -> None:
    """Take steps on a smooth loss. They need no backward pass, which a run would count."""
    tensors = _weights(optimizer)

    def closure() -> Any:
        for tensor in tensors:
            tensor.grad = (tensor.detach() - 1).tanh()
        return sum((tensor.detach() - 1).cosh().log().sum() for tensor in tensors)

    with fixed_generators(tensors[0].device):
        for _ in range(count):
            closure()
            if with_closure:
                optimizer.step(closure)
            else:
                optimizer.step()


def on_trial_module(
    make: Callable[[torch.nn.Module], torch.optim.Optimizer], params: Sequence[torch.Tensor]
) -> torch.optim.Optimizer:
    """Call a function that takes the model, before the run has built one."""
    from fedscale.local import trial_modules  # This imports torch.

    try:
        return make(trial_modules.Plain(params))
    except AttributeError, TypeError:  # The function addresses a layer, as in `model.fc`.
        return make(trial_modules.WithAnyLayer(params))


def _build(settings: Any) -> torch.optim.Optimizer:
    weight = torch.linspace(-1, 0.5, 6).view(2, 3)
    optimizer = settings._build([{"params": [torch.nn.Parameter(weight)], "lr": _RATE}])
    if not isinstance(optimizer, torch.optim.Optimizer):
        raise TypeError(f"it returned {type(optimizer).__name__}, not a torch.optim.Optimizer")
    return optimizer


def _weights(optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
    return [each for group in optimizer.param_groups for each in group["params"]]


@lru_cache(maxsize=1024)
@with_float32_default
def needs_closure(settings: Any) -> bool:
    """Return whether `step` works only with a closure, as that of L-BFGS does.

    Raises:
        ConfigError: the optimizer rejects its options, or cannot take a step at all.
    """
    errors = []
    for with_closure in (False, True):
        try:
            with fixed_generators():
                take_steps(_build(settings), 1, with_closure)
        except Exception as error:
            errors.append(" ".join(f"{type(error).__name__}: {error}".split()))
        else:
            return with_closure
    raise ConfigError(
        f"{settings.as_setting}: a trial step failed ({errors[-1]}); correct the optimizer.* "
        "settings, or choose another optimizer.name"
    )


@lru_cache(maxsize=1024)
@with_float32_default
def can_resume(settings: Any, with_groups: bool) -> bool:
    """Return whether a new instance with the `state_leaves` of an old one takes the same steps."""
    with_closure = needs_closure(settings)
    try:
        original = _build(settings)
        take_steps(original, 3, with_closure)
        leaves = state_leaves(original, settings)
        if not all(map(is_storable, leaves.values())):
            return False
        kept = {path: leaves[path] for path in leaves if with_groups or path[0] == "state"}
        resumed = _build(settings)
        for new, old in zip(_weights(resumed), _weights(original), strict=True):
            new.data.copy_(old.data)
        load_leaves(resumed, kept)
        for optimizer in (original, resumed):
            take_steps(optimizer, _STEPS_AFTER_RESUMING, with_closure)
    except Exception:  # A custom `state_dict` may have any form.
        return False
    return all(map(torch.equal, _weights(original), _weights(resumed)))


@lru_cache(maxsize=1024)
@with_float32_default
def sgd_options(settings: Any) -> dict[str, Any] | None:
    """Return `momentum` and `nesterov` if all parameters get ordinary SGD at the given rate."""
    try:
        optimizer = build_for(settings, Layout(((_RATE, _NETWORK),)))
    except Exception:  # If this matters, `needs_closure` reports it.
        return None
    if type(optimizer) is not torch.optim.SGD or has_own_rates(settings):
        return None
    options = {name: optimizer.param_groups[0][name] for name in ("momentum", "nesterov")}
    expected = {**options, "dampening": 0, "maximize": False}
    groups = optimizer.param_groups
    is_ordinary = all(group[name] == expected[name] for group in groups for name in expected)
    return options if is_ordinary and options["momentum"] < 1 else None


@with_float32_default
def build_for(settings: Any, layout: Layout) -> torch.optim.Optimizer:
    """Return an optimizer that is never stepped, for a model or for parameters without memory."""
    model = layout.model() if layout.model else None
    zero = torch.zeros((), device="cpu")
    groups = [
        {"params": [torch.nn.Parameter(zero.expand(shape)) for shape in shapes], "lr": lr}
        for lr, shapes in layout.groups
    ]
    with fixed_generators():
        optimizer: torch.optim.Optimizer = settings._build(groups, model)
    return optimizer


def group_options(optimizer: torch.optim.Optimizer) -> list[GroupOptions]:
    """Return the current options of each parameter group."""
    return [
        {"lr": float(group["lr"])}
        | {key: group[key] for key in ("momentum", "betas") if key in group}
        for group in optimizer.param_groups
    ]


@lru_cache(maxsize=1024)
def trial_shapes(settings: Any) -> Shapes:
    """Return the parameters of a small network, or a matrix if the optimizer rejects those."""
    try:
        build_for(settings, Layout(((_RATE, _NETWORK),)))
    except Exception:
        return _MATRIX
    return _NETWORK


@lru_cache(maxsize=1024)
def trial_groups(settings: Any) -> dict[float, list[GroupOptions]]:
    """Return the optimizer's groups for two learning rates, or {} if it cannot be built."""
    shapes = trial_shapes(settings)
    try:
        return {
            lr: group_options(build_for(settings, Layout(((lr, shapes),))))
            for lr in (_RATE, _OTHER_RATE)
        }
    except Exception:  # `needs_closure` reports it.
        return {}


@lru_cache(maxsize=1024)
def leading_rate(settings: Any, lr: float) -> float:
    """Return `lr` if a parameter group gets it, and otherwise the groups' highest rate."""
    optimizer = build_for(settings, Layout(((lr, trial_shapes(settings)),)))
    rates: list[float] = [group["lr"] for group in group_options(optimizer)]
    return lr if lr in rates else max(rates)


def ignores_rate(settings: Any) -> bool:
    """Return whether no parameter group has the learning rate that is passed in."""
    trials = trial_groups(settings)
    return any(all(group["lr"] != lr for group in groups) for lr, groups in trials.items())


def has_own_rates(settings: Any) -> bool:
    """Return whether some parameter group has another learning rate than the one passed in."""
    return any(
        group["lr"] != lr for lr, groups in trial_groups(settings).items() for group in groups
    )


def is_storable(value: Any) -> bool:
    """Return whether a value of an optimizer's state fits into a tensor of a fixed shape."""
    return value is None or isinstance(value, torch.Tensor | int | float)


def state_leaves(optimizer: torch.optim.Optimizer, settings: Any) -> dict[Path, Any]:
    """Return the values of an optimizer's state, including the counters in its parameter groups."""
    state_dict = optimizer.state_dict()
    leaves = dict(_leaves(("state",), state_dict["state"]))
    options = {"lr", *settings._group_options}  # Each round sets these anew.
    for index, group in enumerate(state_dict["param_groups"]):
        for key, value in group.items():
            if key not in options and is_storable(value):
                leaves["param_groups", index, key] = value
    return leaves


def _leaves(path: Path, value: Any) -> Iterator[tuple[Path, Any]]:
    if not isinstance(value, Mapping):
        yield path, value
        return
    for key, item in value.items():
        yield from _leaves((*path, key), item)


def load_leaves(optimizer: torch.optim.Optimizer, leaves: Mapping[Path, Any]) -> None:
    """Load copies of the values that `state_leaves` has returned into a new optimizer."""
    state_dict = optimizer.state_dict()
    for (*parents, key), value in leaves.items():
        owner: Any = state_dict
        for parent in parents:
            owner = owner[parent] if isinstance(owner, Sequence) else owner.setdefault(parent, {})
        owner[key] = value.clone() if isinstance(value, torch.Tensor) else value
    optimizer.load_state_dict(state_dict)
