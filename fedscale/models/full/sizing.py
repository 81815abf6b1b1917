"""Refuse a model that is too large for the memory, with the settings that make it smaller.

`backbone` is the component that describes the model, and `as_setting` names it in messages, as in
`backbone.name=mlp`. `problem` holds the dataset and whether its images are `grey`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import torch
from rich import filesize
from torch.overrides import TorchFunctionMode

from fedscale.core import machine
from fedscale.data.process_memory import process_memory
from fedscale.models.full.preprocessing import InputTransform

if TYPE_CHECKING:
    from fedscale.core.part import RunSettings
    from fedscale.models.base import Backbone
    from fedscale.models.problem import Problem

_TRAINING_COPIES = 3
"""Training holds at least the global weights, one client's weights and their gradients."""


class _SkipInitialization(TorchFunctionMode):
    """Skips in-place operations, whose versions for the meta device take seconds to import."""

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        is_in_place = func.__name__.endswith("_") and not func.__name__.endswith("__")
        if is_in_place:
            return args[0] if args else kwargs["tensor"]  # `nn.init` passes it by keyword.
        return func(*args, **kwargs)


def check_weights(
    backbone: Backbone, build: Callable[..., torch.nn.Module], run: RunSettings, problem: Problem
) -> None:
    """Raise a ValueError if the model from `build` cannot fit, without allocating it."""
    shape = InputTransform.of(problem.dataset, problem.grey).shape
    classes = run.task.output_shape(problem.dataset)[0]
    try:
        with torch.device("meta"), _SkipInitialization():
            module = build(shape, classes, {})  # without pretrained weights
    except ValueError, RuntimeError, TypeError:
        return  # The real build fails likewise, and explains why.
    copies = _TRAINING_COPIES if getattr(backbone, "train", "all") == "all" else 1
    needed = copies * sum(weight.nbytes for weight in module.parameters())
    available = process_memory()
    if needed > available:
        raise ValueError(
            f"{backbone.as_setting}: training this model needs at least {filesize.decimal(needed)} "
            f"of memory, but only {filesize.decimal(available)} are available; "
            f"{_remedy(backbone, problem)}"
        )


@contextmanager
def explain_out_of_memory(backbone: Backbone, problem: Problem) -> Iterator[None]:
    """Turn a failed allocation while a model is built and probed into a ValueError."""
    try:
        yield
    except (MemoryError, RuntimeError, ValueError) as error:
        if not machine.is_out_of_memory(error, host=True):
            raise
        raise ValueError(
            f"{backbone.as_setting}: memory ran out when the model was tried on a few samples; "
            f"{_remedy(backbone, problem)}"
        ) from None


def _remedy(backbone: Backbone, problem: Problem) -> str:
    settings = [
        f"backbone.{name}"
        for name in ("width", "image_size")
        if name in type(backbone).model_fields
    ]
    if problem.dataset.train.has_images:
        settings.append("data.image_size")
    if not settings:
        return "use a smaller model"
    return f"lower {' or '.join(settings)}"
