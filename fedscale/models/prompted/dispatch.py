"""How prompts join a frozen transformer: the fast way where its blocks are known, else its own."""

from __future__ import annotations

from typing import Any

from fedscale.models.errors import Unknown
from fedscale.models.prompted.fast import FastPrompted
from fedscale.models.prompted.layers import Unsupported
from fedscale.models.prompted.shipped import Shipped
from fedscale.models.specs import BackboneSpec


def with_prompts(module: Any, spec: BackboneSpec, precision: str, device: str) -> Any:
    """Return a frozen transformer that prompts join, a `FastPrompted` or a `SlowPrompted`.

    Raises:
        Unsupported: it is none that could be computed at all.
    """
    try:
        return FastPrompted(module, spec, precision=precision, device=device)
    except Unsupported as error:
        from fedscale.models.prompted.general import SlowPrompted

        reason = str(error).partition(" with ")[2].removesuffix(" is not supported")
        return SlowPrompted(module, spec, precision=precision, device=device, reason=reason)


def check(module: Any, name: str) -> None:
    """Refuse a network that prompts cannot join.

    Raises:
        Unknown: says what is allowed.
    """
    if isinstance(module, Shipped):
        return
    from fedscale.models.prompted import general, timm

    try:
        if not isinstance(module, general.TRANSFORMERS):
            timm.check(module)
    except Unsupported:
        raise Unknown(
            f"backbone.name={name}: takes no prompts, which join a transformer that looks at all "
            "patches as one sequence (ViT, DeiT, DINO, CLIP, SigLIP, EVA, BEiT, ConViT); allowed: "
            "backbone.train=all, head or lora"
        ) from None
