"""Chooses between the optimized and the general implementation of prompt tuning."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch

from fedscale.models.errors import UnknownModelError
from fedscale.models.pretrained.specs import BackboneSpec
from fedscale.models.prompted.bundled import BundledViT
from fedscale.models.prompted.fast import FastPrompted, preprocess_images
from fedscale.models.prompted.layers import UnsupportedLayerError

_TOLERANCES = {torch.float32: 0.01, torch.bfloat16: 0.25}
"""The relative error of a transformer's features that rounding can explain."""
_WITHOUT_PROMPTS = "a method without prompts, such as afl or fedavg with backbone.train=head"


def with_prompts(module: Any, spec: BackboneSpec, precision: str, device: str) -> Any:
    """Wrap a frozen vision transformer so that it accepts prompt tokens.

    Use the hand-optimized implementation if it reproduces the model's own features, and otherwise
    the slower one based on autograd.

    Raises:
        UnknownModelError: neither implementation reproduces them.
    """
    try:
        fast = FastPrompted(module, spec, precision=precision, device=device)
        if isinstance(module, BundledViT) or _reproduces_features(fast, module):
            return fast
        reason = "a custom forward pass"
    except UnsupportedLayerError as error:
        reason = error.feature
    from fedscale.models.prompted.general import TRANSFORMERS, SlowPrompted

    if isinstance(module, TRANSFORMERS):
        general = SlowPrompted(module, spec, precision=precision, device=device, reason=reason)
        if _reproduces_features(general, module):
            return general
    raise UnknownModelError(
        f"backbone.name={spec.name}: prompt tuning cannot reproduce this model's pooled features; "
        f"choose a standard ViT, or {_WITHOUT_PROMPTS}"
    )


@torch.no_grad()
def _reproduces_features(prompted: Any, module: Any) -> bool:
    """Return whether `prompted`, without prompts, gives the pooled features of a timm model."""
    images = np.random.default_rng(0).integers(256, size=(1, 8, 8, 3), dtype=np.uint8)
    x = preprocess_images(images, prompted.spec, prompted.device)
    expected = module.forward_head(module.forward_features(x), pre_logits=True)
    if expected.ndim == 3:  # A model without pooling returns all tokens, and CLS is the first.
        expected = expected[:, 0]
    features = prompted.features(prompted.tokens(images))
    if features.shape != expected.shape:
        return False
    return bool((features - expected).norm() <= _TOLERANCES[prompted.dtype] * expected.norm())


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
            "(ViT, DeiT, DINO, CLIP, SigLIP, EVA, BEiT, ConViT); choose one of these, or "
            f"{_WITHOUT_PROMPTS}"
        ) from None
