"""Check that a custom `train` hook treats each client independently of the others.

The hook receives tensors with one row per client. Calling it on a subset of the clients is safe
only if it neither selects rows by position, nor combines rows, nor counts them. The check allows
the operations that are known to be safe; after any other, the run passes all clients at once.

`IndependenceCheck` sees every PyTorch operation of the hook, and `CheckedClients` every use of its
`clients` argument. Both record a violation in `unsafe_operation`. The resulting `DenseLayoutError`
makes the engine repeat the work with all clients, which it calls the dense layout.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from types import FrameType
from typing import Any

from torch import Tensor
from torch.overrides import TorchFunctionMode

from fedscale.core.introspection.classes import PACKAGE
from fedscale.engine.errors import DenseLayoutError
from fedscale.local.clients import Clients
from fedscale.local.cohort import Fit

# fmt: off
_METADATA = {"device", "dim", "dtype", "is_floating_point", "ndim", "requires_grad"}
_ELEMENTWISE = {
    "abs", "add", "addcdiv", "addcmul", "and", "bfloat16", "bool", "ceil", "clamp", "clamp_max",
    "clamp_min", "clip", "clone", "contiguous", "copy", "cpu", "data", "detach", "div", "double",
    "eq", "exp", "fill", "float", "floor", "full_like", "ge", "gt", "half", "int", "invert",
    "isfinite", "isnan", "le", "lerp", "log", "log1p", "long", "lt", "masked_fill", "maximum",
    "minimum", "mul", "nan_to_num", "ne", "neg", "ones_like", "or", "pow", "rdiv", "reciprocal",
    "relu", "round", "rpow", "rsqrt", "rsub", "sigmoid", "sign", "sqrt", "square", "sub", "tanh",
    "to", "type_as", "where", "zero", "zeros_like",
}
_RESHAPING = {"expand_as", "flatten", "reshape", "reshape_as", "view", "view_as"}
_DIM_ARGUMENT = {
    "all": 1, "amax": 1, "amin": 1, "any": 1, "argmax": 1, "argmin": 1, "argsort": 1, "cat": 1,
    "cumsum": 1, "gather": 1, "kthvalue": 2, "linalg_norm": 2, "linalg_vector_norm": 2, "max": 1,
    "mean": 1, "median": 1, "min": 1, "norm": 2, "scatter": 1, "size": 1, "softmax": 1, "sort": 1,
    "squeeze": 1, "stack": 1, "std": 1, "sum": 1, "topk": 2, "unsqueeze": 1, "var": 1,
}
"""Operations along an axis, with the position of their `dim` argument."""
# fmt: on
_POSITIONAL_ATTRIBUTES = {"active", "data", "features", "ids", "model", "one", "rows"}
"""The attributes of `clients` that reveal the clients' number or order outside of tensors."""


class IndependenceCheck(TorchFunctionMode):
    """A context manager that watches the PyTorch operations of a custom `train` hook.

    On exit, it raises DenseLayoutError if an operation could make one client's result depend on
    the other clients in the call, as `update[:2]` and `update.mean(0)` do.
    """

    def __init__(self, component_setting: str) -> None:
        self.component_setting = component_setting  # names the component in the error message
        self.unsafe_operation = ""  # empty until a violation is found

    def __exit__(self, *exception: Any) -> None:
        super().__exit__(*exception)
        if self.unsafe_operation:
            raise DenseLayoutError(
                f"{self.component_setting} may depend on the order or number of clients, because "
                f"its train() uses {self.unsafe_operation}"
            )

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        result = func(*args, **kwargs)
        # Reading a property, such as `tensor.shape`, arrives as a call of its `__get__`.
        operation = func.__self__ if func.__name__ == "__get__" else func
        name = operation.__name__
        # Stripping the underscores maps `add_` and `__add__` to `add`.
        if _is_row_wise(name.strip("_"), args, kwargs, result) or _caller_is_builtin():
            return result
        # Reading a shape is no violation yet. Only its first size, the number of clients, is
        # unsafe to use, so a placeholder replaces it.
        if name == "shape":
            return _UnknownClientCount, *result[1:]
        self.unsafe_operation = self.unsafe_operation or f"the tensor operation {name}"
        return result


class _UnknownClientCount:
    """A placeholder for `tensor.shape[0]`, the number of clients, that fails if it is used."""


class CheckedClients:
    """A proxy for the `clients` argument of `train` that detects access to their positions."""

    __slots__ = ("_check", "_clients")

    def __init__(self, clients: Clients, check: IndependenceCheck) -> None:
        self._clients = clients
        self._check = check

    def __getattr__(self, name: str) -> Any:
        if name in _POSITIONAL_ATTRIBUTES and not _caller_is_builtin():
            self._check.unsafe_operation = f"clients.{name}"
        return getattr(self._clients, name)

    def fit(self, start: Any = None, correct: Any = None, *args: Any, **kwargs: Any) -> Fit:
        """Run local training, checking that the gradient correction `correct` works per client."""

        # `fit` itself runs unchecked, so the check resumes whenever it calls the user's function.
        def checked_correct(*values: Any, **aligned: Any) -> Any:
            with self._check:
                return correct(*values, **aligned)

        # Arrays among the keyword arguments of `fit` must have one row per client of this call.
        for name, value in kwargs.items():
            arrays = value.values() if isinstance(value, Mapping) else [value]
            for array in arrays:
                if getattr(array, "ndim", 0) and len(array) != len(self._clients.ids):
                    self._check.unsafe_operation = f"fit({name}=...) with other clients' values"
        correction = checked_correct if correct else correct
        fit: Fit = self._unchecked(self._clients.fit, start, correction, *args, **kwargs)
        return fit

    def losses(self, payload: Any = None) -> Any:
        """Return each client's mean loss on its training data."""
        return self._unchecked(self._clients.losses, payload)

    def _unchecked(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call one of fedscale's own functions with the check suspended."""
        # The hook runs inside `with self._check`, so leave that context and enter it again later.
        # Leaving it raises DenseLayoutError if a violation has already been recorded.
        try:
            self._check.__exit__(None, None, None)
            return function(*args, **kwargs)
        finally:
            self._check.__enter__()


def _caller_is_builtin() -> bool:
    """Return whether fedscale, rather than the user's code, started the operation being checked."""
    # Frame 0 is this function and frame 1 is `__torch_function__` or `__getattr__`. From their
    # caller upwards, skip the frames that only pass on another frame's operation.
    frame = sys._getframe(2)
    while frame.f_back and (
        _package_of(frame) == "torch"
        or frame.f_code.co_name in ("at", "<dictcomp>")  # Payload.at indexes for its caller.
    ):
        frame = frame.f_back
    return _package_of(frame) == PACKAGE


def _package_of(frame: FrameType) -> str:
    """Return the top-level package of the code that a stack frame executes."""
    return str(frame.f_globals.get("__name__", "")).partition(".")[0]


def _is_row_wise(name: str, args: Sequence[Any], kwargs: Mapping[str, Any], result: Any) -> bool:
    """Return whether a PyTorch call is known to treat each row of its inputs separately."""
    inputs = []  # the tensors that have rows
    for argument in (*args, *kwargs.values()):
        for value in argument if isinstance(argument, list | tuple) else [argument]:
            if isinstance(value, Tensor) and value.ndim:
                inputs.append(value)
    if not inputs or name in _METADATA:
        return True
    if name in _ELEMENTWISE or name in _RESHAPING:  # They are safe if the number of rows is kept.
        return isinstance(result, Tensor) and result.shape[:1] == inputs[0].shape[:1]
    if name in ("getitem", "setitem"):
        return _keeps_all_rows(tensor=args[0], index=args[1])
    if name not in _DIM_ARGUMENT:
        return False

    # An operation along axes is safe unless one of them is the first, or none is given.
    position = _DIM_ARGUMENT[name]
    ndim = inputs[0].ndim
    if name in ("stack", "unsqueeze"):  # Their `dim` refers to the result, which has a new axis.
        ndim += 1
    dim = args[position] if position < len(args) else kwargs.get("dim")
    dims = dim if isinstance(dim, list | tuple) else [dim]
    return bool(dims) and all(type(axis) is int and axis % ndim != 0 for axis in dims)


def _keeps_all_rows(tensor: Tensor, index: Any) -> bool:
    """Return whether `tensor[index]` leaves the first axis unchanged, as `tensor[:, 0]` does."""
    first, *rest = index if isinstance(index, tuple) and index else [index]
    is_basic_indexing = all(item is None or isinstance(item, int | slice) for item in rest)
    if not is_basic_indexing:
        return False
    if first is Ellipsis:  # It covers the first axis unless the other indices use up all axes.
        return sum(item is not None for item in rest) < tensor.ndim
    return isinstance(first, slice) and first == slice(None)
