"""Tell a user whose own images go through a bundled transformer, which is only a toy model."""

from __future__ import annotations

from fedscale.config.methods import METHODS
from fedscale.config.presets import scales
from fedscale.config.run import RunConfig
from fedscale.models.base import Nano, Skills


def bundled_model_note(run: RunConfig) -> str:
    """Return a note if the run applies a bundled model to custom data, and otherwise ""."""
    backbone = run.backbone
    has_bundled_weights = isinstance(backbone, (Nano, Skills)) and backbone.weights == "pretrained"
    has_custom_data = bool(run.data.sha256)
    if not (has_bundled_weights and has_custom_data):
        return ""
    remedy = "set backbone.name=hf:facebook/dinov2-small"
    if run.scale == "offline" and run.method in METHODS and "pretrained" in scales(run.method):
        remedy = (
            "use --scale pretrained, which sets backbone.name=hf:facebook/dinov2-small and "
            "hyperparameters for it"
        )
    return (
        f"{backbone.as_setting}: your images go through a toy transformer that was pretrained on "
        f"synthetic images; for a real pretrained ViT, {remedy}"
    )
