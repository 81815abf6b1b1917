"""Vision transformers in the format of `transformers`, as timm's with the same tensors."""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

from fedscale.lazy import torch
from fedscale.models import hub
from fedscale.models.errors import Unknown
from fedscale.models.specs import HALF, Channels, Model, Network, channels

if TYPE_CHECKING:
    from torch import Tensor

VISION = ("vit", "deit", "dinov2", "dinov2_with_registers", "clip", "clip_vision_model")
"""Values of `model_type` that share their blocks with timm's."""
IMAGENET: tuple[Channels, Channels] = (0.485, 0.456, 0.406), (0.229, 0.224, 0.225)

NAMES = (
    (r"embeddings\.(cls_token|class_embedding)", "cls_token"),
    (r"embeddings\.(register_tokens|distillation_token)", "reg_token"),
    (r"embeddings\.(position_embeddings|position_embedding\.weight)", "pos_embed"),
    (r"embeddings\.(patch_embeddings\.projection|patch_embedding)", "patch_embed.proj"),
    (r"pre_layrnorm", "norm_pre"),
    (r"(post_)?layernorm", "norm"),
    (r"(encoder\.)?layers?\.(?P<block>\d+)\.", "blocks.{block}."),
)
PARTS = (
    (r"(layernorm_before|layer_norm1)", "norm1"),
    (r"(layernorm_after|layer_norm2)", "norm2"),
    (r"(attention\.attention|self_attn|attention)\.(?P<kind>[qkv])(uery|ey|alue|_proj)", "{kind}"),
    (r"(attention\.output\.dense|self_attn\.out_proj|attention\.o_proj)", "attn.proj"),
    (r"(intermediate\.dense|mlp\.weights_in)", "mlp.fc1"),
    (r"(output\.dense|mlp\.weights_out)", "mlp.fc2"),
    (r"layer_scale(?P<number>[12])\.lambda1", "ls{number}.gamma"),
)
"""Of a block; the others have timm's names."""
LEFT = ("embeddings.mask_token", "embeddings.position_ids", "pooler.", "classifier.")
"""What a frozen transformer does not need."""


def model(name: str, repo: str, config: Mapping[str, Any]) -> Model:
    """Return what the settings of a model on the hub describe.

    Raises:
        Unknown: it is none that can be built.
        Unavailable: what says how pictures are given to it cannot be had.
    """
    kind = str(config.get("model_type", "none"))
    if kind not in VISION:
        from fedscale.models.language import library

        try:
            known = library.source_of(name, repo, config)
        except ValueError as error:
            raise Unknown(str(error)) from None
        if known is not None:
            return known
        raise Unknown(
            f"its model_type={kind} is neither a language model nor a vision transformer that can "
            f"be built here; of the latter: {', '.join(VISION)}, or a model in timm's format"
        )
    pictures = hub.settings(repo, "preprocessor_config.json", need=False)
    usual = IMAGENET if kind.startswith(("dinov2", "deit")) else (HALF, HALF)
    mean, std = (
        channels(pictures.get(key, value))
        for key, value in zip(("image_mean", "image_std"), usual, strict=True)
    )
    arguments = arguments_of(kind, config.get("vision_config", config))
    make = partial(_built, arguments)
    antialias = kind == "dinov2_with_registers"
    side = arguments["img_size"]
    return Network(name, make, side, mean, std, repo, hub.WEIGHTS, antialias=antialias)


def _built(arguments: Mapping[str, Any], classes: int) -> Any:
    import timm
    from timm.models.vision_transformer import VisionTransformer

    own = dict(arguments)
    norm = partial(timm.layers.LayerNorm, eps=own.pop("eps"))
    if own.pop("gated"):
        own["mlp_layer"] = timm.layers.SwiGLUPacked
    return VisionTransformer(num_classes=classes, norm_layer=norm, **own)


def arguments_of(kind: str, config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments of timm's `VisionTransformer` for settings of `transformers`.

    `eps` is of its norms; `gated`: its MLPs are SwiGLU's.
    """
    dino, clip = kind.startswith("dinov2"), kind.startswith("clip")
    width = config.get("hidden_size", 768)
    inner = config.get("intermediate_size", 4 * width)
    if dino:
        inner = int(width * config.get("mlp_ratio", 4))
    gated = bool(config.get("use_swiglu_ffn", False))
    if gated:
        inner = 2 * ((int(inner * 2 / 3) + 7) // 8 * 8)
    act = config.get("hidden_act", "quick_gelu" if clip else "gelu")
    acts = {"gelu_new": "gelu_tanh", "gelu_pytorch_tanh": "gelu_tanh"}
    registers = {"deit": 1, "dinov2_with_registers": config.get("num_register_tokens", 4)}
    return {
        "img_size": config.get("image_size", 224),
        "patch_size": config.get("patch_size", 14 if dino else 32 if clip else 16),
        "embed_dim": width,
        "depth": config.get("num_hidden_layers", 12),
        "num_heads": config.get("num_attention_heads", 12),
        "mlp_ratio": (inner + 0.5) / width,  # timm rounds the product down
        "qkv_bias": config.get("qkv_bias", True),
        "init_values": 1.0 if dino else None,
        "reg_tokens": registers.get(kind, 0),
        "no_embed_class": kind == "dinov2_with_registers",
        "pre_norm": clip,
        "act_layer": "silu" if gated else acts.get(act, act),
        "eps": config.get("layer_norm_eps", 1e-6 if dino else 1e-5 if clip else 1e-12),
        "gated": gated,
    }


def from_transformers(state: dict[str, Tensor]) -> dict[str, Tensor]:
    """Return tensors under timm's names; as they are if their format is another.

    Of a model of pictures and text, those for pictures.
    """
    marks = ("embeddings.cls_token", "embeddings.class_embedding")
    first = next((name for name in state if name.endswith(marks)), None)
    if first is None:
        return state
    prefix = first[: first.rindex("embeddings.")]
    own = {k.removeprefix(prefix): v for k, v in state.items() if k.startswith(prefix)}
    renamed = {_renamed(k): v for k, v in own.items() if not k.startswith(LEFT)}
    for name in [name for name in renamed if re.fullmatch(r"blocks\.\d+\.q\.(weight|bias)", name)]:
        block, _, kind = name.rpartition(".q.")
        parts = [renamed.pop(f"{block}.{each}.{kind}", None) for each in "qkv"]
        renamed[f"{block}.attn.qkv.{kind}"] = torch.cat([x for x in parts if x is not None])
    renamed["cls_token"] = renamed["cls_token"].view(1, 1, -1)
    if "pos_embed" in renamed:
        renamed["pos_embed"] = renamed["pos_embed"].view(1, -1, renamed["cls_token"].shape[2])
        if "embeddings.register_tokens" in own:  # which have no positions; timm's CLS has none
            renamed["cls_token"] = renamed["cls_token"] + renamed["pos_embed"][:, :1]
            renamed["pos_embed"] = renamed["pos_embed"][:, 1:]
    return renamed


def _renamed(name: str) -> str:
    for pattern, own in NAMES:
        if match := re.match(pattern, name):
            rest = name[match.end() :]
            return own.format(**match.groupdict()) + (_part(rest) if "block" in own else rest)
    return name


def _part(name: str) -> str:
    for pattern, own in PARTS:
        if match := re.match(pattern, name):
            return own.format(**match.groupdict()) + name[match.end() :]
    return name
