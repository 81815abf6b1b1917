"""Keep a user's own images away from a bundled transformer that only a preset has chosen."""

from __future__ import annotations

from fedscale.config.methods import METHODS
from fedscale.config.presets import scales
from fedscale.config.run import RunConfig
from fedscale.config.settings import ConfigError
from fedscale.models.base import Nano, Skills


def check_bundled_model(run: RunConfig) -> None:
    """Raise a ConfigError if custom data would go through a toy model that nobody has named.

    A real model is no safe default, because it needs a download and other learning rates.
    """
    backbone = run.backbone
    has_bundled_weights = isinstance(backbone, (Nano, Skills)) and backbone.weights == "pretrained"
    is_default = run.scale == "offline" and backbone.selector in backbone._preset_settings
    has_custom_data = bool(run.data.sha256)
    if not (has_bundled_weights and is_default and has_custom_data):
        return
    remedy = "set backbone.name=hf:facebook/dinov2-small"
    if run.method in METHODS and "pretrained" in scales(run.method):
        remedy = 'use --scale pretrained (scale="pretrained" in Python), which downloads DINOv2'
    raise ConfigError(
        f"data.name={run.data.name}: the default model of {run.method} is a toy transformer that "
        f"was pretrained only on synthetic images; {remedy}, or set {backbone.as_setting} to keep "
        "the toy"
    )
