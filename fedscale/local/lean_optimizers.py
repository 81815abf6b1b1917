"""PyTorch's SGD, Adam, AdamW and gradient clipping, with less overhead and the same results.

PyTorch wraps an optimizer's methods for its profiler and its compiler. With a small model, these
wrappers take longer than the update, and their first call imports the compiler, which takes
seconds. The classes here call the unwrapped methods, and otherwise behave like their base classes.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any, ClassVar

import torch
from torch import Tensor

from fedscale.core.torch_internals import step_hooks

_UNWRAPPED_METHODS = "add_param_group", "state_dict", "load_state_dict"
_SAFE_FRACTION = 0.99
"""Clipping leaves a norm below this fraction of the limit unchanged, whatever it rounds."""
_NORM_OFFSET = 1e-6
"""The constant that PyTorch adds to the norm before it divides the limit by it."""


class LeanOptimizer(torch.optim.Optimizer):
    """Removes the wrappers from the optimizer that follows this class among a subclass's bases."""

    _unwrapped_step: ClassVar[Callable[..., Any]]

    def __init_subclass__(cls) -> None:
        original: Any = super()
        cls._unwrapped_step = inspect.unwrap(original.step)
        for name in _UNWRAPPED_METHODS:
            setattr(cls, name, inspect.unwrap(getattr(original, name)))

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Reset the gradients of all parameters."""
        if not set_to_none:
            super().zero_grad(set_to_none)
            return
        for group in self.param_groups:
            for parameter in group["params"]:
                parameter.grad = None

    def step(self, *args: Any, **kwargs: Any) -> Any:
        """Update the parameters, and call the step hooks before and after that."""
        args = self, *args  # Hooks expect the optimizer among the arguments.
        hooks = step_hooks(self)
        if hooks is None:
            return self.profile_hook_step(LeanOptimizer._update)(*args, **kwargs)
        pre_hooks, post_hooks = hooks
        for hook in pre_hooks:
            args, kwargs = hook(self, args, kwargs) or (args, kwargs)
        loss = LeanOptimizer._update(*args, **kwargs)
        for hook in post_hooks:
            hook(self, args, kwargs)
        return loss

    # Without this mark, PyTorch would wrap the method, and the hooks would be called twice.
    step.hooked = True  # type: ignore[attr-defined]

    def _update(self, closure: Callable[[], Any] | None = None) -> Any:
        with torch.set_grad_enabled(self.defaults["differentiable"]):
            return self._unwrapped_step(closure)


class SGD(LeanOptimizer, torch.optim.SGD):
    """`torch.optim.SGD` without its wrappers."""


class Adam(LeanOptimizer, torch.optim.Adam):
    """`torch.optim.Adam` without its wrappers."""


class AdamW(LeanOptimizer, torch.optim.AdamW):
    """`torch.optim.AdamW` without its wrappers."""


def clip_gradients(parameters: list[Tensor], max_norm: float) -> None:
    """Have the effect of `clip_grad_norm_`, in less time if a CPU need not scale the gradients."""
    grads = [grad for parameter in parameters if (grad := parameter.grad) is not None]
    # Reading the norm would wait for a GPU.
    if not grads or not all(grad.is_cpu and grad.dtype is torch.float32 for grad in grads):
        torch.nn.utils.clip_grad_norm_(parameters, max_norm)
        return
    with torch.no_grad():
        norms = [torch.linalg.vector_norm(grad) for grad in grads]
        total_norm = torch.linalg.vector_norm(torch.stack(norms))
    is_within_limit = total_norm.item() + _NORM_OFFSET < _SAFE_FRACTION * max_norm
    if not is_within_limit:  # This includes NaN, which spreads to all gradients.
        torch.nn.utils.clip_grads_with_norm_(parameters, max_norm, total_norm)
