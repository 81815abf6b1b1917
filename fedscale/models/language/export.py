"""Converts a client's LoRA adapters or soft prompts to the files of a PEFT adapter folder."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from safetensors.torch import save
from torch import Tensor

from fedscale.models import hub
from fedscale.models.language import library
from fedscale.models.language.parameters import LoRAParameters
from fedscale.part import ConfigError, RunSettings
from fedscale.payload import PROMPT_COUNTS, Payload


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
        prompts = payload["prompts"][0]
        prompts = prompts[: int(payload[PROMPT_COUNTS][0])] if PROMPT_COUNTS in payload else prompts
        model = library.build_skeleton(source).config.get_text_config()
        tensors = {"prompt_embeddings": prompts}
        config = {
            "peft_type": "PROMPT_TUNING",
            "num_virtual_tokens": len(prompts),
            "token_dim": prompts.shape[1],
            "num_transformer_submodules": 1,
            "num_layers": model.num_hidden_layers,
        }
    folder = hub.local_folder(source.repo)
    base, revision = (str(folder), None) if folder else hub.split_revision(source.repo)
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
        head = payload.inside("head")
        files["head.safetensors"] = _serialize({name: value[0] for name, value in head.items()})
    return files


def _lora(lora: LoRAParameters, payload: Payload) -> tuple[dict[str, Any], dict[str, Tensor]]:
    tensors: dict[str, Tensor] = {}
    for path, adapter in lora.adapters(payload).items():
        if adapter.residual is not None:
            raise ConfigError(
                "merge.name=products: this aggregation also changes the base weights, so the "
                "result cannot be exported as an adapter; save the full model with "
                "fedscale.load_model(…).network.model.save_pretrained(FOLDER)"
            )
        factors = {"A.weight": adapter.a[0], "B.weight": adapter.b[0]}
        if path in lora.embeddings:
            factors = {"embedding_A": adapter.b[0].T, "embedding_B": adapter.a[0].T}
        tensors |= {f"base_model.model.{path}.lora_{k}": value for k, value in factors.items()}
    config = {
        "peft_type": "LORA",
        "r": lora.rank,
        "lora_alpha": lora.options.alpha or lora.rank,
        "lora_dropout": lora.options.dropout,
        "target_modules": [*lora.prefixes],
        "fan_in_fan_out": any(prefix.endswith(".T") for prefix in lora.prefixes.values()),
    }
    return config, tensors


def _serialize(tensors: Mapping[str, Tensor]) -> bytes:
    return save({name: value.contiguous() for name, value in tensors.items()}, {"format": "pt"})
