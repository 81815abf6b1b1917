"""Label the runs with `backbone.keep_classifier` whose results a correction has changed.

Whether a run is affected depends on its data and its algorithm, which the backbone does not know.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import Any

from fedscale._introspection.classes import is_builtin_class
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


def with_classifier_corrections(parts: Mapping[str, Any]) -> dict[str, Any]:
    """Return a run's components by slot, with the labels that apply to that run."""
    labelled = dict(parts)
    backbone = parts["backbone"]
    algorithm = parts.get("algorithm")
    # The backbone is a part of the experiment, so its label must not depend on the method.
    if algorithm is not None and is_builtin_class(type(algorithm)):
        has_copies = copies_kept_classifier(backbone, algorithm)
        is_affected = has_copies and not _trains_one_layer(backbone)
        labelled["algorithm"] = algorithm._with_correction(_NEW_CLASSIFIERS if is_affected else "")

    data: Data = parts["data"]
    # If the data is not on this machine, the one that planned the run has decided.
    if isinstance(backbone, PretrainedVisionBackbone) and _is_available(data):
        warm_start = parts.get("warm_start")
        has_saved_classifier = warm_start is not None and warm_start.head == "saved"
        label = "" if has_saved_classifier else _order_label(backbone, data)
        labelled["backbone"] = backbone.model_copy()
        labelled["backbone"]._order_correction = label
    return labelled


def _is_available(data: Data) -> bool:
    return not data.sha256 or data.dataset_metadata is not None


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


def copies_kept_classifier(backbone: Backbone, algorithm: Algorithm | None) -> bool:
    """Return whether releases up to 0.12 may have trained copies of a kept classifier."""
    keeps_classifier = isinstance(backbone, PretrainedVisionBackbone) and backbone.keep_classifier
    if algorithm is None or not keeps_classifier:
        return False
    if not is_builtin_class(type(algorithm)):
        return "new_model" in referenced_names(type(algorithm))
    if count_setting := _MODEL_COUNTS.get(algorithm.key):
        return bool(getattr(algorithm, count_setting) > 1)
    return algorithm.key == "fml"  # The other methods overwrite the weights of their new models.
