"""The labels in the run IDs of pretrained vision models with an unusual head or pooling.

A model that was saved without its label has a simpler head, with which it must be loaded.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

from safetensors import SafetensorError, safe_open

from fedscale.models.pretrained import hub
from fedscale.models.pretrained.architecture import head_layers, meta_model
from fedscale.models.pretrained.specs import VisionModelSpec

LOST_LAYER = "pretrained layers of the head"
RANDOM_CLASSIFIER = "all classifiers are trained"
OTHER_POOLING = "the model's own pooling"
"""The labels of the corrections. They are part of run IDs."""


def head_correction(network: VisionModelSpec, train: str, weights: str) -> str:
    """Return the label of the correction for these `backbone.*` settings, or "" for none."""
    if network.legacy_head:
        return ""
    if train == "prompts":
        return OTHER_POOLING if _pools_patches(network) else ""
    if train != "all" and len(head_layers(network).classifiers) > 1:
        return RANDOM_CLASSIFIER
    if weights != "random" and head_layers(network).hidden_tensors:
        return LOST_LAYER if _may_have_head(network, weights) else ""
    return ""


def with_uncorrected_head(network: VisionModelSpec, train: str) -> VisionModelSpec:
    """Return the description with which a model that was saved without its label is loaded."""
    make = partial(_with_cls_pooling, network.make) if train == "prompts" else network.make
    return replace(network, make=make, legacy_head=True)


def _with_cls_pooling(make: Callable[[int], Any], classes: int) -> Any:
    module = make(classes)
    module.global_pool = "token"
    return module


def _pools_patches(network: VisionModelSpec) -> bool:
    """Return whether only a model's pooling of its patches keeps it off the fast prompt path."""
    from fedscale.models.prompted import timm

    try:
        timm.check_supported(meta_model(network))
    except timm.UnsupportedLayerError as error:
        return error.feature == timm.PATCH_POOLING
    return False


def _may_have_head(network: VisionModelSpec, weights: str) -> bool:
    """Return False for a local weights file that has only the tensors of the model's body."""
    file = weights
    if weights == "pretrained":
        folder = hub.local_folder(network.repo) if network.repo else None
        if folder is None:  # A run's ID must not depend on what has been downloaded.
            return True
        file = str(folder / network.file)
    with suppress(OSError, SafetensorError), safe_open(file, framework="np") as opened:
        return bool(set(opened.keys()) - meta_model(network).state_dict().keys())
    return True
