"""The component for an optimizer of `torch.optim`, or for a user's own class of that kind.

Each such optimizer gets a subclass of `TorchOptimizer`, whose settings are the options of its
constructor. A setting is a scalar, so a tuple becomes one setting per item: `betas` gives
`optimizer.beta1` and `optimizer.beta2`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Set
from functools import lru_cache, partial
from inspect import Parameter
from itertools import compress
from operator import not_
from types import FunctionType
from typing import Any, ClassVar

from fedscale.core.containers.mappings import without
from fedscale.core.factories import CallableComponent, component_from_callable, parameters
from fedscale.core.lazy import torch
from fedscale.core.part import ConfigError, NotNegative, Origin, RunSettings, overrides_hook
from fedscale.local import torch_trials
from fedscale.local.optimizers import RESOLVERS, SGD, Optimizer
from fedscale.tasks.metrics.options import option_types

PREFIX = "torch.optim:"
_SWITCHES = ("capturable", "differentiable", "maximize")
"""These options are recorded only if they are set, because PyTorch's versions differ in them."""
_MODEL_NAMES = ("model", "module", "net", "network")


class TorchOptimizer(CallableComponent, Optimizer):
    """A `torch.optim.Optimizer`, of which each client gets its own instance."""

    cohort_aware: ClassVar[bool] = True
    _tuples: ClassVar[Mapping[str, tuple[str, ...]]] = {}
    """The settings that hold the items of each tuple option."""

    @property
    def options(self) -> dict[str, Any]:
        """The keyword arguments of the constructor, except `lr`."""
        options = super().options
        for name, item_names in self._tuples.items():
            options[name] = tuple(options.pop(item, None) for item in item_names)
        if _takes(self.source[0], "weight_decay"):
            options["weight_decay"] = self.weight_decay
        return options

    def _build(
        self, groups: list[dict[str, Any]], model: torch.nn.Module | None = None
    ) -> torch.optim.Optimizer:
        """Return the optimizer for parameter groups that each have their learning rate.

        A function that takes the model gets `model`, or else a trial module with these parameters.
        """
        first, *others = groups
        is_plain_list = not others and first.keys() == {"params", "lr"}
        if not self._takes_model:
            params = first["params"] if is_plain_list else groups
            return self._call(params, first["lr"])
        if not is_plain_list:
            raise ValueError(
                f"{self.as_setting} takes the model and forms the parameter groups, but this "
                "method forms its own; let the function take parameters instead"
            )
        if model is None:
            return torch_trials.on_trial_module(
                partial(self._call, lr=first["lr"]), first["params"]
            )
        optimizer = self._call(model, first["lr"])
        _keep_only(optimizer, first["params"])
        return optimizer

    def _call(self, first_argument: Any, lr: float) -> torch.optim.Optimizer:
        optimizer: torch.optim.Optimizer = self.source[0](first_argument, lr=lr, **self.options)
        return optimizer

    @property
    def _builds_torch_optimizer(self) -> bool:
        return True

    @property
    def _takes_model(self) -> bool:
        return _takes_model(self.source[0])

    @property
    def _is_from_pytorch(self) -> bool:
        return self.origin is not None and self.origin.installed

    @property
    def _has_own_groups(self) -> bool:
        return not self._is_from_pytorch

    def __reduce_ex__(self, protocol: Any) -> Any:
        if not self._is_from_pytorch:  # A configuration pickles a user's class with its code.
            return super().__reduce_ex__(protocol)
        stated = {name: vars(self)[name] for name in self.model_fields_set}
        return _unpickle, (self.source[0], stated)

    @property
    def _takes_closure(self) -> bool:
        return torch_trials.needs_closure(self)

    @property
    def _group_options(self) -> dict[str, Any]:
        return {"weight_decay": self.weight_decay, **self.options}

    @property
    def _equivalent_sgd(self) -> SGD | None:
        """The built-in optimizer that takes the same steps, if there is one."""
        options = torch_trials.sgd_options(self)
        return None if options is None else SGD.model_construct(**options, carry=self.carry)

    @property
    def offers(self) -> Set[str]:
        """The tags of the built-in SGD for `torch.optim.SGD`, and none for other optimizers."""
        if self._has_own_groups and torch_trials.has_own_rates(self):
            return torch_trials.SGD_TAGS  # `check` refuses the methods that need them.
        sgd = self._equivalent_sgd
        return sgd.offers if sgd else frozenset()

    def effective_steps(self, steps: torch.Tensor) -> torch.Tensor:
        """Return each client's effective number of steps, which only SGD defines."""
        sgd = self._equivalent_sgd
        return sgd.effective_steps(steps) if sgd else steps

    @classmethod
    def _as_scalars(cls, settings: Mapping[str, Any]) -> Mapping[str, Any]:
        scalars = without(settings, *cls._tuples)
        for name in cls._tuples.keys() & settings.keys():
            item_names = cls._tuples[name]
            value = settings[name]
            items = value.split(",") if isinstance(value, str) else value
            if not isinstance(items, tuple | list) or len(items) != len(item_names):
                keys = " and ".join(f"optimizer.{item}" for item in item_names)
                raise ConfigError(
                    f"optimizer.{name}={value}: this option has {len(item_names)} items, each of "
                    f"which is a setting; set {keys}"
                )
            pairs = zip(item_names, items, strict=True)
            scalars |= {item_name: item for item_name, item in pairs if item is not None}
        return scalars

    def check(self, run: RunSettings) -> None:
        """Take trial steps, and reject the runs in which the optimizer cannot work."""
        if self.weight_decay and not _takes(self.source[0], "weight_decay"):
            raise ConfigError(
                f"{self.as_setting}: this optimizer has no weight decay; set "
                "optimizer.weight_decay=0"
            )
        methods = [part for part in run.parts if part.needs & torch_trials.SGD_TAGS]
        if methods and torch_trials.has_own_rates(self):
            raise ConfigError(
                f"{self.as_setting}: a parameter group has its own learning rate, but "
                f"{methods[0].as_setting} divides all changes by local.lr; use lr in every group"
            )
        if self._takes_model and not run.backbone._has_plain_path:
            raise ConfigError(
                f"{self.as_setting}: this function takes the model, but {run.backbone.as_setting} "
                "is trained without a module; let the function take parameters instead"
            )
        if self._takes_closure and (conflict := self._closure_conflict(run)):
            raise ConfigError(f"{self.as_setting}: its step() needs a closure, {conflict}")
        keeps_state = self.carry or run.regime.cycles
        keeps_state |= getattr(run.regime, "mix_after", "") == "batch"
        # An `Algorithm` may change the parameter groups between calls, so it does not keep them.
        if keeps_state and not torch_trials.can_resume(self, with_groups=run.algorithm is None):
            remedy = "set optimizer.carry=false" if self.carry else "choose another optimizer.name"
            raise ConfigError(
                f"{self.as_setting}: this run keeps the optimizer's state between calls, which "
                f"must then consist of tensors and numbers in optimizer.state; {remedy}"
            )

    def _closure_conflict(self, run: RunSettings) -> str:
        """Return why the run cannot evaluate the loss again within a step, with the remedy."""
        if not run.backbone._has_plain_path:
            return f"which {run.backbone.as_setting} cannot provide; choose another optimizer.name"
        if run.devices is not None:
            return "whose calls the simulated time cannot count; set devices.name=none"
        if run.algorithm is not None and self.max_grad_norm:
            return "whose gradients this method does not clip; set optimizer.max_grad_norm=0"
        if self.options.get("line_search_fn") and overrides_hook(run.local, "train"):
            return (
                f"whose loss lacks the correction of {run.local.as_setting}; remove "
                "optimizer.line_search_fn"
            )
        return ""


def _takes(make: Callable[..., Any], name: str) -> bool:
    """Return whether an optimizer has the option `name`, perhaps through `**kwargs`."""
    declared = parameters(make)
    has_kwargs = any(each.kind is Parameter.VAR_KEYWORD for each in declared.values())
    return name in declared or (has_kwargs and name == "lr")


@lru_cache(maxsize=256)
def _takes_model(make: Callable[..., Any]) -> bool:
    """Return whether the name or the annotation of the first parameter says that it is a module."""
    first, *_ = parameters(make).values()
    annotation = getattr(first.annotation, "__name__", str(first.annotation))
    return first.name in _MODEL_NAMES or annotation.rpartition(".")[2] == "Module"


def _keep_only(optimizer: torch.optim.Optimizer, trained: list[torch.Tensor]) -> None:
    """Remove the parameters that the method leaves fixed, such as a body while a head trains."""
    trained_ids = set(map(id, trained))
    for group in optimizer.param_groups:
        kept = [id(parameter) in trained_ids for parameter in group["params"]]
        for parameter in compress(group["params"], map(not_, kept)):
            optimizer.state.pop(parameter, None)
        for key in group.keys() & {"params", "param_names"}:
            group[key] = list(compress(group[key], kept))


def _item_names(name: str, count: int) -> tuple[str, ...]:
    """Return the settings for the items of a tuple, such as beta1 and beta2 for `betas`."""
    singular = name if name == "eps" else name.removesuffix("s")
    return tuple(f"{singular}{number}" for number in range(1, count + 1))


def _is_tuple_of_numbers(value: Any) -> bool:
    if not isinstance(value, tuple | list) or not value:
        return False
    return all(item is None or type(item) in (int, float) for item in value)


@lru_cache(maxsize=256)
def _wrap(make: Callable[..., Any]) -> type[Optimizer]:
    """Create the component class for an optimizer's class, or for a function that builds one."""
    inner: Any = make.func if isinstance(make, partial) else make
    if not _takes(make, "lr") or "lr" in getattr(make, "keywords", {}):
        raise ConfigError(
            f"{inner.__name__} must take the learning rate from the run, as in "
            f"{inner.__name__}(params, lr); give it that parameter, and set local.lr"
        )
    first, *_ = parameters(make)
    declared = without(parameters(make, with_forwarded=True), first, "lr")

    tuples = {}
    options = {}
    for name, parameter in declared.items():
        if not _is_tuple_of_numbers(parameter.default):
            options[name] = parameter
            continue
        tuples[name] = _item_names(name, len(parameter.default))
        for item_name, item in zip(tuples[name], parameter.default, strict=True):
            options[item_name] = Parameter(item_name, Parameter.KEYWORD_ONLY, default=item)

    # Every optimizer has this setting. Only another default makes it one of the class's own.
    decay = options.pop("weight_decay", None)
    has_default_decay = decay and isinstance(decay.default, int | float) and decay.default
    own_decay = (
        {"weight_decay": (NotNegative, decay.default)} if decay and has_default_decay else {}
    )

    attributes: dict[str, Any] = {"_tuples": tuples}
    if make is getattr(torch.optim, inner.__name__, None):
        attributes["origin"] = Origin(PREFIX + inner.__name__, installed=True)
        for name in options.keys() & _SWITCHES:
            options[name] = options[name].replace(default=None)
    return component_from_callable(
        TorchOptimizer,
        make,
        filled=(),
        option_types=option_types(options, is_sklearn=False),
        candidates=options,
        redeclared=own_decay,
        **attributes,
    )


def _unpickle(make: Callable[..., Any], settings: Mapping[str, Any]) -> Optimizer:
    return _wrap(make)(**settings)


def _resolve(found: Any) -> type[Optimizer] | None:
    """Return the component class for a name in `torch.optim`, an optimizer class or a function."""
    if isinstance(found, str):
        if not found.startswith(PREFIX):
            return None
        classes = {name: value for name, value in vars(torch.optim).items() if _is_class(value)}
        if found.removeprefix(PREFIX) not in classes:
            raise ConfigError(f"PyTorch has no such optimizer; use {', '.join(sorted(classes))}")
        return _wrap(classes[found.removeprefix(PREFIX)])
    if isinstance(found, torch.optim.Optimizer):
        name = type(found).__name__
        raise ConfigError(
            f"optimizer={name}(...): each client needs its own instance; pass the class {name}, "
            "and set local.lr and the options as optimizer.NAME"
        )
    inner = found.func if isinstance(found, partial) else found
    is_factory = isinstance(inner, FunctionType) and bool(parameters(found))
    return _wrap(found) if _is_class(inner) or is_factory else None


def _is_class(value: Any) -> bool:
    base = torch.optim.Optimizer
    return isinstance(value, type) and issubclass(value, base) and value is not base


RESOLVERS.append(_resolve)
