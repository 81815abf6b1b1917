"""Chooses between the optimized and the general implementation of prompt tuning."""

from __future__ import annotations

from typing import Any

from fedscale.models.errors import UnknownModelError
from fedscale.models.prompted.bundled import BundledViT
from fedscale.models.prompted.fast import FastPrompted
from fedscale.models.prompted.layers import UnsupportedLayerError
from fedscale.models.specs import BackboneSpec


def with_prompts(module: Any, spec: BackboneSpec, precision: str, device: str) -> Any:
    """Wrap a frozen vision transformer so that it accepts prompt tokens.

    Use the hand-optimized implementation if it supports all of the model's layers, and otherwise
    the slower one based on autograd.
    """
    try:
        return FastPrompted(module, spec, precision=precision, device=device)
    except UnsupportedLayerError as error:
        from fedscale.models.prompted.general import SlowPrompted

        return SlowPrompted(module, spec, precision=precision, device=device, reason=error.feature)


def check_supports_prompts(module: Any, name: str) -> None:
    """Check that a model supports prompt tuning.

    Raises:
        UnknownModelError: the model is unsupported; the message lists the alternatives.
    """
    if isinstance(module, BundledViT):  # fedscale's own ViT class, which needs no timm
        return
    from fedscale.models.prompted import general, timm

    if isinstance(module, general.TRANSFORMERS):  # The general implementation supports these.
        return
    try:
        timm.check_supported(module)  # Any other model must suit the optimized implementation.
    except UnsupportedLayerError:
        raise UnknownModelError(
            f"backbone.name={name}: prompt tuning needs a transformer with global attention "
            "(ViT, DeiT, DINO, CLIP, SigLIP, EVA, BEiT, ConViT); choose one of these or set "
            "backbone.train=all, head or lora"
        ) from None
