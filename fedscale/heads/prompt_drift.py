"""Warn about prompt settings that are known to harm a closed-form head.

Each client computes its statistics with its own prompts, but the final model uses their mean.
The measurements are in docs/results/fedopal.md.
"""

from __future__ import annotations

from fedscale.core.part import RunSettings
from fedscale.models.base import ClipB16

_MEASURED_BACKBONES = (ClipB16.key, *ClipB16.source)
_HARMFUL_RATE = 1e-4
"""The lowest learning rate at which prompts from noise were measured to harm."""


def drift_warnings(run: RunSettings) -> list[str]:
    """Return a warning if the clients' prompts may drift too far apart for a ridge head."""
    if run.head.display_name != "ridge" or run.backbone.display_name not in _MEASURED_BACKBONES:
        return []
    trains_noise = run.trains and run.prompts and run.prompts.held and run.prompts.start == "noise"
    uses_final_prompts = run.data.clients == 1 or getattr(run.regime, "restat", False)
    if not trains_noise or uses_final_prompts or run.local.rate("prompts", 1) < _HARMFUL_RATE:
        return []
    return [
        "prompts.start=noise: under label skew, FedOPAL on CLIP scored below frozen prompts with "
        "this initialization, which is not from its paper; use prompts.start=patches"
    ]
