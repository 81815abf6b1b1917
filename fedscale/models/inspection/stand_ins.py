"""The objects that a model's code gets instead of its layers and tensors while it is inspected.

A stand-in reveals neither the values of a tensor nor the batch size. It reports each allowed use,
such as `self.fc(x)` or `x + y`, to its tracer, which checks the operation and returns the stand-in
for the result. Any other use, such as `if x > 0`, raises the tracer's error.

The model's code may ask a stand-in for any public attribute, so a stand-in's own attributes start
with an underscore. The tracer reads them too.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Protocol

from torch import Tensor, nn

from fedscale.core.torch_internals import tree_leaves, tree_map_only
from fedscale.models.inspection import operations as known
from fedscale.models.inspection.variables import OutsideVariables
from fedscale.models.state import own_buffers, own_parameters

_CONTAINERS = nn.Sequential, nn.ModuleList, nn.ModuleDict, nn.ParameterList, nn.ParameterDict


class _Tracer(Protocol):
    """What a stand-in needs from the tracer that created it."""

    training: bool
    """The value of `self.training` in the model's code."""
    trained: dict[int, str]
    """The paths of the trained parameters, by their IDs."""
    batch_size: BatchSizeStandIn
    variables: OutsideVariables

    def unknown(self, what: str) -> Exception:
        """Return the error that says that the model uses `what`, which is not supported."""

    def wrap(self, value: Any, name: str) -> Any:
        """Return what the model's code gets instead of `value`, which it knows as `name`."""

    def call_layer(self, module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        """Check and run a layer."""

    def call_function(
        self, name: str, function: Callable[..., Any], /, *args: Any, **kwargs: Any
    ) -> TensorStandIn:
        """Check and run the tensor operation `name`, such as "relu"."""


class StandIn:
    """An object about which the model's code can find out nothing.

    Every use of it raises an `UnknownModelError` that mentions `name`. Each subclass allows a few
    uses by overriding the corresponding methods.
    """

    def __init__(self, tracer: _Tracer, name: str) -> None:
        self._tracer = tracer
        self._name = name

    def _refuse(self, *_: Any, **__: Any) -> Any:
        raise self._tracer.unknown(self._name)

    __getattr__ = __call__ = __bool__ = __eq__ = __ne__ = __hash__ = __index__ = _refuse
    __lt__ = __le__ = __gt__ = __ge__ = __iter__ = __getitem__ = __format__ = __str__ = _refuse


class BatchSizeStandIn(StandIn):
    """The batch size. Its only allowed use is as the first size in `x.view(batch_size, …)` or
    `x.reshape(batch_size, …)`."""


class NamespaceStandIn(StandIn):
    """A Python module such as `torch`, or what `super()` returns.

    `find` returns a real attribute by name, and the tracer turns that into its stand-in.
    """

    def __init__(self, tracer: _Tracer, name: str, find: Callable[[str], object]) -> None:
        super().__init__(tracer, name)
        self._find = find

    def __getattr__(self, name: str) -> Any:
        return self._tracer.wrap(self._find(name), f"{self._name}.{name}")


class LayerStandIn(StandIn):
    """The model or one of its submodules."""

    def __init__(self, tracer: _Tracer, module: Any) -> None:
        super().__init__(tracer, type(module).__name__)
        self._module = module

    def __getattr__(self, name: str) -> Any:
        module = self._module
        tracer = self._tracer
        if name == "training":
            return tracer.training
        if isinstance(getattr(type(module), name, None), property):
            raise tracer.unknown(f"the property {name}")
        value = getattr(module, name)
        if hasattr(type(module), name):
            tracer.variables.add(partial(getattr, type(module), name))
        if isinstance(value, Tensor) and name in own_parameters(module) | own_buffers(module):
            # A trained parameter is its own only source. A buffer or frozen weight has none.
            is_trained = id(value) in tracer.trained
            trained_sources = frozenset([id(value)] if is_trained else [])
            return TensorStandIn(tracer, value, batched=False, trained_sources=trained_sources)
        return tracer.wrap(value, f"self.{name}")

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Trace a call of the layer."""
        return self._tracer.call_layer(self._module, *args, **kwargs)

    def __bool__(self) -> bool:
        return bool(self._module)

    def __iter__(self) -> Iterator[Any]:
        return (self._tracer.wrap(item, self._name) for item in self._container())

    def __len__(self) -> int:
        return len(self._container())

    def __getitem__(self, index: int | slice | str) -> Any:
        return self._tracer.wrap(self._container()[index], self._name)

    def _container(self) -> Any:
        """Return the real module, which must be a container such as `nn.ModuleList`."""
        if type(self._module) not in _CONTAINERS:
            self._refuse()
        return self._module


class TensorStandIn(StandIn):
    """The stand-in for a tensor.

    Attributes:
        _tensor: the real tensor.
        _batched: whether its dimension 0 is the batch. This is False for weights and constants.
        _trained_sources: the IDs of the trained parameters that get a gradient through it.
        _modified: whether an in-place operation has changed it.
    """

    def __init__(
        self,
        tracer: _Tracer,
        tensor: Tensor,
        batched: bool,
        trained_sources: frozenset[int] = frozenset(),
    ) -> None:
        super().__init__(tracer, "the values of a tensor")
        self._tensor = tensor
        self._batched = batched
        self._trained_sources = trained_sources
        self._modified = False

    def __getattr__(self, name: str) -> Any:
        if name in ("ndim", "dim", "device", "dtype"):
            return getattr(self._tensor, name)
        if name == "mT":
            return self.transpose(-2, -1)
        if name not in known.FUNCTIONS:
            raise self._tracer.unknown(f"Tensor.{name}")
        # For example, `x.mean(1)` becomes `call_function("mean", Tensor.mean, x, 1)`.
        return partial(self._tracer.call_function, name, getattr(Tensor, name), self)

    @property
    def shape(self) -> tuple[int | BatchSizeStandIn, ...]:
        """The tensor's sizes, with a stand-in for the batch size."""
        sizes = tuple(self._tensor.shape)
        if self._batched:
            return self._tracer.batch_size, *sizes[1:]
        return sizes

    def size(self, dim: int | None = None) -> Any:
        """Return the shape, or its entry `dim`."""
        return self.shape if dim is None else self.shape[dim]


def _define_operators() -> None:
    """Give `TensorStandIn` its operators: `x + y` becomes `call_function("add", add, x, y)`.

    Python looks for a method such as `__add__` on the class and never asks `__getattr__`. This
    function therefore adds these methods to the class, once, when this module is imported.
    """
    # These methods, such as `__rsub__` for `2 - x`, apply if the stand-in is the right operand.
    for name in ("add", "sub", "mul", "truediv", "pow", "matmul"):
        setattr(TensorStandIn, f"__r{name}__", _operator_method(name, reflected=True))
    # Each known function that is also a Python operator gets its method, such as `__getitem__` for
    # "getitem". "concat" is left out, because `operator.concat` is unrelated to `torch.concat`.
    operators = vars(operator).keys() - {"concat"}
    for name in operators & known.FUNCTIONS.keys():
        setattr(TensorStandIn, f"__{name}__", _operator_method(name, reflected=False))


def _operator_method(name: str, reflected: bool) -> Callable[..., TensorStandIn]:
    """Return a method that passes the operator `name`, such as "sub", to a tensor's tracer."""
    function = getattr(operator, name)

    def apply(value: TensorStandIn, *others: object) -> TensorStandIn:
        # Python evaluates `2 - x` as `x.__rsub__(2)`, so a reflected method swaps the operands.
        operands = (*others, value) if reflected else (value, *others)
        return value._tracer.call_function(name, function, *operands)

    return apply


_define_operators()


def tensor_stand_ins(tree: object) -> list[TensorStandIn]:
    """Return the stand-ins for tensors in nested tuples, lists and dictionaries."""
    return [leaf for leaf in tree_leaves(tree) if isinstance(leaf, TensorStandIn)]


def with_real_tensors(tree: object) -> Any:
    """Return nested tuples, lists and dictionaries with real tensors instead of stand-ins."""
    return tree_map_only(TensorStandIn, lambda value: value._tensor, tree)
