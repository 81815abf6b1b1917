"""Find the transforms of a PyTorch dataset, and make a copy of the dataset without the random ones.

The copies are shallow, so they share the samples, and the user's objects stay unchanged.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import suppress
from copy import copy, deepcopy
from typing import Any

import numpy as np

from fedscale.data.generators import GLOBAL, fixed_seeds, global_states

Place = tuple[type, str]
"""The class of a dataset, and the name of its attribute that holds a transform."""
_TRIALS = 8


def find_transforms(dataset: Any) -> list[tuple[Place, Any]]:
    """Return the callable attributes of a dataset and of the datasets that it wraps."""
    found = []

    def record(place: Place, transform: Any) -> Any:
        found.append((place, transform))
        return transform

    _replace_transforms(dataset, record)
    return found


def without_augmentation(dataset: Any, known: dict[int, Any]) -> Any:
    """Return a copy without torchvision's random transforms, or `dataset` if it has none.

    `known` remembers the replacement of each transform by its `id`, for datasets that share it.
    """

    def replacement(_: Place, transform: Any) -> Any:
        if id(transform) not in known:
            known[id(transform)] = _deterministic(transform)
        return known[id(transform)]

    return _replace_transforms(dataset, replacement)


def with_transforms_of(dataset: Any, other: Any) -> Any:
    """Return a copy with the transforms of a test set of the same class, if the match is clear."""
    replacements = _by_place(other)
    own = _by_place(dataset)
    if not (own and replacements):
        return dataset
    return _replace_transforms(dataset, lambda place, transform: replacements.get(place, transform))


def _by_place(dataset: Any) -> dict[Place, Any]:
    """Return a dataset's transforms, or none if its parts have different ones."""
    found = find_transforms(dataset)
    transforms = {place: value for place, value in found if not _is_pair_of_transforms(value)}
    is_uniform = all(transforms.get(place, value) is value for place, value in found)
    return transforms if is_uniform else {}


def _replace_transforms(
    owner: Any, replacement: Callable[[Place, Any], Any], parents: tuple[int, ...] = ()
) -> Any:
    """Return a copy with `replacement(place, transform)` for each transform, if any differs."""
    if id(owner) in parents:
        return owner
    parents = (*parents, id(owner))
    changes = {}
    for name, value in getattr(owner, "__dict__", {}).items():
        new = value
        if name == "dataset" or _is_dataset(value) or _is_pair_of_transforms(value):
            new = _replace_transforms(value, replacement, parents)
        elif isinstance(value, list | tuple) and value and _is_dataset(value[0]):
            parts = [_replace_transforms(part, replacement, parents) for part in value]
            if any(part is not old for part, old in zip(parts, value, strict=True)):
                new = parts
        elif callable(value):
            new = replacement((type(owner), name), value)
        if new is not value:
            changes[name] = new
    if not changes:
        return owner
    copied = copy(owner)
    vars(copied).update(changes)
    return copied


def _is_dataset(value: Any) -> bool:
    return any(kind.__name__ == "Dataset" for kind in type(value).__mro__)


def _is_pair_of_transforms(value: Any) -> bool:
    """Return whether this is torchvision's holder of a `transform` and a `target_transform`."""
    return type(value).__name__ == "StandardTransform"


def _deterministic(transform: Any) -> Any:
    """Return a transform without its random steps, or the same object if none is known."""
    module_name = type(transform).__module__
    name = type(transform).__name__
    if (module_name, name) == ("torch.nn.modules.container", "Sequential"):
        steps = _deterministic_steps(list(transform))
        return transform if steps is None else type(transform)(*steps)
    # A user's own step may also do what every sample needs, such as normalizing it.
    if not module_name.startswith("torchvision.transforms") or name == "Lambda":
        return transform
    if name == "Compose":
        steps = _deterministic_steps(transform.transforms)
        return transform if steps is None else type(transform)(steps)

    is_v2 = ".v2" in module_name
    library = sys.modules["torchvision.transforms.v2" if is_v2 else "torchvision.transforms"]
    if name == "RandomCrop":
        return library.CenterCrop(transform.size)
    if name == "RandomResizedCrop":
        height, width = transform.size
        size = height if height == width else (height, width)
        resize = library.Resize(size, transform.interpolation, antialias=transform.antialias)
        return library.Compose([resize, library.CenterCrop(transform.size)])
    if not _augments(transform):
        return transform
    return library.Identity() if is_v2 else library.Compose([])


def _deterministic_steps(steps: list[Any]) -> list[Any] | None:
    replaced = [_deterministic(step) for step in steps]
    is_unchanged = all(new is old for new, old in zip(replaced, steps, strict=True))
    return None if is_unchanged else replaced


def _augments(step: Any) -> bool:
    """Return whether a step draws random numbers, and does not always make the same change.

    `RandomRotation((90, 90))`, for example, is a part of the data and not an augmentation.
    """
    import torch
    from torchvision.transforms.functional import to_pil_image

    with GLOBAL.seeded(0):
        pixels = torch.randint(256, (3, 32, 32), dtype=torch.uint8)
        for image in (pixels, pixels / 255, to_pil_image(pixels)):
            with suppress(Exception):  # A step takes only some kinds of image.
                return _varies_on(step, image)
    return False


def _varies_on(step: Any, image: Any) -> bool:
    results = set()
    for seed in fixed_seeds(range(_TRIALS)):
        GLOBAL.seed(seed)
        states = global_states()
        results.add(np.asarray(step(deepcopy(image))).tobytes())
        if global_states() == states:
            return False
    is_constant_change = len(results) == 1 and np.asarray(image).tobytes() not in results
    return not is_constant_change or 0 < getattr(step, "p", 1) < 1
