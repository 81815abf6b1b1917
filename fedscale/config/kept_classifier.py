"""Label the runs with `backbone.keep_classifier` whose class order or new models matter.

A label is a component's `correction`, which is part of the run ID. It is set here, because it
depends on the run's data and its algorithm, which the backbone does not know.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import Any, TypeGuard

from fedscale.algorithms.runtime.base import Algorithm
from fedscale.config.warm_start import WarmStart
from fedscale.core.introspection.classes import is_builtin_class
from fedscale.data.base import Data
from fedscale.models.base import Backbone
from fedscale.models.errors import UnknownModelError
from fedscale.models.pretrained import class_order
from fedscale.models.pretrained.architecture import head_layers
from fedscale.models.pretrained.named import PretrainedVisionBackbone

# These two texts are hashed into run IDs, and must not change.
_NEW_CLASSIFIERS = "new models get new classifiers"
_STATED_ORDER = "stated class order"


def with_classifier_corrections(parts: Mapping[str, Any]) -> dict[str, Any]:
    """Return a run's components by slot, each with the `correction` that applies to this run."""
    corrected = dict(parts)
    backbone = parts["backbone"]
    algorithm = parts.get("algorithm")
    # Compared methods must have equal backbones, so this correction belongs to the algorithm. It is
    # also set if it is empty, because the algorithm may come from another run.
    if algorithm is not None and is_builtin_class(type(algorithm)):
        correction = _new_models_correction(backbone, algorithm)
        corrected["algorithm"] = algorithm._with_correction(correction)
    # If the data is not on this machine, the machine that planned the run has set the correction.
    if _keeps_classifier(backbone) and _is_available(parts["data"]):
        correction = _class_order_correction(backbone, parts["data"], parts.get("warm_start"))
        corrected["backbone"] = backbone.model_copy()
        corrected["backbone"]._order_correction = correction
    return corrected


def _keeps_classifier(backbone: Backbone) -> TypeGuard[PretrainedVisionBackbone]:
    return isinstance(backbone, PretrainedVisionBackbone) and backbone.keep_classifier


def _is_available(data: Data) -> bool:
    return not data.sha256 or data.dataset_metadata is not None


def _class_order_correction(
    backbone: PretrainedVisionBackbone, data: Data, warm_start: WarmStart | None
) -> str:
    """Return a correction if the classifier's rows are not in the order of the data's classes."""
    if warm_start is not None and warm_start.head == "saved":  # It replaces the kept classifier.
        return ""
    try:
        model_classes = backbone._stated_classes
    except UnknownModelError:  # Loading the weights reports this.
        return ""
    if metadata := data.dataset_metadata:
        data_classes = metadata.classes
    else:  # The classes of a built-in image dataset are numbered.
        data_classes = tuple(str(index) for index in range(len(model_classes)))
    if rows := class_order.classifier_rows(model_classes, data_classes):
        # No other part of the run ID changes if the user edits the order in config.json.
        digest = hashlib.sha256(repr(rows).encode()).hexdigest()
        return f"{_STATED_ORDER} {digest[:8]}"
    return _STATED_ORDER if class_order.is_contradicted(model_classes, data_classes) else ""


def _new_models_correction(backbone: Backbone, algorithm: Algorithm) -> str:
    """Return a correction if the algorithm's new models need classifiers of their own."""
    if not (_keeps_classifier(backbone) and _trains_new_models(algorithm)):
        return ""
    return "" if _trains_one_layer(backbone) else _NEW_CLASSIFIERS


def _trains_one_layer(backbone: PretrainedVisionBackbone) -> bool:
    """Return whether features can be cached, in which case a run gets no label."""
    try:
        return backbone.train == "head" and len(head_layers(backbone.network).classifiers) == 1
    except UnknownModelError:  # Loading the weights reports this.
        return False


def _trains_new_models(algorithm: Any) -> bool:
    """Return whether a built-in algorithm gets the label for training from `new_model()`."""
    if algorithm.key == "fedem":
        return bool(algorithm.components > 1)
    if algorithm.key == "ifca":
        return bool(algorithm.clusters > 1)
    return bool(algorithm.key == "fml")
