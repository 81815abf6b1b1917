"""Learn how a `torch.optim` optimizer behaves, from a few steps on stand-in parameters.

The interface of `torch.optim` does not declare whether `step` needs a closure, or what state an
optimizer keeps. `settings` is always the `TorchOptimizer` that builds the optimizer.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import lru_cache
from typing import Any

from fedscale.core.lazy import torch, with_float32_default
from fedscale.core.part import ConfigError

Path = tuple[Any, ...]
"""The keys that lead to a value in an optimizer's `state_dict`."""

_RATE = 0.01
_STEPS_AFTER_RESUMING = 12
"""Some optimizers act only every few steps, as Lookahead does."""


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
    tensors = [tensor for group in optimizer.param_groups for tensor in group["params"]]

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


def _build(settings: Any, start: torch.Tensor | None = None) -> torch.optim.Optimizer:
    weight = torch.linspace(-1, 0.5, 6).view(2, 3) if start is None else start.detach().clone()
    optimizer = settings._build([{"params": [torch.nn.Parameter(weight)], "lr": _RATE}])
    if not isinstance(optimizer, torch.optim.Optimizer):
        raise TypeError(f"it returned {type(optimizer).__name__}, not a torch.optim.Optimizer")
    return optimizer


def _weight(optimizer: torch.optim.Optimizer) -> torch.Tensor:
    weight: torch.Tensor = next(
        each for group in optimizer.param_groups for each in group["params"]
    )
    return weight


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
        resumed = _build(settings, _weight(original))
        load_leaves(resumed, kept)
        for optimizer in (original, resumed):
            take_steps(optimizer, _STEPS_AFTER_RESUMING, with_closure)
    except Exception:  # A custom `state_dict` may have any form.
        return False
    return torch.equal(_weight(original), _weight(resumed))


@lru_cache(maxsize=1024)
@with_float32_default
def sgd_options(settings: Any) -> dict[str, Any] | None:
    """Return `momentum` and `nesterov` if all parameters get ordinary SGD at the given rate."""
    # A user's function may group the parameters by their shapes or positions.
    shapes = [(2, 2, 3, 3), (2,), (3, 2), (3,), (2, 3), (2,)]
    params = [torch.nn.Parameter(torch.zeros(shape)) for shape in shapes]
    try:
        with fixed_generators():
            optimizer = settings._build([{"params": params, "lr": _RATE}])
    except Exception:  # If this matters, `needs_closure` reports it.
        return None
    if type(optimizer) is not torch.optim.SGD:
        return None
    options = {name: optimizer.param_groups[0][name] for name in ("momentum", "nesterov")}
    expected = {**options, "lr": _RATE, "dampening": 0, "maximize": False}
    groups = optimizer.param_groups
    is_ordinary = all(group[name] == expected[name] for group in groups for name in expected)
    return options if is_ordinary and options["momentum"] < 1 else None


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
