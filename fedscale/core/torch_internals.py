"""Every use of PyTorch's private names. Review this module when upgrading PyTorch.

Any release of PyTorch may remove such a name, so this module can be imported without any of them.
A function then uses a public equivalent, or gives the answer that turns off a fast path. Only if
neither is possible does it raise `UnsupportedTorchError`.

`tests/project/test_torch_internals.py` hides each name in turn, and checks that no other module
uses it.
"""

from __future__ import annotations

import pkgutil
import warnings
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import cache, wraps
from typing import Any

import torch
from torch import Tensor, nn

from fedscale.core.containers.mappings import without
from fedscale.core.part import ConfigError


class UnsupportedTorchError(ConfigError):
    """The installed PyTorch lacks a private name that the run cannot do without."""


def _unsupported(purpose: str, cause: object) -> UnsupportedTorchError:
    return UnsupportedTorchError(
        f"PyTorch {torch.__version__} lacks what fedscale needs to {purpose} ({cause}); install an "
        "earlier version of PyTorch"
    )


def _needed_to[**Arguments, Result](
    purpose: str,
) -> Callable[[Callable[Arguments, Result]], Callable[Arguments, Result]]:
    """Make a function without a fallback raise `UnsupportedTorchError` if a name is missing."""

    def decorate(function: Callable[Arguments, Result]) -> Callable[Arguments, Result]:
        @wraps(function)
        def checked(*args: Arguments.args, **kwargs: Arguments.kwargs) -> Result:
            try:
                return function(*args, **kwargs)
            except (ImportError, AttributeError) as error:
                raise _unsupported(purpose, error) from None

        return checked

    return decorate


def _find(path: str) -> Any:
    """Return the object at "module:name", or None if PyTorch lacks it."""
    try:
        return pkgutil.resolve_name(path)
    except ImportError, AttributeError:
        return None


# Nested tensors. PyTorch's functions also know the containers that libraries register, such as the
# outputs of Transformers. A substitute would overlook the tensors in those.


def _tree_function(path: str) -> Callable[..., Any]:
    def missing(*args: Any) -> Any:
        raise _unsupported("find the tensors in a model's inputs and outputs", path)

    return _find(path) or missing


tree_flatten = _tree_function("torch.utils._pytree:tree_flatten")
tree_unflatten = _tree_function("torch.utils._pytree:tree_unflatten")
tree_leaves = _tree_function("torch.utils._pytree:tree_leaves")
tree_map = _tree_function("torch.utils._pytree:tree_map")
tree_map_only = _tree_function("torch.utils._pytree:tree_map_only")


# Tensors


@_needed_to("notice that a tensor has changed")
def version_of(tensor: Tensor) -> int:
    """Return a number that grows with every change in place; comparing values would need a copy."""
    return tensor._version


def may_be_view(tensor: Tensor) -> bool:
    """Return False only if a tensor is known not to be a view of another."""
    try:
        return tensor._base is not None
    except AttributeError:
        return True


@_needed_to("copy and restore the hooks of a model's parameters")
def tensor_hooks(tensor: Tensor) -> tuple[dict[int, Any], dict[int, Any]]:
    """Return a tensor's gradient hooks and its post-accumulate hooks, by handle ID.

    PyTorch's public methods only add hooks, and `deepcopy` drops them.
    """
    gradient_hooks = tensor._backward_hooks
    post_accumulate_hooks = tensor._post_accumulate_grad_hooks
    # PyTorch stores None until the first hook is registered.
    return (
        {} if gradient_hooks is None else gradient_hooks,
        {} if post_accumulate_hooks is None else post_accumulate_hooks,
    )


# Tensors under vmap. The public way to a custom rule, `autograd.Function.vmap`, takes about as long
# as a small convolution.

_vmap_level = _find("torch._C._functorch:current_level")
_unwrap = _find("torch._C._functorch:_unwrap_batched")
_wrap = _find("torch._C._functorch:_add_batch_dim")


def can_unwrap_vmap() -> bool:
    """Return whether `unwrap_vmap` and `wrap_vmap` work."""
    return all((_vmap_level, _unwrap, _wrap))


def unwrap_vmap(tensor: Tensor) -> tuple[Tensor, int | None]:
    """Return all slices for which `tensor` stands under vmap, and their axis, if it has one."""
    unwrapped: tuple[Tensor, int | None] = _unwrap(tensor, _vmap_level())
    return unwrapped


def wrap_vmap(slices: Tensor, axis: int) -> Tensor:
    """Return the tensor that stands for the slices along `axis` under the innermost vmap."""
    wrapped: Tensor = _wrap(slices, axis, _vmap_level())
    return wrapped


# The layers of a model

BATCH_NORM: Any = _find("torch.nn.modules.batchnorm:_BatchNorm") or (
    nn.BatchNorm1d | nn.BatchNorm2d | nn.BatchNorm3d | nn.SyncBatchNorm
)
"""The second argument of `isinstance` for BatchNorm. Libraries subclass the private base too."""


def children_of(layer: nn.Module) -> Iterable[nn.Module | None]:
    """Return `layer.children()` in less time, possibly with duplicates and None."""
    try:
        return layer._modules.values()
    except AttributeError:
        return layer.children()


def parameters_of(layer: nn.Module) -> Iterable[nn.Parameter | None]:
    """Return `layer.parameters(recurse=False)` in less time, possibly with duplicates and None."""
    try:
        return layer._parameters.values()
    except AttributeError:
        return layer.parameters(recurse=False)


def attributes_except_children(layer: nn.Module) -> dict[str, Any]:
    """Return `vars(layer)` without the dictionary of its children."""
    return without(vars(layer), "_modules")


@_needed_to("run a part of a transformer")
def replace_child_of_copy(shallow_copy: nn.Module, name: str, child: nn.Module) -> None:
    """Replace a child of `copy.copy(module)`; an assignment would also change the original."""
    shallow_copy._modules = {**shallow_copy._modules, name: child}


@_needed_to("tell a cache from a buffer that clients average")
def is_persistent(layer: nn.Module, name: str) -> bool:
    """Return False for a buffer that was registered with `persistent=False`.

    The keys of the state dict do not tell, because a hook may rename them.
    """
    return name not in layer._non_persistent_buffers_set


def reset_parameters(layer: nn.Module) -> None:
    """Initialize a layer's own parameters again, if it has a method for that.

    That of `nn.MultiheadAttention` is private, and the attention layers of libraries follow it.
    """
    names = "_reset_parameters", "reset_parameters"
    methods = [getattr(layer, name) for name in names if hasattr(layer, name)]
    if isinstance(layer, nn.MultiheadAttention) and not methods:
        raise _unsupported("initialize an attention layer", names[0])
    for method in methods:
        method()


def replace_convolution(layer: nn.Conv2d, convolve: Callable[..., Tensor]) -> None:
    """Make a layer call `convolve(input, weight, bias)`; without the name, nothing changes.

    A replaced `forward` would keep using this layer's weights in a shallow copy, as MAML makes.
    """
    vars(layer).setdefault("_conv_forward", convolve)


def default_convolution(layer: nn.Conv2d, x: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
    """Call the method that `replace_convolution` has replaced."""
    return nn.Conv2d._conv_forward(layer, x, weight, bias)


@_needed_to("recognize spectral normalization")
def is_spectral_norm(parametrization: nn.Module) -> bool:
    """Return whether `parametrizations.spectral_norm` has added this parametrization."""
    return type(parametrization) is nn.utils.parametrizations._SpectralNorm


def may_customize_state_dict(layer: nn.Module) -> bool:
    """Return False only if no hook or private method changes how a layer saves and loads."""
    # BatchNorm overrides loading only to accept state dicts of old PyTorch versions.
    ordinary_classes = nn.Module, nn.BatchNorm1d
    try:
        for name in ("_save_to_state_dict", "_load_from_state_dict"):
            ordinary_methods = [getattr(kind, name) for kind in ordinary_classes]
            if name in vars(layer) or getattr(type(layer), name) not in ordinary_methods:
                return True
        return bool(
            layer._state_dict_hooks
            or layer._load_state_dict_pre_hooks
            or layer._load_state_dict_post_hooks
        )
    except AttributeError:
        return True


# Compiled modules. One that is not recognized stays compiled, and computes the same function.


def original_of_compiled(module: nn.Module) -> nn.Module | None:
    """Return the module that `torch.compile` has wrapped in this one, if any."""
    original: nn.Module | None = vars(module).get("_modules", {}).get("_orig_mod")
    return original


def was_compiled_in_place(module: nn.Module) -> bool:
    """Return whether `module.compile()` has been called."""
    return "_compiled_call_impl" in vars(module)


def undo_compile_in_place(module: nn.Module) -> None:
    """Undo `module.compile()`, which has no public inverse."""
    if getattr(module, "_compiled_call_impl", None) is not None:
        module._compiled_call_impl = None


# Hooks. PyTorch has no public way to list them, and the fast paths would not call them.


def call_hooks(layer: nn.Module) -> list[Callable[..., Any]] | None:
    """Return the hooks of a layer's forward and backward passes, or None if they are unknown."""
    try:
        return [
            *layer._forward_pre_hooks.values(),
            *layer._forward_hooks.values(),
            *layer._backward_pre_hooks.values(),
            *layer._backward_hooks.values(),
        ]
    except AttributeError:
        return None


def hook_containers(layer: nn.Module) -> list[Any]:
    """Return those of a layer's attributes that hold hooks of any kind, unless they are empty."""
    return [value for name, value in vars(layer).items() if name.endswith("_hooks") and value]


def may_have_hooks(layer: nn.Module) -> bool:
    """Return False only if a layer is known to have no hook of any kind."""
    return call_hooks(layer) is None or bool(hook_containers(layer))


def may_have_backward_hooks(layer: nn.Module) -> bool:
    """Return False only if a layer is known to have no hook after its backward pass."""
    try:
        return bool(layer._backward_hooks)
    except AttributeError:
        return True


@_needed_to("recognize spectral normalization")
def forward_pre_hooks(layer: nn.Module) -> list[Callable[..., Any]]:
    """Return the hooks before a layer's forward pass, such as that of `nn.utils.spectral_norm`."""
    return list(layer._forward_pre_hooks.values())


_GLOBAL_MODULE_HOOKS = (
    _find("torch.nn.modules.module:_global_forward_pre_hooks"),
    _find("torch.nn.modules.module:_global_forward_hooks"),
    _find("torch.nn.modules.module:_global_backward_pre_hooks"),
    _find("torch.nn.modules.module:_global_backward_hooks"),
)
_GLOBAL_OPTIMIZER_HOOKS = (
    _find("torch.optim.optimizer:_global_optimizer_pre_hooks"),
    _find("torch.optim.optimizer:_global_optimizer_post_hooks"),
)


def describe_global_hooks(*, of_optimizers: bool = True) -> str:
    """Say that hooks for all modules or optimizers exist, or may exist; otherwise return ""."""
    registries = _GLOBAL_MODULE_HOOKS + (_GLOBAL_OPTIMIZER_HOOKS if of_optimizers else ())
    if None in registries:
        return f"PyTorch {torch.__version__} does not show its global hooks"
    return "global hooks are registered" if any(registries) else ""


def step_hooks(optimizer: Any) -> tuple[list[Any], list[Any]] | None:
    """Return the hooks before and after an optimizer's step, in order; None if they are unknown."""
    global_pre_hooks, global_post_hooks = _GLOBAL_OPTIMIZER_HOOKS
    try:
        pre_hooks = [*global_pre_hooks.values(), *optimizer._optimizer_step_pre_hooks.values()]
        post_hooks = [*optimizer._optimizer_step_post_hooks.values(), *global_post_hooks.values()]
    except AttributeError:
        return None
    return pre_hooks, post_hooks


# Measuring the cost of training


def can_wrap_backward() -> bool:
    """Return whether `wrapping_backward` works, and warn if it does not."""
    if hasattr(torch.autograd, "_engine_run_backward"):
        return True
    message = f"PyTorch {torch.__version__} does not let fedscale count an algorithm's gradients"
    warnings.warn(f"{message}; install an earlier version of PyTorch", RuntimeWarning, stacklevel=1)
    return False


@contextmanager
def wrapping_backward(wrapper: Callable[..., Any]) -> Iterator[Callable[..., Any]]:
    """Send all backward passes to `wrapper` in the `with` block, and yield the replaced function.

    `backward`, `autograd.grad` and `torch.func` share that function, and have no public hook.
    """
    autograd: Any = torch.autograd
    original = autograd._engine_run_backward
    autograd._engine_run_backward = wrapper
    try:
        yield original
    finally:
        autograd._engine_run_backward = original


_current_dispatch_mode = _find("torch.utils._python_dispatch:_get_current_dispatch_mode")


def can_intercept_operators() -> bool:
    """Return whether `intercepting_operators` works."""
    return _find("torch.utils._python_dispatch:TorchDispatchMode") is not None


def may_observe_operators() -> bool:
    """Return False only if it is known that no foreign mode, such as a FLOP counter, is active."""
    if _current_dispatch_mode is None:
        return True
    mode = _current_dispatch_mode()
    return mode is not None and type(mode).__module__ != __name__


def intercepting_operators(call: Callable[..., Any]) -> AbstractContextManager[Any]:
    """Run `call(operator, args, kwargs)` in place of each operator in the `with` block.

    Unlike the public `TorchFunctionMode`, this also sees the operators of backward passes. It
    applies only to the calling thread.
    """
    interceptor: AbstractContextManager[Any] = _interceptor_class()(call)
    return interceptor


@cache
@_needed_to("count floating-point operations")
def _interceptor_class() -> Any:
    base: Any = pkgutil.resolve_name("torch.utils._python_dispatch:TorchDispatchMode")

    class Interceptor(base):
        def __init__(self, call: Callable[..., Any]) -> None:
            super().__init__()
            self.call = call

        @classmethod
        def _should_skip_dynamo(cls) -> bool:
            # With True, PyTorch would mark this mode as not to be compiled. For that, it would
            # import its compiler (Dynamo), which takes seconds.
            return False

        def __torch_dispatch__(
            self, func: Any, types: Any, args: Any = (), kwargs: Any = None
        ) -> Any:
            return self.call(func, args, kwargs or {})

    return Interceptor


@_needed_to("count floating-point operations")
def flop_formulas() -> dict[Any, Callable[..., int]]:
    """Return the formulas of `FlopCounterMode`, which itself does not support `autograd.grad`."""
    # This module imports Triton, which is slow.
    formulas: dict[Any, Any] = pkgutil.resolve_name("torch.utils.flop_counter:flop_registry")
    return formulas


@_needed_to("count floating-point operations")
def bilinear_operator() -> Any:
    """Return the operator of `nn.Bilinear` and its gradients, which has no such formula."""
    return torch.ops.aten._trilinear


def is_onednn_linear(operator: Any) -> bool:
    """Return whether an observed operator is that of `onednn_linear`."""
    return bool(operator.name().startswith("mkldnn::_linear_pointwise"))


# Kernels. The `foreach` operations handle a list of tensors with a few launches on a GPU.


def copy_all(targets: Sequence[Tensor], sources: Sequence[Tensor]) -> None:
    """Copy tensors of one device into others."""
    if targets and hasattr(torch, "_foreach_copy_"):
        torch._foreach_copy_([*targets], [*sources])
        return
    for target, source in zip(targets, sources, strict=True):
        target.copy_(source)


def sums(tensors: list[Tensor], others: list[Tensor], alpha: float) -> list[Tensor]:
    """Return tensor + alpha · other for each pair."""
    if hasattr(torch, "_foreach_add"):
        return list(torch._foreach_add(tensors, others, alpha=alpha))
    return [tensor.add(other, alpha=alpha) for tensor, other in zip(tensors, others, strict=True)]


def add_to_all(tensors: list[Tensor], others: list[Tensor], alpha: float = 1) -> None:
    """Add alpha · other to each tensor, in place."""
    if hasattr(torch, "_foreach_add_"):
        torch._foreach_add_(tensors, others, alpha=alpha)
        return
    for tensor, other in zip(tensors, others, strict=True):
        tensor.add_(other, alpha=alpha)


def scale_all(tensors: list[Tensor], factor: float) -> None:
    """Multiply each tensor by `factor`, in place."""
    if hasattr(torch, "_foreach_mul_"):
        torch._foreach_mul_(tensors, factor)
        return
    for tensor in tensors:
        tensor.mul_(factor)


def softmax_backward(grad: Tensor, probabilities: Tensor) -> Tensor:
    """Return the input gradient of a float32 softmax over the last axis, with autograd's kernel."""
    if hasattr(torch, "_softmax_backward_data"):
        return torch._softmax_backward_data(grad, probabilities, -1, torch.float32)
    return probabilities * (grad - (grad * probabilities).sum(-1, keepdim=True))


def log_softmax_backward(grad: Tensor, log_probs: Tensor) -> Tensor:
    """Return the input gradient of a log-softmax over axis 1, with autograd's kernel."""
    if hasattr(torch, "_log_softmax_backward_data"):
        return torch._log_softmax_backward_data(grad, log_probs, 1, log_probs.dtype)
    return grad - log_probs.exp() * grad.sum(1, keepdim=True)


# oneDNN's operators, which `torch.compile` emits. The public `to_mkldnn` loses their gain by
# copying the input. Callers try them on a small input first, and use `F.linear` if that fails.


@_needed_to("use oneDNN")
def onednn_linear(
    x: Tensor, weight: Tensor, bias: Tensor | None = None, residual: Tensor | None = None
) -> Tensor:
    """Return x·Wᵀ + bias + residual, where the weight W is plain or comes from `onednn_pack`."""
    product = torch.ops.mkldnn._linear_pointwise
    y: Tensor
    if residual is None:
        y = product.default(x, weight, bias, "none", [], "")  # no fused activation
    else:
        y = product.binary(x, residual, weight, bias, "add")
    return y


@_needed_to("use oneDNN")
def onednn_pack(weight: Tensor) -> Tensor:
    """Return a linear layer's weight in oneDNN's layout."""
    packed: Tensor = torch.ops.mkldnn._reorder_linear_weight(weight, None)
    return packed


def mersenne_state(words: Tensor) -> Tensor:
    """Return the state of a CPU generator whose Mersenne Twister has these 624 int64 `words`."""
    state = torch.Generator().manual_seed(0).get_state()
    # The words follow the seed, two flags and a position. Seeding copies the seed into the first
    # word, and makes the second one 1 for the seed 0.
    header_bytes = 24
    stored_words = state[header_bytes : header_bytes + words.nbytes].view(torch.int64)
    if stored_words[:2].tolist() != [0, 1]:
        raise _unsupported("draw a custom mechanism's noise", "its generator has another layout")
    stored_words.copy_(words)
    return state
