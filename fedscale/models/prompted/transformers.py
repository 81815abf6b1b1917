"""Loads vision transformers saved by the `transformers` library as equivalent timm models.

`describe_model` derives timm's constructor arguments from a repository's config.json, and
`from_transformers` renames the saved weights.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from fedscale.core.containers.mappings import select_prefix
from fedscale.core.lazy import torch
from fedscale.models.errors import UnknownModelError
from fedscale.models.pretrained import hub
from fedscale.models.pretrained.specs import (
    HALF,
    Channels,
    ModelSpec,
    VisionModelSpec,
    parse_channels,
)

if TYPE_CHECKING:
    from torch import Tensor

_MeanAndStd = tuple[Channels, Channels]
"""The per-channel mean and standard deviation with which images are normalized."""

VISION_MODEL_TYPES = ("vit", "deit", "dinov2", "dinov2_with_registers", "clip", "clip_vision_model")
"""The values of `model_type` that can be converted to timm's `VisionTransformer`."""
IMAGENET: _MeanAndStd = (0.485, 0.456, 0.406), (0.229, 0.224, 0.225)
"""ImageNet's per-channel mean and standard deviation."""
CLIP_NORMALIZATION: _MeanAndStd = (
    (0.48145466, 0.4578275, 0.40821073),
    (0.26862954, 0.26130258, 0.27577711),
)
"""The default mean and standard deviation of `transformers.CLIPImageProcessor`."""

# Each rule is (pattern for the start of a `transformers` name, timm's name for that part). A field
# such as {block} is replaced by the pattern's group of that name.
TENSOR_RENAMES = (
    (r"embeddings\.(cls_token|class_embedding)", "cls_token"),
    (r"embeddings\.(register_tokens|distillation_token)", "reg_token"),
    (r"embeddings\.(position_embeddings|position_embedding\.weight)", "pos_embed"),
    (r"embeddings\.(patch_embeddings\.projection|patch_embedding)", "patch_embed.proj"),
    (r"pre_layrnorm", "norm_pre"),
    (r"(post_)?layernorm", "norm"),
    (r"(encoder\.)?layers?\.(?P<block>\d+)\.", "blocks.{block}."),
)
BLOCK_RENAMES = (
    (r"(layernorm_before|layer_norm1)", "norm1"),
    (r"(layernorm_after|layer_norm2)", "norm2"),
    # "query" and "q_proj" become "q", and likewise for keys and values. `_fuse_qkv` joins them.
    (r"(attention\.attention|self_attn|attention)\.(?P<qkv>[qkv])(uery|ey|alue|_proj)", "{qkv}"),
    (r"(attention\.output\.dense|self_attn\.out_proj|attention\.o_proj)", "attn.proj"),
    (r"(intermediate\.dense|mlp\.weights_in)", "mlp.fc1"),
    (r"(output\.dense|mlp\.weights_out)", "mlp.fc2"),
    (r"layer_scale(?P<number>[12])\.lambda1", "ls{number}.gamma"),
)
"""Renaming rules for the layers inside a block. Unlisted layers already have timm's names."""
UNUSED_PREFIXES = ("embeddings.mask_token", "embeddings.position_ids", "pooler.", "classifier.")
"""Prefixes of tensors that feature extraction does not need."""


def describe_model(name: str, repo: str, config: Mapping[str, Any]) -> ModelSpec:
    """Return the specification for building a Hugging Face model, given its config.json.

    Raises:
        UnknownModelError: the architecture is not supported.
        HubError: the image processor's configuration cannot be downloaded or read.
    """
    model_type = str(config.get("model_type", "none"))
    if model_type not in VISION_MODEL_TYPES:
        return _describe_language_model(name, repo, config, model_type)
    (mean, std), legacy = _normalization(repo, model_type)
    # CLIP's config.json describes the image encoder in the section "vision_config".
    arguments = timm_arguments(model_type, config.get("vision_config", config))
    return VisionModelSpec(
        name=name,
        make=partial(_build, arguments),  # It builds the model, given the number of classes.
        learned=arguments["img_size"],  # the image size used in pretraining
        mean=mean,
        std=std,
        repo=repo,
        file=hub.WEIGHTS_FILE,
        antialias=model_type == "dinov2_with_registers",
        legacy_normalization=legacy,
    )


def _describe_language_model(
    name: str, repo: str, config: Mapping[str, Any], model_type: str
) -> ModelSpec:
    """Return a language model's specification, or raise UnknownModelError for any other model."""
    from fedscale.models.language import library

    try:
        spec = library.describe_model(name, repo, config)
    except ValueError as error:
        raise UnknownModelError(str(error)) from None
    if spec is None:
        raise UnknownModelError(
            f"model_type={model_type} is not supported; use a language model, a model exported by "
            f"timm, or one of these vision transformers: {', '.join(VISION_MODEL_TYPES)}"
        )
    return spec


def _normalization(repo: str, model_type: str) -> tuple[_MeanAndStd, _MeanAndStd | None]:
    """Return the (mean, std) with which a Hugging Face model normalizes its input images.

    The second result is the incorrect (mean, std) of the runs that are stored without a correction,
    or None if it equals the first.
    """
    names = "preprocessor_config.json", "processor_config.json"
    files = hub.fetch_optional(repo, *names)  # those of the two that the repository has
    # The first file describes only the image processor, and the second may contain it.
    standalone, combined = (hub.read_config(repo, name) if name in files else {} for name in names)
    # These defaults apply to all models but CLIP. `HALF` is 0.5 for every channel.
    general_defaults = IMAGENET if model_type.startswith(("dinov2", "deit")) else (HALF, HALF)

    # As in transformers, the combined file takes precedence.
    processor = combined.get("image_processor") or standalone
    defaults = CLIP_NORMALIZATION if model_type.startswith("clip") else general_defaults
    correct = _mean_and_std(processor, defaults)
    if processor.get("do_normalize") is False:
        correct = (parse_channels(0), parse_channels(1))  # mean 0 and std 1 in every channel

    # The uncorrected values ignore the combined file, CLIP's defaults and `do_normalize`.
    legacy = _mean_and_std(standalone, general_defaults)
    if legacy == correct:
        return correct, None
    return correct, legacy


def _mean_and_std(processor: Mapping[str, Any], defaults: _MeanAndStd) -> _MeanAndStd:
    mean = processor.get("image_mean")
    std = processor.get("image_std")
    return (
        defaults[0] if mean is None else parse_channels(mean),
        defaults[1] if std is None else parse_channels(std),
    )


def _build(arguments: Mapping[str, Any], classes: int) -> Any:
    import timm
    from timm.models.vision_transformer import VisionTransformer

    options = dict(arguments)
    norm = partial(timm.layers.LayerNorm, eps=options.pop("eps"))
    if options.pop("gated"):
        options["mlp_layer"] = timm.layers.SwiGLUPacked
    return VisionTransformer(num_classes=classes, norm_layer=norm, **options)


def timm_arguments(kind: str, config: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a `transformers` configuration to arguments for timm's `VisionTransformer`.

    `kind` is the configuration's `model_type`. The result has two extra keys: `eps` for LayerNorm,
    and `gated` for SwiGLU MLPs.
    """
    is_dino = kind.startswith("dinov2")
    is_clip = kind.startswith("clip")
    # A config.json may omit the values that equal the defaults of its `transformers` class.
    defaults: dict[str, Any]
    if is_dino:
        defaults = {"patch_size": 14, "layer_norm_eps": 1e-6, "hidden_act": "gelu"}
    elif is_clip:
        defaults = {"patch_size": 32, "layer_norm_eps": 1e-5, "hidden_act": "quick_gelu"}
    else:
        defaults = {"patch_size": 16, "layer_norm_eps": 1e-12, "hidden_act": "gelu"}
    config = {**defaults, **config}

    width = config.get("hidden_size", 768)
    if is_dino:
        mlp_width = int(width * config.get("mlp_ratio", 4))
    else:
        mlp_width = config.get("intermediate_size", 4 * width)
    gated = bool(config.get("use_swiglu_ffn", False))
    activation = config["hidden_act"]
    if gated:
        # DINOv2's SwiGLU has two branches, each 2/3 as wide and rounded up to a multiple of 8.
        branch_width = (int(mlp_width * 2 / 3) + 7) // 8 * 8
        mlp_width = 2 * branch_width
        activation = "silu"
    elif activation in ("gelu_new", "gelu_pytorch_tanh"):
        activation = "gelu_tanh"
    # DeiT's distillation token takes the place of one register token.
    registers = {"deit": 1, "dinov2_with_registers": config.get("num_register_tokens", 4)}
    # timm computes the MLP's width as int(width * mlp_ratio). The extra 0.5 keeps a rounding error
    # in that product from making the MLP one unit too narrow.
    mlp_ratio = (mlp_width + 0.5) / width
    return {
        "img_size": config.get("image_size", 224),
        "patch_size": config["patch_size"],
        "embed_dim": width,
        "depth": config.get("num_hidden_layers", 12),
        "num_heads": config.get("num_attention_heads", 12),
        "mlp_ratio": mlp_ratio,
        "qkv_bias": config.get("qkv_bias", True),
        "init_values": 1.0 if is_dino else None,  # any number enables LayerScale
        "reg_tokens": registers.get(kind, 0),
        "no_embed_class": kind == "dinov2_with_registers",  # Only patches get position embeddings.
        "pre_norm": is_clip,
        "act_layer": activation,
        "eps": config["layer_norm_eps"],
        "gated": gated,
    }


def from_transformers(state: dict[str, Tensor]) -> dict[str, Tensor]:
    """Rename a `transformers` state dict to timm's names; other formats are returned unchanged.

    For a vision-language model such as CLIP, only the image encoder is kept.
    """
    cls_names = ("embeddings.cls_token", "embeddings.class_embedding")
    cls_name = next((name for name in state if name.endswith(cls_names)), None)
    if cls_name is None:
        return state
    # The CLS token reveals the prefix of the image encoder's names, such as "vision_model.".
    prefix = cls_name[: cls_name.rindex("embeddings.")]
    vision = select_prefix(state, prefix)
    renamed = {
        _timm_name(name): value
        for name, value in vision.items()
        if not name.startswith(UNUSED_PREFIXES)
    }
    _fuse_qkv(renamed)
    # timm expects the shapes (1, 1, width) for CLS and (1, tokens, width) for the positions.
    renamed["cls_token"] = renamed["cls_token"].view(1, 1, -1)
    if "pos_embed" in renamed:
        width = renamed["cls_token"].shape[2]
        renamed["pos_embed"] = renamed["pos_embed"].view(1, -1, width)
        if "embeddings.register_tokens" in vision:
            # timm builds this model with position embeddings for the patches only. The first saved
            # embedding belongs to CLS, so it is added to that token once and for all.
            renamed["cls_token"] = renamed["cls_token"] + renamed["pos_embed"][:, :1]
            renamed["pos_embed"] = renamed["pos_embed"][:, 1:]
    return renamed


def _fuse_qkv(state: dict[str, Tensor]) -> None:
    """Replace each block's query, key and value layers by timm's single layer, in place."""
    queries = [name for name in state if re.fullmatch(r"blocks\.\d+\.q\.(weight|bias)", name)]
    for name in queries:
        block, _, attribute = name.rpartition(".q.")
        names = [f"{block}.{projection}.{attribute}" for projection in "qkv"]
        parts = [state.pop(part_name) for part_name in names if part_name in state]
        state[f"{block}.attn.qkv.{attribute}"] = torch.cat(parts)


def _timm_name(name: str, renames: Sequence[tuple[str, str]] = TENSOR_RENAMES) -> str:
    """Return timm's name for a tensor of a `transformers` model.

    For example, `encoder.layer.3.output.dense.bias` becomes `blocks.3.mlp.fc2.bias`: one rule
    renames the block, and a rule of `BLOCK_RENAMES` renames the rest.
    """
    for pattern, template in renames:
        if match := re.match(pattern, name):
            rest = name[match.end() :]
            if "block" in match.groupdict():  # The rest names a layer inside the block.
                rest = _timm_name(rest, BLOCK_RENAMES)
            return template.format(**match.groupdict()) + rest
    return name
