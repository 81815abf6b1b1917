"""Decide from a model's code whether the fast paths compute the same as its plain module.

The plain path runs one client at a time on an ordinary module. The fast paths batch clients and may
split or pad their batches, which is right only for a stateless model that treats its samples
separately. For example, `self.fc(x.view(x.size(0), -1))` is accepted. `x - x.mean(0)` mixes samples
and `if x.sum(1) > 0` reads values, so both raise an `UnknownModelError`.

`inspect_model` runs the model's `forward` methods with stand-ins for `self` (`_Layer`), for tensors
(`_Value`) and for global names. The stand-ins reveal neither the values of a tensor nor the batch
size, so what holds for one batch holds for every batch.

The stand-ins pass each layer call and tensor operation to a `_Tracer`, which looks up its rule in
`known.LAYERS` or `known.FUNCTIONS`. A rule takes the real arguments and returns whether the call is
allowed. If it is, the operation runs on the real tensors, which gives the shape of its result.
"""

from __future__ import annotations

import dis
import math
import operator
from collections.abc import Callable, Iterator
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
"""The types of Python's constants, which the model's code gets without a stand-in."""
_OPTIONS = torch.dtype, torch.device, torch.memory_format
"""The types of PyTorch's tensor options, which need no stand-in either."""
_BUILTINS = range, zip, enumerate, reversed, list, tuple, dict, int, float, sum, min, max, getattr
"""The built-in functions that the model's code may call, besides `len` and `super`."""
_CONTAINERS = nn.Sequential, nn.ModuleList, nn.ModuleDict, nn.ParameterList, nn.ParameterDict
_HARMLESS = {"forward", "extra_repr", "__init__", "__repr__"}
"""The methods of a PyTorch layer that a subclass may override."""
_ASSIGNMENTS = {"STORE_ATTR", "DELETE_ATTR", "STORE_GLOBAL", "DELETE_GLOBAL", "DELETE_DEREF"}
"""The bytecode instructions that change state outside a function."""
_IN_PLACE = {"iadd", "isub", "imul", "itruediv", "relu_"}
"""The known functions that always overwrite their first argument."""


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
    findings = Findings()
    batch_size = len(tree_leaves(inputs)[0])
    # The real layers only supply shapes, so they stay in eval mode. The model's code reads
    # `self.training` from the stand-ins.
    network.set_mode(training=False, batch=batch_size)
    trained = _trained_parameters(network)
    # `network.head` is set if the model has a known output layer, and `_head_module` is that layer.
    head = network._head_module if network.head else None

    # Clients evaluate in eval mode. They train in training mode, unless they train only the head.
    tracer = _Tracer(module, trained, findings, training=False)
    prediction = _trace_prediction(tracer, module, inputs, network.shape)
    if network.train != "head":
        tracer = _Tracer(module, trained, findings, training=True)
        prediction = _trace_prediction(tracer, module, inputs, network.shape)

    # The remaining checks concern the last trace, which is that of the mode in which clients train.
    findings.ends_with_head = _ends_with_head(tracer, head, prediction)
    _check_all_parameters_used(trained, prediction)
    return findings


def _trained_parameters(network: Network) -> dict[int, str]:
    """Map the ID of each parameter that clients train to its path, such as "fc.weight"."""
    # The values of `network.entries` are the paths of the parameters that are trained directly. The
    # keys of `network.low` are the paths of the weights with LoRA adapters, which count as well.
    paths = *network.entries.values(), *network.low
    return {id(network.module.get_parameter(path)): path for path in paths}


def _trace_prediction(
    tracer: _Tracer, module: nn.Module, inputs: Any, shape: tuple[int, ...]
) -> _Value:
    """Interpret one forward pass, and return the stand-in for its prediction.

    `shape` is the shape of the prediction for one sample.
    """
    values = tree_map_only(Tensor, lambda x: _Value(tracer, x.clone(), batched=True), inputs)
    # Several inputs become positional or keyword arguments, depending on what `forward` takes.
    args, kwargs = arguments_for(module, values)
    try:
        with torch.no_grad():
            returned = tracer.call_layer(module, *args, **kwargs)
        # The model may return several tensors. `select_prediction` picks one by its name or its
        # shape, for which it needs the real tensors. The stand-in of that tensor is the result.
        prediction = select_prediction(_real(returned), shape)
        batched = (value for value in _values(returned) if value._batched)
        return next(value for value in batched if value._tensor is prediction)
    except UnknownModelError:
        raise
    except Exception:  # The model's code may do anything with a stand-in.
        raise tracer.unknown("an operation") from None


def _ends_with_head(tracer: _Tracer, head: nn.Module | None, prediction: _Value) -> bool:
    """Return whether the prediction is the unchanged result of the output layer's only call."""
    # `tracer.calls` lists each layer that the model has called, with the stand-in of its result.
    head_outputs = [output for layer, output in tracer.calls if layer is head]
    if len(head_outputs) != 1 or head_outputs[0] is not prediction:
        return False
    # A stand-in is marked as modified if an in-place operation has overwritten its tensor.
    return not prediction._modified


def _check_all_parameters_used(trained: dict[int, str], prediction: _Value) -> None:
    """Reject a model in which a trained parameter gets no gradient from the prediction."""
    # The stand-in of a tensor has the IDs of the trained parameters from which it was computed.
    used_ids = prediction._sources
    unused = [path for weight_id, path in trained.items() if weight_id not in used_ids]
    if unused:
        raise UnknownModelError(f"the prediction does not use {min(unused)}")


def _check_hooks(root: nn.Module) -> None:
    """Reject hooks, parametrizations, replaced methods and tensor subclasses on the CPU.

    Each of these can run custom code outside the `forward` methods that the inspection follows.
    """
    if has_global_hooks():
        raise UnknownModelError("global hooks are registered")
    for path, module in root.named_modules(prefix="self"):
        # PyTorch keeps a module's hooks in dicts such as `_forward_hooks`.
        if any(hooks for name, hooks in vars(module).items() if name.endswith("_hooks")):
            raise UnknownModelError(f"{path} has a hook")
        for name, tensor in (module._parameters | module._buffers).items():
            if tensor is None:  # as for the bias of `nn.Linear(..., bias=False)`
                continue
            if any(tensor_hooks(tensor)):
                raise UnknownModelError(f"{path}.{name} has a gradient hook")
            is_subclass = type(tensor) not in (nn.Parameter, Tensor)
            if is_subclass and tensor.is_cpu:
                raise UnknownModelError(f"{path}.{name} is a {type(tensor).__name__}")
        if nn.utils.parametrize.is_parametrized(module):
            raise UnknownModelError(f"{path} has a parametrization")
        if replaced := _replaced_method(module):
            raise UnknownModelError(f"{path} replaces the method {replaced}")


def _replaced_method(module: nn.Module) -> str:
    """Return the name of a PyTorch method that a subclass or the instance replaces, or ""."""
    # For `class MyConv(nn.Conv2d)`, `torch_class` is `nn.Conv2d` and `custom_classes` is (MyConv,).
    bases = type(module).__mro__
    torch_class = next(base for base in bases if base.__module__.startswith("torch.nn."))
    custom_classes = bases[: bases.index(torch_class)]
    class_attributes = {name for base in custom_classes for name in vars(base)} - _HARMLESS
    for name in sorted(class_attributes | vars(module).keys()):
        if isinstance(getattr(torch_class, name, None), FunctionType):
            return name
    return ""


def _check_loss(loss: object) -> None:
    """Reject a custom loss, unless it is one of PyTorch's and so cannot see the model."""
    if loss is None:
        return
    function = loss
    arguments = []
    if type(loss) is partial:
        function = loss.func
        arguments = [*loss.args, *loss.keywords.values()]
    origin = getattr(function, "__module__", "")
    is_from_torch = origin in ("torch.nn.functional", "torch.nn.modules.loss")
    are_constant = all(type(argument) in (*_CONSTANTS, Tensor) for argument in arguments)
    if not (is_from_torch and are_constant):
        raise UnknownModelError("it has a custom loss")


class _StandIn:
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


class _BatchSize(_StandIn):
    """The batch size. Its only allowed use is as the first size in `x.view(batch_size, …)` or
    `x.reshape(batch_size, …)`."""


class _Namespace(_StandIn):
    """A Python module such as `torch`, or what `super()` returns.

    `find` returns a real attribute by name, and `_Tracer.wrap` turns that into its stand-in.
    """

    def __init__(self, tracer: _Tracer, name: str, find: Callable[[str], object]) -> None:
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
        module = self._module
        tracer = self._tracer
        if name == "training":
            return tracer.training
        if isinstance(getattr(type(module), name, None), property):
            raise tracer.unknown(f"the property {name}")
        value = getattr(module, name)
        if isinstance(value, Tensor) and name in module._parameters | module._buffers:
            # A `_Value` tracks the trained parameters that it depends on, which are its sources. A
            # trained parameter is its own only source, and a buffer or frozen weight has none.
            is_trained = id(value) in tracer.trained
            sources = frozenset([id(value)] if is_trained else [])
            return _Value(tracer, value, batched=False, sources=sources)
        return tracer.wrap(value, f"self.{name}")

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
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


class _Value(_StandIn):
    """The stand-in for a tensor.

    Attributes:
        _tensor: the real tensor.
        _batched: whether its dimension 0 is the batch. This is False for weights and constants.
        _sources: the IDs of the trained parameters that get a gradient through it.
        _modified: whether an in-place operation has changed it.
    """

    def __init__(
        self, tracer: _Tracer, tensor: Tensor, batched: bool, sources: frozenset[int] = frozenset()
    ) -> None:
        super().__init__(tracer, "the values of a tensor")
        self._tensor = tensor
        self._batched = batched
        self._sources = sources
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
    def shape(self) -> tuple[int | _BatchSize, ...]:
        sizes = tuple(self._tensor.shape)
        if self._batched:
            return self._tracer.batch_size, *sizes[1:]
        return sizes

    def size(self, dim: int | None = None) -> Any:
        return self.shape if dim is None else self.shape[dim]


def _operator_method(name: str, reflected: bool) -> Callable[..., _Value]:
    """Return a method for `_Value` that passes the operator `name`, such as "sub", to a tracer."""
    function = getattr(operator, name)

    def apply(value: _Value, *others: object) -> _Value:
        # Python evaluates `2 - x` as `x.__rsub__(2)`, so a reflected method swaps the operands.
        operands = (*others, value) if reflected else (value, *others)
        return value._tracer.call_function(name, function, *operands)

    return apply


def _define_operators() -> None:
    """Give `_Value` its operators, so that `x + y` becomes `call_function("add", add, x, y)`.

    Python looks for a method such as `__add__` on the class and never asks `__getattr__`. This
    function therefore adds these methods to the class, once, when this module is imported.
    """
    # These methods, such as `__rsub__` for `2 - x`, apply if the stand-in is the right operand.
    for name in ("add", "sub", "mul", "truediv", "pow", "matmul"):
        setattr(_Value, f"__r{name}__", _operator_method(name, reflected=True))
    # Each known function that is also a Python operator gets its method, such as `__getitem__` for
    # "getitem". "concat" is left out, because `operator.concat` is unrelated to `torch.concat`.
    operators = vars(operator).keys() - {"concat"}
    for name in operators & known.FUNCTIONS.keys():
        setattr(_Value, f"__{name}__", _operator_method(name, reflected=False))


_define_operators()


def _values(tree: object) -> list[_Value]:
    """Return the stand-ins for tensors in nested tuples, lists and dictionaries."""
    return [leaf for leaf in tree_leaves(tree) if isinstance(leaf, _Value)]


def _real(tree: object) -> Any:
    """Return nested tuples, lists and dictionaries with real tensors instead of stand-ins."""
    return tree_map_only(_Value, lambda value: value._tensor, tree)


def _is_trained_weight(value: _Value) -> bool:
    """Return whether a tensor is a trained parameter, or was computed from one without a batch."""
    return not value._batched and bool(value._sources)


class _Tracer:
    """Interprets a model in training or in eval mode, and adds what it learns to `findings`.

    The user's code is run with stand-ins, whereas PyTorch's code is checked against a rule and then
    run on real tensors. For example, a `forward` that returns `F.relu(self.fc(x))` is traced thus:

        call_layer(model, x)                 `forward` is the user's code, so it is interpreted
          interpret(forward, self, x)        `wrap` supplies the stand-ins for `F` and `self.fc`
            call_layer(fc, x)                `forward` is PyTorch's code
              _call_torch_layer(fc, …)       checks the rule of `nn.Linear`, and runs the layer
            call_function("relu", F.relu, …) checks the rule of "relu", and runs the function

    Attributes:
        trained: the paths of the trained parameters, by their IDs.
        layers: the stand-in of each submodule, by its ID.
        storages: the addresses of the model's parameters and buffers, which reveal views of them.
        calls: each layer that was called, with its result.
        place: the function that is being interpreted, for messages.
    """

    def __init__(
        self, root: nn.Module, trained: dict[int, str], findings: Findings, training: bool
    ) -> None:
        self.trained = trained
        self.findings = findings
        self.training = training
        self.layers = {id(layer): _Layer(self, layer) for layer in root.modules()}
        tensors = *root.parameters(), *root.buffers()
        self.storages = {_address(tensor) for tensor in tensors}
        self.batch_size = _BatchSize(self, "the batch size")
        self.calls: list[tuple[nn.Module, Any]] = []
        self.place = "the model"

    def unknown(self, what: str) -> UnknownModelError:
        """Return the error that says that the current function uses something unsupported."""
        return UnknownModelError(f"{self.place} uses {what}")

    def wrap(self, value: Any, name: str) -> Any:
        """Return what the model's code gets instead of `value`, which it knows as `name`."""
        kind = type(value)
        # Constants are passed as they are, and sequences item by item.
        if kind in _CONSTANTS or kind in _OPTIONS or isinstance(value, _StandIn):
            return value
        if kind in (tuple, list, torch.Size):
            return tuple(self.wrap(item, name) for item in value)

        # Submodules have their stand-ins already. A slice such as `self.layers[:2]` does not,
        # because it is a new `nn.Sequential` of existing submodules.
        if id(value) in self.layers:
            return self.layers[id(value)]
        if kind is nn.Sequential and all(id(layer) in self.layers for layer in value):
            return _Layer(self, value)

        # A tensor is a constant if it needs no gradient and is not a view of a weight or buffer.
        if kind is Tensor and not value.requires_grad and _address(value) not in self.storages:
            return _Value(self, value, batched=False)

        # The code may use PyTorch and `math`. `known.NAMES` maps the ID of each known function,
        # such as `F.relu`, to the name of its rule. The functions of `math` need no rule.
        if any(value is library for library in (torch, nn, F, math)):
            return _Namespace(self, value.__name__, partial(getattr, value))
        if id(value) in known.NAMES:
            return partial(self.call_function, known.NAMES[id(value)], value)
        if getattr(value, "__module__", None) == "math":
            return value

        # A submodule's methods and the user's own functions are traced when they are called.
        if kind is MethodType and id(value.__self__) in self.layers:
            return partial(self.call_method, value.__self__, value.__func__)
        if kind is FunctionType and not (value.__module__ or "").startswith("torch."):
            return partial(self.interpret, value)

        return _StandIn(self, name)  # Anything else raises an error as soon as it is used.

    def call_layer(self, module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        """Run a layer's `forward`, and record its result in `calls`."""
        result = self.call_method(module, type(module).forward, *args, **kwargs)
        self.calls.append((module, result))
        return result

    def call_method(self, module: Any, function: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Run the method `function` of the layer `module`, such as its `forward`."""
        if function is nn.Sequential.forward:  # Its layers are traced one after the other.
            (x,) = args
            for layer in module:
                x = self.call_layer(layer, x)
            return x
        if function.__module__.startswith("torch."):
            return self._call_torch_layer(module, function, args, kwargs)
        self_stand_in = self.layers[id(module)]  # The user's method gets this as `self`.
        return self.interpret(function, self_stand_in, *args, **kwargs)

    def _call_torch_layer(
        self, module: Any, function: Any, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> _Value:
        """Run the `forward` of one of PyTorch's layers, if its rule allows this input."""
        bases = type(module).__mro__
        kind: Any = next(base for base in bases if base.__module__.startswith("torch."))
        if function is not kind.forward or kind not in known.LAYERS:
            raise self.unknown(f"nn.{kind.__name__}")
        (x,) = args
        rule = known.LAYERS[kind]
        if kwargs or not x._batched or not rule(module, x._tensor):
            raise self.unknown(f"{kind.__name__}({module.extra_repr()})")
        if any(isinstance(attribute, Tensor) for attribute in vars(module).values()):
            raise self.unknown(f"an nn.{kind.__name__} with an unregistered tensor")

        own_trained = {id(parameter) for parameter in module.parameters()} & self.trained.keys()
        is_trained_linear = kind is nn.Linear and id(module.weight) in own_trained
        if own_trained and not is_trained_linear:
            self.findings.only_linear = False
        if kind in known.DROPOUT_LAYERS and self.training and module.p > 0:
            self.findings.dropout = True
        in_place = getattr(module, "inplace", False)
        output = function(module, x._tensor)
        return self._wrap_result(output, [x], own_trained=own_trained, in_place=in_place)

    def call_function(
        self, name: str, function: Callable[..., Any], /, *args: Any, **kwargs: Any
    ) -> _Value:
        """Apply one of the known functions, if its rule allows these arguments.

        Two checks ensure that it keeps the samples apart. Before the call, the function's rule sees
        the arguments and rejects, for example, `x.mean(0)`. After it, `_keeps_samples_apart` checks
        which operands have the batch, and how they were broadcast to the shape of the result.
        """
        if name in known.RESHAPES:  # `view` and `reshape`
            args = self._without_batch_size(args)
        operands = self._tensor_operands(name, args, kwargs)
        real_args, real_kwargs = _real((args, kwargs))
        # Operations on weights and constants alone cannot mix samples, so they skip both checks.
        has_batch = any(operand._batched for operand in operands)
        rule = known.FUNCTIONS[name]
        if has_batch and ("out" in kwargs or not rule(*real_args, **real_kwargs)):
            raise self.unknown(f"{name} across samples")
        if any(map(_is_trained_weight, operands)):  # as in `F.linear(x, self.fc.weight)`
            self.findings.only_linear = False

        if name in known.DROPOUTS:
            # Name the positional arguments as in `F.dropout(x, p, training, inplace)`.
            options = dict(zip(("x", "p", "training", "inplace"), args, strict=False)) | kwargs
            return self._call_dropout(operands, options, has_batch)

        in_place = _is_in_place(name, args, kwargs)
        if in_place and not operands[0]._batched:
            raise self.unknown("an in-place operation on a weight or buffer")
        result = function(*real_args, **real_kwargs)
        if has_batch and not _keeps_samples_apart(name, operands, result):
            raise self.unknown(f"{name} across samples")
        return self._wrap_result(result, operands, own_trained=set(), in_place=in_place)

    def _tensor_operands(
        self, name: str, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> list[_Value]:
        """Return the tensors among a function's arguments; all others must be constants."""
        leaves = tree_leaves((args, kwargs))
        for leaf in leaves:
            is_allowed = isinstance(leaf, _Value) or type(leaf) in (*_CONSTANTS, *_OPTIONS)
            if not is_allowed:  # It is another stand-in, such as the batch size, or an object.
                raise self.unknown(getattr(leaf, "_name", name))
        return _values(leaves)

    def _call_dropout(
        self, values: list[_Value], options: dict[str, Any], has_batch: bool
    ) -> _Value:
        """Record a call of a dropout function, without drawing random numbers."""
        # The call drops values in training unless the model's code passes `training=False`.
        drops_in_training = self.training and options.get("training", True)
        self.findings.dropout |= drops_in_training
        if not has_batch:
            raise self.unknown("dropout on weights")
        result = values[0]._tensor.clone()  # Only its shape matters.
        in_place = options.get("inplace", False)
        return self._wrap_result(result, values, own_trained=set(), in_place=in_place)

    def _without_batch_size(self, args: tuple[Any, ...]) -> tuple[Any, ...]:
        """Rewrite the arguments of `x.view(batch_size, …)` as those of `x.view(-1, …)`.

        A shape may contain only one -1, so the other sizes are made explicit. For `x` of shape
        (B, 3, 4), `x.view(batch_size, -1)` becomes `x.view(-1, 12)`.
        """
        x, *shape = args
        first, *rest = known.unpacked(shape)  # This accepts `view(2, 3)` and `view((2, 3))`.
        if first is not self.batch_size:
            return args
        sizes = x._tensor.reshape(len(x._tensor), *rest).shape[1:]
        return x, (-1, *sizes)

    def _wrap_result(
        self, result: object, inputs: list[_Value], own_trained: set[int], in_place: bool
    ) -> _Value:
        """Return the stand-in for an operation's result, and record an in-place change.

        `own_trained` has the IDs of a layer's trained parameters, and is empty for a function. An
        in-place operation overwrites `inputs[0]`.
        """
        batched = [value._tensor for value in inputs if value._batched]
        if not isinstance(result, Tensor) or (batched and result.shape[:1] != batched[0].shape[:1]):
            raise self.unknown("an operation that changes dimension 0")
        # The result depends on the layer's own parameters and on all those behind its inputs.
        sources = frozenset(own_trained).union(*(value._sources for value in inputs))
        first_input = inputs[0]
        if in_place:
            self._record_in_place(first_input, result_is_trained=bool(sources))
        if not result.is_floating_point():  # No gradient passes through integers.
            sources = frozenset()
        return _Value(self, result, batched=bool(batched), sources=sources)

    def _record_in_place(self, target: _Value, result_is_trained: bool) -> None:
        """Record that an operation overwrites `target`, which may be the model's input.

        `result_is_trained` says whether the new values depend on a trained parameter. For the input
        `x` and `h = self.fc(x)`, there are three cases:

        - `h.relu_()` is harmless. `h` depends on a trained parameter, so it cannot be the input.
        - `x *= 2` is allowed, but is recorded so that the model gets a copy of each batch.
        - `x += h` is rejected. Its result differs by client, and vmap cannot write that into an
          input that the clients share.
        """
        may_be_model_input = not target._sources  # It depends on no trained parameter.
        if may_be_model_input and result_is_trained:
            raise self.unknown("an in-place operation on its input")
        if may_be_model_input:
            self.findings.modifies_input = True
        target._modified = True

    def interpret(self, function: FunctionType, /, *args: Any, **kwargs: Any) -> Any:
        """Run one of the user's functions, such as a `forward`, so that it sees only stand-ins.

        Python itself executes the bytecode. The arguments are stand-ins already, and the function
        is copied to replace everything else that it can read, such as the global name `F`.
        """
        code = function.__code__
        caller = self.place
        # A nested function `make.<locals>.block` is called `block` in messages.
        self.place = function.__qualname__.rpartition("<locals>.")[2]
        self._check_code(code, outside=set(code.co_freevars))
        free_variables = _free_variables(function)
        builtins = self._traced_builtins(args, free_variables)
        traced = self._with_stand_ins(function, free_variables, builtins)
        result = traced(*args, **kwargs)
        self.place = caller
        return result

    def _wrap_variable(self, value: object, name: str) -> Any:
        """Return the stand-in for the value of a global or enclosing variable."""
        wrapped = self.wrap(value, name)
        if isinstance(value, type):
            # In a call `super(Net, self)`, the class `Net` is such a variable and so arrives as a
            # stand-in. The replacement for `super`, below, gets the real class from `_class`.
            wrapped._class = value
        return wrapped

    def _traced_builtins(
        self, args: tuple[Any, ...], free_variables: dict[str, Any]
    ) -> dict[str, object]:
        """Return the built-in functions, by name, for a function that is called with `args`.

        `len` and `super` are replaced by versions that work on stand-ins.
        """

        def traced_len(value: Any) -> int | _BatchSize:
            return value.shape[0] if isinstance(value, _Value) else len(value)

        def traced_super(*super_args: Any) -> _Namespace:
            # The call `super(Net, self)` names the class that defines the method. For a plain
            # `super()`, Python provides that class as the free variable `__class__`.
            defining_class = super_args[0]._class if super_args else free_variables["__class__"]
            real_self = args[0]._module  # The method's first argument is the `_Layer` for `self`.
            parent = super(defining_class, real_self)
            # The namespace ensures that a method such as `super().forward` is traced too.
            return _Namespace(self, "super()", partial(getattr, parent))

        builtins: dict[str, object] = {builtin.__name__: builtin for builtin in _BUILTINS}
        builtins |= {"len": traced_len, "super": traced_super}
        return builtins

    def _with_stand_ins(
        self, function: FunctionType, free_variables: dict[str, Any], builtins: dict[str, object]
    ) -> FunctionType:
        """Return a copy of `function` that runs the same bytecode, but sees only stand-ins.

        Besides its arguments, a function can read its globals, the variables of enclosing functions
        (its closure) and its default arguments. The copy gets stand-ins for all three.
        """
        code = function.__code__
        # The new globals have an entry for every name that the code uses, including the allowed
        # built-in functions. The empty `__builtins__` hides Python's own.
        new_globals: dict[str, Any] = {"__builtins__": {}}
        for name in referenced_names(code):
            if name in function.__globals__:
                new_globals[name] = self._wrap_variable(function.__globals__[name], name)
            else:
                new_globals[name] = builtins.get(name) or _StandIn(self, name)

        # A closure is a tuple with one cell for each variable of the enclosing functions.
        closure = tuple(
            CellType(self._wrap_variable(value, name)) for name, value in free_variables.items()
        )

        # Python stores the defaults of keyword-only arguments apart from the other defaults.
        defaults = self.wrap(function.__defaults__, "a default argument")
        keywords = function.__kwdefaults__ or {}
        copy = FunctionType(code, new_globals, argdefs=defaults, closure=closure)
        copy.__kwdefaults__ = {name: self.wrap(value, name) for name, value in keywords.items()}
        return copy

    def _check_code(self, code: CodeType, outside: set[str]) -> None:
        """Reject code that keeps state, or that could catch the errors of the stand-ins.

        `outside` has the names of the enclosing functions' variables, which outlive a call.
        """
        for instruction in dis.get_instructions(code):
            opname = instruction.opname
            nonlocal_store = opname == "STORE_DEREF" and instruction.argval in outside
            if opname in _ASSIGNMENTS or nonlocal_store:
                raise UnknownModelError(f"{self.place} assigns {instruction.argval}")
            # Depending on the Python version, one of these instructions marks an exception handler.
            if opname in ("PUSH_EXC_INFO", "SETUP_FINALLY", "SETUP_WITH"):
                raise self.unknown("a `with` or `try` statement")
        for inner in code.co_consts:
            if isinstance(inner, CodeType):  # a nested function, lambda or comprehension
                self._check_code(inner, outside)


def _free_variables(function: FunctionType) -> dict[str, Any]:
    """Return the variables that a function takes from enclosing functions; None if unassigned."""
    variables: dict[str, Any] = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        is_assigned = bool(contents(cell))  # `contents` returns [] for an empty cell.
        variables[name] = cell.cell_contents if is_assigned else None
    return variables


def _is_in_place(name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
    """Return whether a call of the known function `name` overwrites its first argument."""
    if name in _IN_PLACE or kwargs.get("inplace") is True:
        return True
    # The flag may also be positional, as in `F.relu(x, True)`.
    return name in known.ELEMENTWISE and any(argument is True for argument in args[1:])


def _keeps_samples_apart(name: str, operands: list[_Value], result: Tensor) -> bool:
    """Return whether each row of a function's result depends on only one sample of the batch."""
    if name in known.ELEMENTWISE:
        return all(_broadcasts_per_sample(operand, result) for operand in operands)
    if name in known.JOINS:  # `cat` and `stack`
        return all(operand._batched for operand in operands)
    # For all other functions, only the first operand may have the batch, as in `F.linear(x, w, b)`.
    first, *others = operands
    return first._batched and not any(operand._batched for operand in others)


def _broadcasts_per_sample(operand: _Value, result: Tensor) -> bool:
    """Return whether broadcasting `operand` to the shape of `result` keeps the samples apart.

    Broadcasting aligns the last dimensions, so an operand's dimension 0 is the result's only if
    both have the same number of dimensions. For a result of shape (B, D):

    - A batched operand may be (B, D) or (B, 1). With (B,), its samples would spread along D.
    - A weight may be (D,) or (1, D). With (B, D), each sample would get a different row of it.
    """
    reaches_dimension_0 = operand._tensor.ndim == result.ndim
    if operand._batched:
        return reaches_dimension_0
    return not reaches_dimension_0 or len(operand._tensor) == 1


def _address(tensor: Tensor) -> int:
    """Return the address of a tensor's memory, which its views share; 0 if it is not known."""
    ordinary = tensor.layout == torch.strided and type(tensor) in (Tensor, nn.Parameter)
    return tensor.untyped_storage().data_ptr() if ordinary else 0
