"""Match the classes of a pretrained classifier to those of the data, by their names.

`stated` always lists the names that a model's config.json gives to its classifier's rows, and
`classes` lists the data's class names.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from fedscale.data.custom.table import join_first
from fedscale.data.partition.client_names import NameIndex
from fedscale.models.pretrained import hub
from fedscale.models.pretrained.class_names import names_in_config
from fedscale.models.pretrained.specs import VisionModelSpec

_UNNAMED_CLASS = re.compile(r"(LABEL_)?-?\d+(\.0)?")
_LISTED_CLASSES = 12


def stated_classes(network: VisionModelSpec, weights: str) -> tuple[str, ...]:
    """Return the class names that are saved beside the file `weights`, or else with the model."""
    folder = hub.local_folder(str(Path(weights).parent)) if weights != "pretrained" else None
    if folder:
        with suppress(hub.HubError):  # The config.json beside a file may be unrelated to it.
            return names_in_config(hub.read_config(str(folder), "config.json")) or network._classes
    return network._classes


def classifier_rows(stated: Sequence[str], classes: Sequence[str]) -> list[int]:
    """Return the row of each class if the names are equal but in another order; otherwise []."""
    index = NameIndex(stated)
    rows = [row for row in map(index.find, classes) if row is not None]
    in_order = list(range(len(classes)))
    has_same_classes = len(stated) == len(classes) and sorted(rows) == in_order
    return rows if has_same_classes and rows != in_order else []


def has_other_names(stated: Sequence[str], classes: Sequence[str]) -> bool:
    """Return whether both sides name their classes, and the data has one that the model lacks."""
    for names in (stated, classes):
        if all(map(_UNNAMED_CLASS.fullmatch, names)):
            return False
    return None in map(NameIndex(stated).find, classes)


def is_contradicted(stated: Sequence[str], classes: Sequence[str]) -> bool:
    """Return whether only some of the names match, and these rule out matching by position."""
    rows = map(NameIndex(stated).find, classes)
    has_moved_class = any(row not in (None, label) for label, row in enumerate(rows))
    return has_moved_class and has_other_names(stated, classes)


def both_orders(stated: Sequence[str], classes: Sequence[str]) -> str:
    """Return the start of a message that names the model's classes and the data's."""
    return (
        f"backbone.keep_classifier=True: the model's classes are "
        f"[{join_first(stated, _LISTED_CLASSES)}], but the data's are "
        f"[{join_first(classes, _LISTED_CLASSES)}]"
    )
