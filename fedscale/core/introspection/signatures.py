"""Read the annotations of classes and functions even if they cannot be evaluated.

Python evaluates annotations only when they are read. They may therefore contain a name that is
undefined, such as one imported under `TYPE_CHECKING`, which becomes a forward reference here.
Python also adds a function to a class for its annotations, so read a user's annotations and methods
only through this module.
"""

from __future__ import annotations

import annotationlib
import inspect
from collections.abc import Callable, Mapping
from types import FunctionType
from typing import Any, TypeGuard

_FORMAT = annotationlib.Format.FORWARDREF


def is_method(member: object) -> TypeGuard[FunctionType]:
    """Return whether a class member is a function, other than the one that computes annotations."""
    return isinstance(member, FunctionType) and member.__name__ != "__annotate__"


def signature(function: Callable[..., Any], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Return a function's signature, even if its annotations cannot be evaluated."""
    return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=_FORMAT)


def own_annotations(cls: type) -> Mapping[str, Any]:
    """Return the annotations in a class's body, without those of its bases."""
    return annotationlib.get_annotations(cls, format=_FORMAT)


def deferred_annotations(class_body: Mapping[str, Any]) -> dict[str, Any]:
    """Return the annotations that a class body has not stored in `__annotations__`."""
    annotate = annotationlib.get_annotate_from_class_namespace(class_body)
    return annotationlib.call_annotate_function(annotate, _FORMAT) if annotate else {}
