"""Label the runs whose simulated time depends on the counted operations of the built-in CNN.

Releases up to 0.15 counted the weight gradient of its first convolution twice.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fedscale.core.introspection.classes import is_builtin_class
from fedscale.models.builtin.cnn import CNN

_LABEL = "the first convolution counts once"  # It is hashed into run IDs, and must not change.


def with_operation_correction(parts: Mapping[str, Any]) -> dict[str, Any]:
    """Return a run's components by slot, with the `correction` if it applies to this run."""
    corrected = dict(parts)
    backbone = parts["backbone"]
    devices = parts.get("devices")
    is_cnn = isinstance(backbone, CNN)
    is_affected = is_cnn and devices is not None and not devices.sample_flops
    label = _LABEL if is_affected else ""
    # Compared methods must have equal backbones, so the devices get the label unless they are
    # custom. An empty label is set too, because a component may come from another run.
    if devices is not None and is_builtin_class(type(devices)):
        corrected["devices"] = devices._with_correction(label)
        label = ""
    if is_cnn:
        corrected["backbone"] = backbone._with_correction(label)
    return corrected
