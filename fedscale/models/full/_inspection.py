"""Decide from a model's code whether the fast paths compute the same as its plain module.

The `forward` methods are interpreted with stand-ins for `self`, for global names and for tensors.
A stand-in allows only the operations in `_operations`. It reveals neither the values of a tensor
nor the batch size, so the interpretation covers every batch. Anything else makes the model unknown.
"""

from __future__ import annotations

import dis
import math
import operator
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from types import CellType, CodeType, FunctionType, MethodType
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves, tree_map_only

from fedscale._bytecode import referenced_names
from fedscale.models._calling import arguments_for, select_prediction
from fedscale.models._plain import has_global_hooks
from fedscale.models._state import contents, tensor_hooks
from fedscale.models.full import _operations as known
from fedscale.models.full.network import Network

_CONSTANTS = type(None), type(...), bool, int, float, str, slice, range
_OPTIONS = torch.dtype, torch.device, torch.memory_format
_BUILTINS = range, zip, enumerate, reversed, list, tuple, dict, int, float, sum, min, max, getattr
_CONTAINERS = nn.Sequential, nn.ModuleList, nn.ModuleDict, nn.ParameterList, nn.ParameterDict
_HARMLESS = {"forward", "extra_repr", "__init__", "__repr__"}
_ASSIGNMENTS = {"STORE_ATTR", "DELETE_ATTR", "STORE_GLOBAL", "DELETE_GLOBAL", "DELETE_DEREF"}
_IN_PLACE = {"iadd", "isub", "imul", "itruediv", "relu_"}


class UnknownModelError(Exception):
    """The fast paths are not known to apply to a model; the message says why."""


@dataclass
class Findings:
    """What the inspection established about a model that the fast paths may run.

    Attributes:
        dropout: whether training applies dropout.
        only_linear: whether all trained parameters are used by their `nn.Linear` layers only.
        modifies_input: whether an in-place operation may change the batch.
        ends_with_head: whether the prediction is the result of the output layer's only call.
    """

    dropout: bool = False
    only_linear: bool = True
    modifies_input: bool = False
    ends_with_head: bool = False


def inspect_model(network: Network, module: nn.Module, inputs: Any) -> Findings:
    """Inspect `module`, which is the network's model or its output layer, given a batch `inputs`.

    Raises:
        UnknownModelError: the model needs the plain path.
    """
    _check_hooks(module)
    _check_loss(network.loss)
    findings, size = Findings(), len(tree_leaves(inputs)[0])
    network.set_mode(False, size)  # The stand-ins report the mode; real layers only give shapes.
    names = *network.entries.values(), *network.low
    trained = {id(network.module.get_parameter(name)): name for name in names}
    head = network._head_module if network.head else None
    for training in dict.fromkeys((False, network.train != "head")):
        tracer = _Tracer(module, trained, findings, training)
        values = tree_map_only(Tensor, lambda x, t=tracer: _Value(t, x.clone(), True), inputs)  # type: ignore[misc]
        args, kwargs = arguments_for(module, values)
        try:
            with torch.no_grad():
                returned = tracer.call_layer(module, *args, **kwargs)
            prediction = select_prediction(_real(returned), network.shape)
            result = next(v for v in _values(returned) if v._tensor is prediction and v._batched)
        except UnknownModelError:
            raise
        except Exception:  # The model's code may do anything with a stand-in.
            raise tracer.unknown("an operation") from None
        heads = [value is result for layer, value in tracer.calls if layer is head]
        findings.ends_with_head = heads == [True] and not result._modified
    if unused := trained.keys() - result._sources:
        raise UnknownModelError(
            f"the prediction does not use {min(map(trained.__getitem__, unused))}"
        )
    return findings


def _check_hooks(root: nn.Module) -> None:
    """Reject hooks, and methods of `nn.Module` that a class or an instance replaces."""
    if has_global_hooks():
        raise UnknownModelError("global hooks are registered")
    for path, module in root.named_modules(prefix="self"):
        if any(value for name, value in vars(module).items() if name.endswith("_hooks")):
            raise UnknownModelError(f"{path} has a hook")
        for name, value in (module._parameters | module._buffers).items():
            if value is not None and any(tensor_hooks(value)):
                raise UnknownModelError(f"{path}.{name} has a gradient hook")
            if type(value) not in (nn.Parameter, type(None), Tensor) and value.is_cpu:
                raise UnknownModelError(f"{path}.{name} is a {type(value).__name__}")
        if nn.utils.parametrize.is_parametrized(module):
            raise UnknownModelError(f"{path} has a parametrization")
        kinds = type(module).__mro__
        stock = next(kind for kind in kinds if kind.__module__.startswith("torch.nn."))
        replaced = {k for kind in kinds[: kinds.index(stock)] for k in vars(kind)} - _HARMLESS
        for name in sorted({*replaced, *vars(module)}):
            if isinstance(getattr(stock, name, None), FunctionType):
                raise UnknownModelError(f"{path} replaces the method {name}")


def _check_loss(loss: Any) -> None:
    """Reject a custom loss, unless it is one of PyTorch's and so cannot see the model."""
    function, arguments = loss, []
    if type(loss) is partial:
        function, arguments = loss.func, [*loss.args, *loss.keywords.values()]
    stock = getattr(function, "__module__", "") in ("torch.nn.functional", "torch.nn.modules.loss")
    constant = all(type(each) in (*_CONSTANTS, Tensor) for each in arguments)
    if loss is not None and not (stock and constant):
        raise UnknownModelError("it has a custom loss")


class _StandIn:
    """An object about which the model's code can find out nothing."""

    def __init__(self, tracer: _Tracer, name: str) -> None:
        self._tracer, self._name = tracer, name

    def _refuse(self, *_: Any, **__: Any) -> Any:
        raise self._tracer.unknown(self._name)

    __getattr__ = __call__ = __bool__ = __eq__ = __ne__ = __hash__ = __index__ = _refuse
    __lt__ = __le__ = __gt__ = __ge__ = __iter__ = __getitem__ = __format__ = __str__ = _refuse


class _BatchSize(_StandIn):
    """The size of dimension 0, which may only be the first size of a new shape."""


class _Namespace(_StandIn):
    """A Python module such as `torch`, or what `super()` returns."""

    def __init__(self, tracer: _Tracer, name: str, find: Any) -> None:
        super().__init__(tracer, name)
        self._find = find

    def __getattr__(self, name: str) -> Any:
        return self._tracer.wrap(self._find(name), f"{self._name}.{name}")


class _Layer(_StandIn):
    """The model or one of its submodules."""

    def __init__(self, tracer: _Tracer, module: Any) -> None:
        super().__init__(tracer, type(module).__name__)
        self._module = module

    def __getattr__(self, name: str) -> Any:
        module, tracer = self._module, self._tracer
        if name == "training":
            return tracer.training
        if isinstance(getattr(type(module), name, None), property):
            raise tracer.unknown(f"the property {name}")
        value = getattr(module, name)
        if isinstance(value, Tensor) and name in module._parameters | module._buffers:
            return _Value(tracer, value, False, frozenset({id(value)} & tracer.trained.keys()))
        return tracer.wrap(value, f"self.{name}")

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self._tracer.call_layer(self._module, *args, **kwargs)

    def __bool__(self) -> bool:
        return bool(self._module)

    def __iter__(self) -> Iterator[Any]:
        return (self._tracer.wrap(each, self._name) for each in self._container())

    def __len__(self) -> int:
        return len(self._container())

    def __getitem__(self, index: Any) -> Any:
        return self._tracer.wrap(self._container()[index], self._name)

    def _container(self) -> Any:
        return self._module if type(self._module) in _CONTAINERS else self._refuse()


class _Value(_StandIn):
    """A tensor with the batch along dimension 0, or a weight or constant without the batch.

    `_sources` has the IDs of the trained parameters that get a gradient through it.
    """

    def __init__(
        self, tracer: _Tracer, tensor: Tensor, batched: bool, sources: frozenset[int] = frozenset()
    ) -> None:
        super().__init__(tracer, "the values of a tensor")
        self._tensor, self._batched, self._sources = tensor, batched, sources
        self._modified = False

    def __getattr__(self, name: str) -> Any:
        if name in ("ndim", "dim", "device", "dtype"):
            return getattr(self._tensor, name)
        if name == "mT":
            return self.transpose(-2, -1)
        if name not in known.FUNCTIONS:
            raise self._tracer.unknown(f"Tensor.{name}")
        return partial(self._tracer.call_function, name, getattr(Tensor, name), self)

    @property
    def shape(self) -> tuple[Any, ...]:
        sizes = tuple(self._tensor.shape)
        return (self._tracer.batch_size, *sizes[1:]) if self._batched else sizes

    def size(self, dim: int | None = None) -> Any:
        return self.shape if dim is None else self.shape[dim]


def _define_operators() -> None:
    def method(name: str, reflected: bool) -> Any:
        function, order = getattr(operator, name), -1 if reflected else 1
        return lambda *args: args[0]._tracer.call_function(name, function, *args[::order])

    for name in ("add", "sub", "mul", "truediv", "pow", "matmul"):
        setattr(_Value, f"__r{name}__", method(name, True))
    for name in known.FUNCTIONS.keys() & {*vars(operator)} - {"concat"}:
        setattr(_Value, f"__{name}__", method(name, False))


_define_operators()


def _values(tree: Any) -> list[_Value]:
    return [each for each in tree_leaves(tree) if isinstance(each, _Value)]


def _real(tree: Any) -> Any:
    return tree_map_only(_Value, lambda value: value._tensor, tree)


class _Tracer:
    """Interprets a model in training or in eval mode, and adds what it learns to `findings`."""

    def __init__(
        self, root: nn.Module, trained: dict[int, str], findings: Findings, training: bool
    ) -> None:
        self.trained, self.findings, self.training = trained, findings, training
        self.layers = {id(each): _Layer(self, each) for each in root.modules()}
        tensors = *root.parameters(), *root.buffers()
        self.storages = {_address(each) for each in tensors}
        self.batch_size = _BatchSize(self, "the batch size")
        self.calls: list[tuple[nn.Module, Any]] = []
        self.place = "the model"

    def unknown(self, what: str) -> UnknownModelError:
        return UnknownModelError(f"{self.place} uses {what}")

    def wrap(self, value: Any, name: str) -> Any:
        """Return what the model's code gets instead of `value`, which it knows as `name`."""
        kind = type(value)
        if kind in _CONSTANTS or kind in _OPTIONS or isinstance(value, _StandIn):
            return value
        if kind in (tuple, list, torch.Size):
            return tuple(self.wrap(each, name) for each in value)
        if id(value) in self.layers:
            return self.layers[id(value)]
        if kind is nn.Sequential and all(id(each) in self.layers for each in value):
            return _Layer(self, value)  # A slice of a container
        if kind is Tensor and not value.requires_grad and _address(value) not in self.storages:
            return _Value(self, value, False)
        if any(value is each for each in (torch, nn, F, math)):
            return _Namespace(self, value.__name__, partial(getattr, value))
        if id(value) in known.NAMES:
            return partial(self.call_function, known.NAMES[id(value)], value)
        if getattr(value, "__module__", None) == "math":
            return value
        if kind is MethodType and id(value.__self__) in self.layers:
            return partial(self.call_method, value.__self__, value.__func__)
        if kind is FunctionType and not (value.__module__ or "").startswith("torch."):
            return partial(self.interpret, value)
        return _StandIn(self, name)

    def call_layer(self, module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        result = self.call_method(module, type(module).forward, *args, **kwargs)
        self.calls.append((module, result))
        return result

    def call_method(self, module: Any, function: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Run a method of a layer: PyTorch's `forward` by its rule, and others line by line."""
        if function is nn.Sequential.forward:
            (x,) = args
            for layer in module:
                x = self.call_layer(layer, x)
            return x
        if not function.__module__.startswith("torch."):
            return self.interpret(function, self.layers[id(module)], *args, **kwargs)
        kind: Any = next(b for b in type(module).__mro__ if b.__module__.startswith("torch."))
        if function is not kind.forward or kind not in known.LAYERS:
            raise self.unknown(f"nn.{kind.__name__}")
        (x,) = args
        if kwargs or not (x._batched and known.LAYERS[kind](module, x._tensor)):
            raise self.unknown(f"{kind.__name__}({module.extra_repr()})")
        if any(isinstance(each, Tensor) for each in vars(module).values()):
            raise self.unknown(f"an nn.{kind.__name__} with an unregistered tensor")
        own = {id(each) for each in module.parameters()} & self.trained.keys()
        if own and not (kind is nn.Linear and id(module.weight) in own):
            self.findings.only_linear = False
        if kind in known.DROPOUT_LAYERS:
            self.findings.dropout |= self.training and module.p > 0
        in_place = getattr(module, "inplace", False)
        return self._result(function(module, x._tensor), [x], own, in_place)

    def call_function(self, name: str, function: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Apply one of the known functions, if its rule allows these arguments."""
        if name in known.RESHAPES:
            x, *shape = args
            first, *rest = shape[0] if isinstance(shape[0], tuple | list) else shape
            if first is self.batch_size:
                count = len(x._tensor)
                sizes = x._tensor.reshape(count, *rest).shape[1:]
                args = x, (-1, *sizes)
        leaves = tree_leaves((args, kwargs))
        for each in leaves:
            if not (isinstance(each, _Value) or type(each) in (*_CONSTANTS, *_OPTIONS)):
                raise self.unknown(getattr(each, "_name", name))
        values = _values(leaves)
        real_args, real_kwargs = _real((args, kwargs))
        batched = [each for each in values if each._batched]
        if batched and ("out" in kwargs or not known.FUNCTIONS[name](*real_args, **real_kwargs)):
            raise self.unknown(f"{name} across samples")
        if any(each._sources for each in values if not each._batched):
            self.findings.only_linear = False
        in_place = name in _IN_PLACE or kwargs.get("inplace") is True
        if name in known.DROPOUTS:
            options = dict(zip(("x", "p", "training", "inplace"), args, strict=False)) | kwargs
            self.findings.dropout |= self.training and options.get("training", True)
            if not batched:
                raise self.unknown("dropout on weights")
            return self._result(values[0]._tensor.clone(), values, set(), options.get("inplace"))
        in_place |= name in known.ELEMENTWISE and any(each is True for each in args[1:])
        if in_place and not values[0]._batched:
            raise self.unknown("an in-place operation on a weight or buffer")
        result = function(*real_args, **real_kwargs)
        if name in known.ELEMENTWISE:
            for each in values if batched else ():
                aligned = each._tensor.ndim == result.ndim
                if aligned != each._batched and (each._batched or len(each._tensor) != 1):
                    raise self.unknown(f"{name} across samples")
        elif batched and len(batched) != (
            len(values) if name in known.JOINS else values[0]._batched
        ):
            raise self.unknown(f"{name} across samples")
        return self._result(result, values, set(), in_place)

    def _result(self, result: Any, inputs: list[_Value], own: set[int], in_place: Any) -> _Value:
        batched = [each._tensor for each in inputs if each._batched]
        if not isinstance(result, Tensor) or (batched and result.shape[:1] != batched[0].shape[:1]):
            raise self.unknown("an operation that changes dimension 0")
        sources = frozenset(own).union(*(each._sources for each in inputs))
        if in_place and not inputs[0]._sources:
            if sources:  # vmap cannot write each client's result into a tensor that they share.
                raise self.unknown("an in-place operation on its input")
            self.findings.modifies_input = True
        inputs[0]._modified |= bool(in_place)
        sources = sources if result.is_floating_point() else frozenset()
        return _Value(self, result, bool(batched), sources)

    def interpret(self, function: FunctionType, /, *args: Any, **kwargs: Any) -> Any:
        """Run a Python function in which every outside name is a stand-in."""
        code, caller = function.__code__, self.place
        self.place = function.__qualname__.rpartition("<locals>.")[2]
        self._check_code(code, {*code.co_freevars})
        cells = dict(zip(code.co_freevars, function.__closure__ or (), strict=True))
        free = {name: (contents(cell) or [None])[0] for name, cell in cells.items()}

        def parent(*given: Any) -> _Namespace:
            owner = given[0]._class if given else free["__class__"]
            return _Namespace(self, "super()", partial(getattr, super(owner, args[0]._module)))

        def length(value: Any) -> Any:
            return value.shape[0] if isinstance(value, _Value) else len(value)

        allowed = {each.__name__: each for each in _BUILTINS} | {"len": length, "super": parent}
        names: dict[str, Any] = {"__builtins__": {}}
        for name in referenced_names(code):
            if name in function.__globals__:
                names[name] = self._outside(function.__globals__[name], name)
            else:
                names[name] = allowed.get(name) or _StandIn(self, name)
        closure = tuple(CellType(self._outside(value, name)) for name, value in free.items())
        defaults = self.wrap(function.__defaults__, "a default argument")
        copy = FunctionType(code, names, None, defaults, closure)
        copy.__kwdefaults__ = {
            k: self.wrap(v, k) for k, v in (function.__kwdefaults__ or {}).items()
        }
        result = copy(*args, **kwargs)
        self.place = caller
        return result

    def _outside(self, value: Any, name: str) -> Any:
        wrapped = self.wrap(value, name)
        if isinstance(value, type):
            wrapped._class = value  # For `super(Class, self)`
        return wrapped

    def _check_code(self, code: CodeType, outside: set[str]) -> None:
        for each in dis.get_instructions(code):
            nonlocal_store = each.opname == "STORE_DEREF" and each.argval in outside
            if each.opname in _ASSIGNMENTS or nonlocal_store:
                raise UnknownModelError(f"{self.place} assigns {each.argval}")
            if each.opname in ("PUSH_EXC_INFO", "SETUP_FINALLY", "SETUP_WITH"):
                raise self.unknown("a `with` or `try` statement")
        for inner in code.co_consts:
            if isinstance(inner, CodeType):
                self._check_code(inner, outside)


def _address(tensor: Tensor) -> int:
    """Return the address of a tensor's memory, which its views share; 0 if it is not known."""
    ordinary = tensor.layout == torch.strided and type(tensor) in (Tensor, nn.Parameter)
    return tensor.untyped_storage().data_ptr() if ordinary else 0
