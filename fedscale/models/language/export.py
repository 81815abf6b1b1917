"""Converts a client's LoRA adapters or soft prompts to the files of a PEFT adapter folder.

`payload` maps names to the client's tensors, each with a leading client axis of size 1, which the
index `[0]` removes. `source` describes the pretrained model: its repository or folder (`repo`), and
whether it is `causal` or an encoder.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from safetensors.torch import save
from torch import Tensor

from fedscale.core.part import ConfigError, RunSettings
from fedscale.core.payload import PROMPT_COUNTS, Payload
from fedscale.models.language import library
from fedscale.models.language.parameters import LoRAParameters
from fedscale.models.pretrained import hub
from fedscale.models.pretrained.specs import LanguageModelSpec


def adapter_files(run: RunSettings, learner: Any, payload: Payload) -> dict[str, bytes]:
    """Serialize one client's LoRA adapters or soft prompts (`payload`) in PEFT's format.

    Return the bytes of each file, such as `adapter_config.json`, by file name.

    Raises:
        ConfigError: PEFT cannot represent the trained parameters.
    """
    backbone: Any = run.backbone
    source = backbone.model
    if backbone.train == "lora":
        config, tensors = _lora(learner.lora, payload)
    else:
        config, tensors = _prompt_tuning(source, payload)
    if folder := hub.local_folder(source.repo):
        base = str(folder)
        revision = None
    else:
        base, revision = hub.split_revision(source.repo)
    config |= {
        "task_type": "CAUSAL_LM" if source.causal else "FEATURE_EXTRACTION",
        "base_model_name_or_path": base if backbone.weights == "pretrained" else None,
        "revision": revision,
        "inference_mode": True,
    }
    files = {
        "adapter_config.json": json.dumps(config, indent=2).encode(),
        "adapter_model.safetensors": _serialize(tensors),
    }
    if not source.causal:
        head = payload.inside("head")  # the entries `head.NAME`, as NAME
        files["head.safetensors"] = _serialize({name: value[0] for name, value in head.items()})
    return files


def _prompt_tuning(
    source: LanguageModelSpec, payload: Payload
) -> tuple[dict[str, Any], dict[str, Tensor]]:
    """Return PEFT's configuration and tensors for one client's soft prompts."""
    prompts = payload["prompts"][0]
    if PROMPT_COUNTS in payload:  # remove the padding
        prompts = prompts[: int(payload[PROMPT_COUNTS][0])]
    model_config = library.build_skeleton(source).config.get_text_config()
    config = {
        "peft_type": "PROMPT_TUNING",
        "num_virtual_tokens": len(prompts),
        "token_dim": prompts.shape[1],
        "num_transformer_submodules": 1,
        "num_layers": model_config.num_hidden_layers,
    }
    return config, {"prompt_embeddings": prompts}


def _lora(lora: LoRAParameters, payload: Payload) -> tuple[dict[str, Any], dict[str, Tensor]]:
    """Return PEFT's configuration and tensors for one client's LoRA adapters."""
    tensors: dict[str, Tensor] = {}
    for path, adapter in lora.adapters(payload).items():
        if adapter.residual is not None:  # a full-size update beside the low-rank factors
            raise ConfigError(
                "merge.name=products: this aggregation also changes the base weights, so the "
                "result cannot be exported as an adapter; save the full model with "
                "fedscale.load_model(…).network.model.save_pretrained(FOLDER)"
            )
        layer = f"base_model.model.{path}"
        if path in lora.embeddings:  # PEFT stores these factors transposed, and so swapped
            tensors[f"{layer}.lora_embedding_A"] = adapter.b[0].T
            tensors[f"{layer}.lora_embedding_B"] = adapter.a[0].T
        else:
            tensors[f"{layer}.lora_A.weight"] = adapter.a[0]
            tensors[f"{layer}.lora_B.weight"] = adapter.b[0]
    config = {
        "peft_type": "LORA",
        "r": lora.rank,
        "lora_alpha": lora.options.alpha or lora.rank,
        "lora_dropout": lora.options.dropout,
        # `prefixes` maps each adapted layer's path to the prefix of its entries, which ends in `.T`
        # if the layer stores its weight transposed, as in GPT-2.
        "target_modules": [*lora.prefixes],
        "fan_in_fan_out": any(prefix.endswith(".T") for prefix in lora.prefixes.values()),
    }
    return config, tensors


def _serialize(tensors: Mapping[str, Tensor]) -> bytes:
    return save({name: value.contiguous() for name, value in tensors.items()}, {"format": "pt"})
