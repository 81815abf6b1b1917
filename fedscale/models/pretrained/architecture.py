"""What a pretrained vision model consists of, read from copies that have no weights.

timm's models differ too much for rules based on names, so each model is probed.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Any, NamedTuple

from fedscale.core.lazy import torch
from fedscale.models.pretrained.specs import VisionModelSpec

_MARKER_CLASSES = 7919
"""A number of classes that is no layer's width, and so shows which layers are classifiers."""


class HeadLayers(NamedTuple):
    """What a model gains when it is built with classes."""

    classifiers: frozenset[str]
    """The paths of the layers that have one output per class."""
    hidden_tensors: dict[str, tuple[int, ...]]
    """The shapes of the other new tensors by path, such as those of CAFormer's hidden layer."""


@lru_cache(maxsize=16)
def meta_model(network: VisionModelSpec, classes: int = 0) -> Any:
    """Build a model on the meta device. With 0 classes, it has no classifier."""
    with torch.device("meta"):
        return network.make(classes)


@lru_cache(maxsize=16)
def head_layers(network: VisionModelSpec) -> HeadLayers:
    """Return the layers of a model's head that are missing from the model without classes."""
    body_paths = meta_model(network).state_dict().keys()
    classifiers = set()
    hidden_tensors = {}
    for path, tensor in meta_model(network, _MARKER_CLASSES).state_dict().items():
        if _MARKER_CLASSES in tensor.shape:
            classifiers.add(path.rpartition(".")[0])
        elif path not in body_paths:
            hidden_tensors[path] = tuple(tensor.shape)
    return HeadLayers(frozenset(classifiers), hidden_tensors)


def classifier_shapes(
    network: VisionModelSpec, classes: int = _MARKER_CLASSES
) -> dict[str, tuple[int, ...]]:
    """Return the shapes of the classifiers' tensors by path."""
    return {
        path: tuple(tensor.shape)
        for path, tensor in meta_model(network, classes).state_dict().items()
        if path.rpartition(".")[0] in head_layers(network).classifiers
    }
