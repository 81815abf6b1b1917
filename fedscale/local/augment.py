"""The `augment` component: a torchvision transform for the training images of any dataset."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from copy import deepcopy
from functools import lru_cache, partial
from types import FunctionType
from typing import Any, ClassVar

from fedscale.core.factories import (
    CallableComponent,
    component_from_callable,
    make_component_class,
    parameters,
)
from fedscale.core.part import ConfigError, Part, RunSettings, overrides_hook


class Augment(Part):
    """A random transform of each training image, drawn afresh for every mini-batch.

    The setting also takes a transform itself, as in `augment=RandAugment()`. A subclass is needed
    only to give a pipeline settings of its own.

    Examples:
        >>> import fedscale as fs
        >>> from torchvision import transforms
        >>> class Jitter(fs.Augment):
        ...     strength: float = 0.2
        ...
        ...     def build(self):
        ...         return transforms.ColorJitter(self.strength, self.strength)
        >>> fs.preset("fedavg", augment=Jitter(), **{"augment.strength": 0.4}).augment.strength
        0.4
    """

    slot: ClassVar[str] = "augment"
    others: ClassVar[str] = "a torchvision transform or a function of an image"

    def build(self) -> Callable[..., Any]:
        """Return the transform: a function of an image or, in segmentation, an image and a mask."""
        raise NotImplementedError

    @classmethod
    def class_for(cls, found: Any) -> type[Part] | None:
        """Wrap a transform, its class, or a function that returns one; else return None."""
        if isinstance(found, type | FunctionType | partial):
            return _function_component(found)
        if not callable(found):
            return None
        # The copy keeps later changes by the user from affecting this run.
        return make_component_class(
            _Instance, deepcopy(found), _name(found), type(found).__module__
        )

    def check(self, run: RunSettings) -> None:
        """Raise a ValueError unless there is a transform, and the samples are images."""
        if not overrides_hook(self, "build"):
            raise ValueError(
                f"{self.as_setting}: there is no transform; set augment.name=FILE.py:NAME, or "
                "override build()"
            )
        metadata = run.data.dataset_metadata
        if metadata and not metadata._image_shaped:
            raise ValueError(
                f"{self.as_setting}: this augmentation applies only to images, but "
                f"data.name={run.data.name} has none; remove the setting"
            )

    def _warnings(self, run: RunSettings, dataset: Any) -> list[str]:
        from fedscale.local.image_transform import image_transform  # It imports PyTorch.

        has_masks = run.task.target_type == "masks"
        for images in dataset.train.images:
            image_transform(self, images.shape[1:], images.dtype, has_masks)
        return []


class _Instance(CallableComponent, Augment):
    """A transform that the user has created."""

    def build(self) -> Callable[..., Any]:
        """Return the transform."""
        transform: Callable[..., Any] = self.source[0]
        return transform


class _Factory(CallableComponent, Augment):
    """A transform's class, or a function that returns a transform."""

    def build(self) -> Callable[..., Any]:
        """Create the transform with this component's settings."""
        transform: Callable[..., Any] = self.source[0](**self.options)
        return transform


class _Function(CallableComponent, Augment):
    """A function that transforms an image."""

    def build(self) -> Callable[..., Any]:
        """Bind this component's settings to the function."""
        return partial(self.source[0], **self.options)


@lru_cache(maxsize=256)
def _function_component(function: Any) -> type[Part]:
    variadic = inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD
    required = [
        name
        for name, parameter in parameters(function).items()
        if parameter.default is parameter.empty and parameter.kind not in variadic
    ]
    if required and isinstance(function, type):
        raise ConfigError(
            f"{function.__name__} needs the argument {required[0]}; create the transform "
            "yourself, and pass it as augment= or augment.name=FILE.py:NAME"
        )
    return component_from_callable(_Function if required else _Factory, function, filled=())


def _name(transform: Any) -> str:
    """Return a name such as `RandomCrop(padding=4)+RandAugment`, with the changed numbers."""
    if isinstance(transform, FunctionType):
        return transform.__name__
    name = type(transform).__name__
    steps = getattr(transform, "transforms", None)
    if name == "Compose" and steps:
        return "+".join(map(_name, steps))
    if not type(transform).__module__.startswith("torchvision."):
        return name
    changed = [
        f"{key}={value}"
        for key, parameter in parameters(type(transform)).items()
        if type(value := getattr(transform, key, None)) in (int, float)
        and value != parameter.default
    ]
    return f"{name}({', '.join(changed)})" if changed else name
