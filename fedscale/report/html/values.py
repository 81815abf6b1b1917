"""Convert values from the result tables for the JSON data of the HTML report."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import pandas as pd

from fedscale.report.figures import legends


def json_value(value: Any) -> Any:
    """Convert a value for JSON: floats get six significant digits, strings their display name."""
    if is_missing(value):
        return None
    if isinstance(value, np.generic):
        value = value.item()
    if isinstance(value, float):
        return float(f"{value:.6g}") if math.isfinite(value) else None
    return legends.name(value) if isinstance(value, str) else value


def setting_value(value: Any) -> Any:
    """Convert a setting's value like `json_value`, but keep all of its digits."""
    if isinstance(value, float | np.floating) and not is_missing(value):
        return float(value) if math.isfinite(value) else str(value)
    return json_value(value)


def is_missing(value: object) -> bool:
    """Return whether a value is None, NA or NaN."""
    return value is None or value is pd.NA or value != value  # Only NaN differs from itself.
