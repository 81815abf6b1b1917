"""Turn the options of a metric function into settings, and name classes as the data does.

The engine numbers the classes from 0. An option such as scikit-learn's `pos_label` holds a label of
the user's data instead, and is translated to that label's index before each call.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Annotated, Any

import numpy as np
from pydantic import BeforeValidator

Scalar = bool | int | float | str

_ARRAY_OPTIONS = ("sample_weight",)
_WORDS = {"true": True, "false": False}
_NEGATIVE_AND_POSITIVE = (
    ("no", "yes"),
    ("n", "y"),
    ("false", "true"),
    ("neg", "pos"),
    ("negative", "positive"),
)
"""Pairs of class names in which the second one is plainly the positive class."""


def as_scalar(value: Any) -> Any:
    """Give a value the same type whether it comes from Python or from the command line."""
    if isinstance(value, list | tuple):
        return "+".join(map(str, value))
    if isinstance(value, str):
        with suppress(ValueError):
            # A text that Python would spell differently, such as the label 007, stays a text.
            return int(value) if str(int(value)) == value else value
        try:
            value = float(value)
        except ValueError:
            return _WORDS.get(value.lower(), value)
    if isinstance(value, np.generic):
        value = value.item()
    if not isinstance(value, float):
        return value
    if not math.isfinite(value):  # JSON has no such numbers.
        return str(value)
    return int(value) if value.is_integer() else value


def _as_label(value: Any) -> Any:
    if isinstance(value, str) and value.lower() in _WORDS:  # It may be the name of a class.
        return value
    scalar = as_scalar(value)
    return int(scalar) if isinstance(scalar, bool) else scalar


_OPTION = Annotated[Scalar, BeforeValidator(as_scalar)]
_LABEL = Annotated[Scalar, BeforeValidator(_as_label)]


def option_types(parameters: Mapping[str, inspect.Parameter], is_sklearn: bool) -> dict[str, Any]:
    """Return the types of the options whose default, if any, does not tell their type."""
    types: dict[str, Any] = {}
    for name, parameter in parameters.items():
        default = parameter.default
        is_variadic = parameter.kind in (parameter.VAR_KEYWORD, parameter.VAR_POSITIONAL)
        if is_variadic or name in _ARRAY_OPTIONS:
            continue
        is_nan = isinstance(default, float) and math.isnan(default)
        has_no_default = default is None or default is parameter.empty or is_nan
        if is_sklearn and name == "pos_label":
            types[name] = _LABEL
        # scikit-learn has texts such as "warn" and "auto" as the defaults of numbers and booleans.
        elif has_no_default or (is_sklearn and isinstance(default, str)):
            types[name] = _OPTION
    return types


def class_values(names: Sequence[str]) -> np.ndarray | None:
    """Return the labels of the classes if all are numbers, and otherwise None."""
    try:
        return np.array([float(name) for name in names])
    except ValueError:
        return None


def class_index(option: str, label: Any, names: Sequence[str], by_value: bool) -> int:
    """Return the index of the class that `label` names. A number is an index unless `by_value`.

    Raises:
        ValueError: No class has this label.
    """
    if isinstance(label, str) and label in names:
        return list(names).index(label)
    number = as_scalar(label)
    values = class_values(names) if by_value else None
    candidates = list(range(len(names))) if values is None else values.tolist()
    if number not in candidates:
        listed = ", ".join(name[:40] for name in names[:10])
        raise ValueError(
            f"metric.{option}={label}: the data has no such label; choose from {listed}"
        )
    return candidates.index(number)


def listed_labels(labels: Any) -> list[Any]:
    """Return the items of the option `labels`, which a setting joins by plus signs."""
    return labels.split("+") if isinstance(labels, str) else np.atleast_1d(labels).tolist()


def has_plain_positive_class(names: Sequence[str]) -> bool:
    """Return whether the names of two classes say that the second one is the positive class."""
    return tuple(name.lower() for name in names) in _NEGATIVE_AND_POSITIVE
