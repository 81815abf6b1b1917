"""Label the runs with `backbone.keep_classifier` whose results a correction has changed.

Whether a run is affected depends on its data and its algorithm, which the backbone does not know.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import Any

from fedscale._builtin import is_builtin_class
from fedscale.algorithms._runtime.base import Algorithm
from fedscale.algorithms._runtime.declarations import referenced_names
from fedscale.data.base import Data
from fedscale.models import _class_order
from fedscale.models._architecture import head_layers
from fedscale.models.base import Backbone
from fedscale.models.errors import UnknownModelError
from fedscale.models.named import PretrainedVisionBackbone

_NEW_CLASSIFIERS = "new models get new classifiers"
_STATED_ORDER = "stated class order"
"""The labels of the corrections. They are part of run IDs."""
_MODEL_COUNTS = {"fedem": "components", "ifca": "clusters"}
"""The setting that gives the number of a method's models, of which all but one are new."""


def with_classifier_corrections(parts: Mapping[str, Any]) -> Backbone:
    """Return the backbone among a run's components, with the labels that apply to that run."""
    backbone: Backbone = parts["backbone"]
    if not (isinstance(backbone, PretrainedVisionBackbone) and backbone.keep_classifier):
        return backbone
    data: Data = parts["data"]
    if data.sha256 and not data.dataset_metadata:  # The machine that has the data has decided.
        return backbone

    labels = []
    warm_start = parts.get("warm_start")
    has_saved_classifier = warm_start is not None and warm_start.head == "saved"
    if not has_saved_classifier and (label := _order_label(backbone, data)):
        labels.append(label)
    if trains_new_models(parts.get("algorithm")) and not _trains_one_layer(backbone):
        labels.append(_NEW_CLASSIFIERS)
    labelled = backbone.model_copy()
    labelled._classifier_corrections = tuple(labels)
    return labelled


def _order_label(backbone: PretrainedVisionBackbone, data: Data) -> str:
    """Return a label if the classifier's rows are not in the order of the data's classes."""
    try:
        stated = backbone._stated_classes
    except UnknownModelError:  # Loading the weights reports this.
        return ""
    metadata = data.dataset_metadata
    # The classes of a built-in image dataset are numbered.
    classes = metadata.classes if metadata else [str(label) for label in range(len(stated))]
    if rows := _class_order.classifier_rows(stated, classes):
        # No other part of the run ID changes if the user edits the order in config.json.
        digest = hashlib.sha256(repr(rows).encode()).hexdigest()
        return f"{_STATED_ORDER} {digest[:8]}"
    return _STATED_ORDER if _class_order.is_contradicted(stated, classes) else ""


def _trains_one_layer(backbone: PretrainedVisionBackbone) -> bool:
    """Return whether features can be cached, in which case new models were always new."""
    try:
        return backbone.train == "head" and len(head_layers(backbone.network).classifiers) == 1
    except UnknownModelError:  # Loading the weights reports this.
        return False


def trains_new_models(algorithm: Algorithm | None) -> bool:
    """Return whether an algorithm may use the initial weights of `new_model()`."""
    if algorithm is None:
        return False
    if not is_builtin_class(type(algorithm)):
        return "new_model" in referenced_names(type(algorithm))
    if count_setting := _MODEL_COUNTS.get(algorithm.key):
        return bool(getattr(algorithm, count_setting) > 1)
    return algorithm.key == "fml"  # The other methods overwrite the weights of their new models.
