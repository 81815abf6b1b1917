"""Tell from a run's settings whether its model may train BatchNorm layers.

The answer enters the run ID, which is needed before the data is loaded and the model is built. A
user's factory is therefore judged by the code that the ID hashes. In doubt, the answer is yes,
which changes nothing but the ID of a model without BatchNorm.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from functools import lru_cache
from types import FunctionType, ModuleType
from typing import Any

from fedscale.core.part import Part
from fedscale.identity import fingerprint, modules
from fedscale.identity.code import normalize_bytecode
from fedscale.identity.walk import Walk
from fedscale.models.base import Backbone
from fedscale.models.errors import UnknownModelError
from fedscale.models.full.custom import InstanceBackbone
from fedscale.models.pretrained.named import PretrainedBackbone, PretrainedVisionBackbone

_BATCH_NORM = re.compile(r"batch_?norm", re.IGNORECASE)
_LOADS_MODEL = re.compile(r"\b(hub|load)\b")
_WITHOUT_MODELS = {"fedscale", "numpy", "pydantic", "torch", *sys.stdlib_module_names}
"""The packages whose BatchNorm layers, if they have any, are called so."""


def may_train_batch_norm(backbone: Backbone) -> bool:
    """Return False if the model has no BatchNorm layer, or keeps them frozen."""
    if getattr(backbone, "train", "") != "all":
        return False
    if isinstance(backbone, PretrainedBackbone):
        return isinstance(backbone, PretrainedVisionBackbone) and _is_in_pretrained(backbone)
    if isinstance(backbone, InstanceBackbone):
        return _is_in_module(backbone.source[0])
    if getattr(backbone, "batch_norm", False) is True or getattr(backbone, "norm", "") == "batch":
        return True
    if backbone.origin is None:
        return False
    kind = type(backbone)
    return backbone.origin.installed or _is_in_code(kind, fingerprint.identify(kind).code)


def _is_in_pretrained(backbone: PretrainedVisionBackbone) -> bool:
    from fedscale.models.pretrained.architecture import meta_model

    try:
        return _is_in_module(meta_model(backbone.network))
    except UnknownModelError:  # Loading the weights reports this.
        return False


def _is_in_module(module: Any) -> bool:
    classes = {base for layer in module.modules() for base in type(layer).__mro__}
    return any(_BATCH_NORM.search(base.__name__) for base in classes)


@lru_cache(maxsize=64)
def _is_in_code(kind: type[Part], _code_hash: str) -> bool:
    """Return whether a custom model names BatchNorm, loads a model, or uses a model library."""
    walk = fingerprint.walked(kind)
    if not _WITHOUT_MODELS.issuperset(_installed_packages(walk)):
        return True
    return any(_BATCH_NORM.search(text) or _LOADS_MODEL.search(text) for text in _names(walk))


def _installed_packages(walk: Walk) -> set[str]:
    """Return the top-level packages of the installed code that the user's code refers to."""
    names = set(walk.packages)
    for node in walk.nodes:
        module = node.value
        if isinstance(module, type | FunctionType):
            module = sys.modules.get(module.__module__)
        if isinstance(module, ModuleType) and modules.is_installed_module(vars(module)):
            names.add(module.__name__)
    return {name.partition(".")[0] for name in names}


def _names(walk: Walk) -> Iterator[str]:
    """Yield the names of the reachable classes, and the instructions and strings of user code."""
    for node in walk.nodes:
        if isinstance(node.value, type):
            yield node.value.__name__
    for function in walk._user_functions():
        code = normalize_bytecode(function.__code__)
        yield code.text
        yield from (constant for constant in code.constants if isinstance(constant, str))
