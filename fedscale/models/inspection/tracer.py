"""Interpret a model's `forward` on stand-ins, and reject what the fast paths do not support.

The model's code gets stand-ins for `self`, for tensors and for global names. They hide the values
of tensors and the batch size, so what holds for one batch holds for every batch.

The stand-ins pass each layer call and tensor operation to a `Tracer`, which looks up its rule in
`known.LAYERS` or `known.FUNCTIONS`. A rule takes the real arguments and returns whether the call is
allowed. If it is, the operation runs on the real tensors, which gives the shape of its result.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from types import CellType, CodeType, FunctionType, MethodType
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from fedscale.core.introspection.bytecode import referenced_names
from fedscale.core.introspection.instructions import disassemble, unknown_instruction
from fedscale.core.torch_internals import tree_leaves
from fedscale.models.inspection import operations as known
from fedscale.models.inspection.stand_ins import (
    BatchSizeStandIn,
    LayerStandIn,
    NamespaceStandIn,
    StandIn,
    TensorStandIn,
    tensor_stand_ins,
    with_real_tensors,
)
from fedscale.models.inspection.variables import OutsideVariables
from fedscale.models.state import contents

CONSTANT_TYPES = type(None), type(...), bool, int, float, str, slice, range
"""The types of Python's constants, which the model's code gets without a stand-in."""
_OPTION_TYPES = torch.dtype, torch.device, torch.memory_format
"""The types of PyTorch's tensor options, which need no stand-in either."""
_BUILTINS = range, zip, enumerate, reversed, list, tuple, dict, int, float, sum, min, max, getattr
"""The built-in functions that the model's code may call, besides `len` and `super`."""
_ASSIGNMENTS = {"STORE_ATTR", "DELETE_ATTR", "STORE_GLOBAL", "DELETE_GLOBAL", "DELETE_DEREF"}
"""The bytecode instructions that change state outside a function."""
_IN_PLACE = {"iadd", "isub", "imul", "itruediv", "relu_"}
"""The known functions that always overwrite their first argument."""


class UnknownModelError(Exception):
    """The fast paths are not known to apply to a model; the message says why."""


class Tracer:
    """Interprets a model in training or in eval mode, and records what it learns.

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
        function_name: the function that is being interpreted, for messages.
        applies_dropout: whether the model has applied dropout.
        trains_only_linear: whether only `nn.Linear` layers have used trained parameters.
        modifies_input: whether an in-place operation may have changed the batch.
        variables: what the code reads outside the model, which may change between passes.
    """

    def __init__(self, root: nn.Module, trained: dict[int, str], training: bool) -> None:
        self.trained = trained
        self.training = training
        self.layers = {id(layer): LayerStandIn(self, layer) for layer in root.modules()}
        tensors = *root.parameters(), *root.buffers()
        self.storages = {_address(tensor) for tensor in tensors}
        self.batch_size: BatchSizeStandIn = BatchSizeStandIn(self, "the batch size")
        self.calls: list[tuple[nn.Module, Any]] = []
        self.function_name = "the model"
        self.applies_dropout = False
        self.trains_only_linear = True
        self.modifies_input = False
        self.variables = OutsideVariables()
        self._interpreted: set[FunctionType] = set()
        self._results: list[TensorStandIn] = []
        self._overwritten_ids: set[int] = set()  # the results that were changed through a view

    def unknown(self, what: str) -> UnknownModelError:
        """Return the error that says that the current function uses something unsupported."""
        return UnknownModelError(f"{self.function_name} uses {what}")

    def wrap(self, value: Any, name: str) -> Any:
        """Return what the model's code gets instead of `value`, which it knows as `name`."""
        value_type = type(value)
        # Constants are passed as they are, and sequences item by item.
        is_constant = value_type in CONSTANT_TYPES or value_type in _OPTION_TYPES
        if is_constant or isinstance(value, StandIn):
            return value
        if value_type in (tuple, list, torch.Size):
            return tuple(self.wrap(item, name) for item in value)

        # Submodules have their stand-ins already. A slice such as `self.layers[:2]` does not,
        # because it is a new `nn.Sequential` of existing submodules.
        if id(value) in self.layers:
            return self.layers[id(value)]
        if value_type is nn.Sequential and all(id(layer) in self.layers for layer in value):
            return LayerStandIn(self, value)

        # A tensor is a constant if it needs no gradient and is not a view of a weight or buffer.
        is_untrained_tensor = value_type is Tensor and not value.requires_grad
        if is_untrained_tensor and _address(value) not in self.storages:
            return TensorStandIn(self, value, batched=False)

        # The code may use PyTorch and `math`. `known.NAMES` maps the ID of each known function,
        # such as `F.relu`, to the name of its rule. The functions of `math` need no rule.
        if any(value is library for library in (torch, nn, F, math)):
            return NamespaceStandIn(self, value.__name__, partial(getattr, value))
        if id(value) in known.NAMES:
            return partial(self.call_function, known.NAMES[id(value)], value)
        if getattr(value, "__module__", None) == "math":
            return value

        # A submodule's methods and the user's own functions are traced when they are called.
        if value_type is MethodType and id(value.__self__) in self.layers:
            return partial(self.call_method, value.__self__, value.__func__)
        if value_type is FunctionType and not (value.__module__ or "").startswith("torch."):
            return partial(self.interpret, value)

        return StandIn(self, name)  # Anything else raises an error as soon as it is used.

    # Layers and tensor operations, which are checked against their rules and then run.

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
    ) -> TensorStandIn:
        """Run the `forward` of one of PyTorch's layers, if its rule allows this input."""
        bases = type(module).__mro__
        torch_class: Any = next(base for base in bases if base.__module__.startswith("torch."))
        if function is not torch_class.forward or torch_class not in known.LAYERS:
            raise self.unknown(f"nn.{torch_class.__name__}")
        (x,) = args
        rule = known.LAYERS[torch_class]
        if kwargs or not x._batched or not rule(module, x._tensor):
            raise self.unknown(f"{torch_class.__name__}({module.extra_repr()})")
        if any(isinstance(attribute, Tensor) for attribute in vars(module).values()):
            raise self.unknown(f"an nn.{torch_class.__name__} with an unregistered tensor")

        own_trained_ids = {id(parameter) for parameter in module.parameters()} & self.trained.keys()
        is_trained_linear = torch_class is nn.Linear and id(module.weight) in own_trained_ids
        if own_trained_ids and not is_trained_linear:
            self.trains_only_linear = False
        if torch_class in known.DROPOUT_LAYERS and self.training and module.p > 0:
            self.applies_dropout = True
        in_place = getattr(module, "inplace", False)
        output = function(module, x._tensor)
        return self._wrap_result(output, [x], own_trained_ids=own_trained_ids, in_place=in_place)

    def call_function(
        self, name: str, function: Callable[..., Any], /, *args: Any, **kwargs: Any
    ) -> TensorStandIn:
        """Apply one of the known functions, if its rule allows these arguments.

        Two checks ensure that it keeps the samples apart. Before the call, the function's rule sees
        the arguments and rejects, for example, `x.mean(0)`. After it, `_keeps_samples_apart` checks
        which operands have the batch, and how they were broadcast to the shape of the result.
        """
        if name in known.RESHAPES:  # `view` and `reshape`
            args = self._without_batch_size(args)
        operands = self._tensor_operands(name, args, kwargs)
        real_args, real_kwargs = with_real_tensors((args, kwargs))
        # Operations on weights and constants alone cannot mix samples, so they skip both checks.
        has_batch = any(operand._batched for operand in operands)
        rule = known.FUNCTIONS[name]
        if has_batch and ("out" in kwargs or not rule(*real_args, **real_kwargs)):
            raise self.unknown(f"{name} across samples")
        if any(map(_is_trained_weight, operands)):  # as in `F.linear(x, self.fc.weight)`
            self.trains_only_linear = False

        if name in known.DROPOUTS:
            # Name the positional arguments as in `F.dropout(x, p, training, inplace)`.
            options = dict(zip(("x", "p", "training", "inplace"), args, strict=False)) | kwargs
            return self._call_dropout(operands, options, has_batch)

        in_place = _is_in_place(name, args, kwargs)
        if in_place and not operands[0]._batched:
            raise self.unknown("an in-place operation on a weight or buffer")
        result = function(*real_args, **real_kwargs)
        if name == "contiguous":  # In another memory layout, this would be a copy.
            result = result.view_as(result)
        if has_batch and not _keeps_samples_apart(name, operands, result):
            raise self.unknown(f"{name} across samples")
        return self._wrap_result(result, operands, own_trained_ids=set(), in_place=in_place)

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

    def _tensor_operands(
        self, name: str, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> list[TensorStandIn]:
        """Return the tensors among a function's arguments; all others must be constants."""
        leaves = tree_leaves((args, kwargs))
        for leaf in leaves:
            is_constant = type(leaf) in (*CONSTANT_TYPES, *_OPTION_TYPES)
            if not (isinstance(leaf, TensorStandIn) or is_constant):
                # It is another stand-in, such as the batch size, or an object.
                raise self.unknown(getattr(leaf, "_name", name))
        return tensor_stand_ins(leaves)

    def _call_dropout(
        self, operands: list[TensorStandIn], options: dict[str, Any], has_batch: bool
    ) -> TensorStandIn:
        """Record a call of a dropout function, without drawing random numbers."""
        # The call drops values in training unless the model's code passes `training=False`.
        drops_in_training = self.training and options.get("training", True)
        self.applies_dropout |= drops_in_training
        if not has_batch:
            raise self.unknown("dropout on weights")
        result = operands[0]._tensor.clone()  # Only its shape matters.
        in_place = options.get("inplace", False)
        return self._wrap_result(result, operands, own_trained_ids=set(), in_place=in_place)

    def _wrap_result(
        self, result: object, inputs: list[TensorStandIn], own_trained_ids: set[int], in_place: bool
    ) -> TensorStandIn:
        """Return the stand-in for an operation's result, and record an in-place change.

        `own_trained_ids` are those of a layer's trained parameters; a function has none. An
        in-place operation overwrites `inputs[0]`.
        """
        batched = [value._tensor for value in inputs if value._batched]
        if not isinstance(result, Tensor) or (batched and result.shape[:1] != batched[0].shape[:1]):
            raise self.unknown("an operation that changes dimension 0")
        for value in inputs:
            self.check_not_overwritten(value)
        # The result depends on the layer's own parameters and on all those behind its inputs.
        sources = frozenset(own_trained_ids).union(*(value._trained_sources for value in inputs))
        first_input = inputs[0]
        if in_place:
            self._record_in_place(first_input, result_is_trained=bool(sources))
        if not result.is_floating_point():  # No gradient passes through integers.
            sources = frozenset()
        stand_in = TensorStandIn(self, result, batched=bool(batched), trained_sources=sources)
        self._results.append(stand_in)
        return stand_in

    def check_not_overwritten(self, value: TensorStandIn) -> None:
        """Reject the use of images that were changed through a view, or of such a view.

        The fast paths store images channels-last, so that `view` and `flatten` give copies.
        """
        if id(value) in self._overwritten_ids:
            raise self.unknown("an in-place operation on a view")

    def _record_in_place(self, target: TensorStandIn, result_is_trained: bool) -> None:
        """Record that an operation overwrites `target`, which may be the model's input.

        `result_is_trained` says whether the new values depend on a trained parameter. For the input
        `x` and `h = self.fc(x)`, there are three cases:

        - `h.relu_()` is harmless. `h` depends on a trained parameter, so it cannot be the input.
        - `x *= 2` is allowed, but is recorded so that the model gets a copy of each batch.
        - `x += h` is rejected. Its result differs by client, and vmap cannot write that into an
          input that the clients share.
        """
        may_be_model_input = not target._trained_sources
        if may_be_model_input and result_is_trained:
            raise self.unknown("an in-place operation on its input")
        if may_be_model_input:
            self.modifies_input = True
        target._modified = True
        address = _address(target._tensor)
        aliases = [value for value in self._results if _address(value._tensor) == address]
        if any(value._tensor.ndim == 4 for value in aliases):
            others = (value for value in aliases if value._tensor is not target._tensor)
            self._overwritten_ids.update(map(id, others))

    # The user's own functions, which Python runs on stand-ins.

    def interpret(self, function: FunctionType, /, *args: Any, **kwargs: Any) -> Any:
        """Run one of the user's functions, such as a `forward`, so that it sees only stand-ins.

        Python itself executes the bytecode. The arguments are stand-ins already, and the function
        is copied to replace everything else that it can read, such as the global name `F`.
        """
        code = function.__code__
        caller = self.function_name
        # A nested function `make.<locals>.block` is called `block` in messages.
        self.function_name = function.__qualname__.rpartition("<locals>.")[2]
        self._check_code(code, enclosing_names=set(code.co_freevars))
        self._watch_variables(function)
        free_variables = _free_variables(function)
        builtins = self._traced_builtins(args, free_variables)
        traced = self._with_stand_ins(function, free_variables, builtins)
        result = traced(*args, **kwargs)
        self.function_name = caller
        return result

    def _watch_variables(self, function: FunctionType) -> None:
        if function in self._interpreted:
            return
        self._interpreted.add(function)
        for name in function.__globals__.keys() & referenced_names(function.__code__):
            self.variables.add(partial(function.__globals__.get, name))
        for cell in filter(contents, function.__closure__ or ()):
            self.variables.add(partial(getattr, cell, "cell_contents"))

    def _check_code(self, code: CodeType, enclosing_names: set[str]) -> None:
        """Reject code that keeps state, or that could catch the errors of the stand-ins.

        The variables of the enclosing functions, `enclosing_names`, outlive a call.
        """
        if unknown := unknown_instruction(code):
            raise self.unknown(f"the instruction {unknown}")
        for instruction in disassemble(code):
            opname = instruction.opname
            nonlocal_store = opname == "STORE_DEREF" and instruction.argval in enclosing_names
            if opname in _ASSIGNMENTS or nonlocal_store:
                raise UnknownModelError(f"{self.function_name} assigns {instruction.argval}")
            if opname == "PUSH_EXC_INFO":  # This starts an exception handler.
                raise self.unknown("a `with` or `try` statement")
        for inner in code.co_consts:
            if isinstance(inner, CodeType):  # a nested function, lambda or comprehension
                self._check_code(inner, enclosing_names)

    def _traced_builtins(
        self, args: tuple[Any, ...], free_variables: dict[str, Any]
    ) -> dict[str, object]:
        """Return the built-in functions, by name, for a function that is called with `args`.

        `len` and `super` are replaced by versions that work on stand-ins.
        """

        def traced_len(value: Any) -> int | BatchSizeStandIn:
            return value.shape[0] if isinstance(value, TensorStandIn) else len(value)

        def traced_super(*super_args: Any) -> NamespaceStandIn:
            # The call `super(Net, self)` names the class that defines the method. For a plain
            # `super()`, Python provides that class as the free variable `__class__`.
            defining_class = super_args[0]._class if super_args else free_variables["__class__"]
            real_self = args[0]._module  # The method's first argument stands in for `self`.
            parent = super(defining_class, real_self)
            # The namespace ensures that a method such as `super().forward` is traced too.
            return NamespaceStandIn(self, "super()", partial(getattr, parent))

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
                new_globals[name] = builtins.get(name) or StandIn(self, name)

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

    def _wrap_variable(self, value: object, name: str) -> Any:
        """Return the stand-in for the value of a global or enclosing variable."""
        wrapped = self.wrap(value, name)
        if isinstance(value, type):
            # In a call `super(Net, self)`, the class `Net` is such a variable and so arrives as a
            # stand-in. The replacement for `super`, below, gets the real class from `_class`.
            wrapped._class = value
        return wrapped


def _is_trained_weight(value: TensorStandIn) -> bool:
    """Return whether a tensor is a trained parameter, or was computed from one without a batch."""
    return not value._batched and bool(value._trained_sources)


def _is_in_place(name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
    """Return whether a call of the known function `name` overwrites its first argument."""
    if name in _IN_PLACE or kwargs.get("inplace") is True:
        return True
    # The flag may also be positional, as in `F.relu(x, True)`.
    return name in known.ELEMENTWISE and any(argument is True for argument in args[1:])


def _keeps_samples_apart(name: str, operands: list[TensorStandIn], result: Tensor) -> bool:
    """Return whether each row of a function's result depends on only one sample of the batch."""
    if name in known.ELEMENTWISE:
        return all(_broadcasts_per_sample(operand, result) for operand in operands)
    if name in known.JOINS:  # `cat` and `stack`
        return all(operand._batched for operand in operands)
    # For all other functions, only the first operand may have the batch, as in `F.linear(x, w, b)`.
    first, *others = operands
    return first._batched and not any(operand._batched for operand in others)


def _broadcasts_per_sample(operand: TensorStandIn, result: Tensor) -> bool:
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


def _free_variables(function: FunctionType) -> dict[str, Any]:
    """Return the variables that a function takes from enclosing functions; None if unassigned."""
    variables: dict[str, Any] = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        is_assigned = bool(contents(cell))  # `contents` returns [] for an empty cell.
        variables[name] = cell.cell_contents if is_assigned else None
    return variables


def _address(tensor: Tensor) -> int:
    """Return the address of a tensor's memory, which its views share; 0 if it is not known."""
    ordinary = tensor.layout == torch.strided and type(tensor) in (Tensor, nn.Parameter)
    return tensor.untyped_storage().data_ptr() if ordinary else 0
