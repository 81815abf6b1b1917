"""Loads language models and tokenizers with the `transformers` library.

Weights are read only from safetensors files. Remote code and compiled kernels are never run.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from functools import lru_cache
from pathlib import Path
from typing import Any

from fedscale.install import install_command
from fedscale.models import hub
from fedscale.models.errors import WeightsUnavailableError
from fedscale.models.hub import verify_checksum
from fedscale.models.specs import LanguageModelSpec, Weights

INSTALL = "language models need the transformers library; install it with"
TOKENIZER = "tokenizer.json"
VOCABULARY_FILES = (
    "vocab.json", "merges.txt", "vocab.txt", "spiece.model", "tokenizer.model",
    "sentencepiece.bpe.model", "special_tokens_map.json", "added_tokens.json",
)  # fmt: skip
"""Tokenizer files to look for if the model has no tokenizer.json."""


def import_transformers() -> Any:
    """Import `transformers` and silence its logging.

    Raises:
        ValueError: it is not installed; the message gives the installation command.
    """
    try:
        import transformers
    except ImportError:
        raise ValueError(f"{INSTALL}: {install_command('language')}") from None
    transformers.utils.logging.set_verbosity_error()
    transformers.utils.logging.disable_progress_bar()
    return transformers


def describe_model(name: str, repo: str, settings: Mapping[str, Any]) -> LanguageModelSpec | None:
    """Describe a language model from its config.json; return None for other kinds of model.

    Raises:
        ValueError: `transformers` is not installed, or the model is an encoder-decoder.
    """
    kind, architectures = str(settings.get("model_type", "")), settings.get("architectures") or [""]
    if settings.get("is_encoder_decoder"):
        raise ValueError(
            "encoder-decoder models are not supported; use an encoder or a causal model"
        )
    import_transformers()
    from transformers.models.auto import modeling_auto

    causal = kind in modeling_auto.MODEL_FOR_CAUSAL_LM_MAPPING_NAMES
    masked = kind in modeling_auto.MODEL_FOR_MASKED_LM_MAPPING_NAMES
    if not (causal or masked):
        return None
    generates = architectures[0].endswith(("CausalLM", "LMHeadModel")) or not masked
    return LanguageModelSpec(name, repo, generates, dict(settings))


def build(source: LanguageModelSpec, weights: Weights) -> Any:
    """Build a frozen model from `weights`, or with fixed-seed random weights if that is empty."""
    import torch

    if weights:
        model, _ = _from_state_dict(
            source, {name: torch.tensor(value) for name, value in weights.items()}
        )
    else:
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(0)
            model = _random_model(source)
    return model.eval().requires_grad_(False)


def _config(source: LanguageModelSpec) -> Any:
    import_transformers()
    from transformers import AutoConfig

    return AutoConfig.for_model(**source.settings)


def _random_model(source: LanguageModelSpec) -> Any:
    import torch

    config = _config(source)
    from transformers import AutoModel, AutoModelForCausalLM

    kind = AutoModelForCausalLM if source.causal else AutoModel
    return kind.from_config(config, dtype=torch.float32, trust_remote_code=False)


def _from_state_dict(source: LanguageModelSpec, state: dict[str, Any]) -> tuple[Any, list[str]]:
    """Build a model from a state dict; return it with the names of the missing parameters."""
    import torch

    with torch.device("meta"):
        kind = type(_random_model(source))
    model, loading_info = kind.from_pretrained(
        None,
        config=_config(source),
        state_dict=state,
        use_kernels=False,
        output_loading_info=True,
        dtype=torch.float32,
    )
    return model, sorted(name for name in loading_info["missing_keys"] if "pooler" not in name)


def load_weights(source: LanguageModelSpec, weights: str, sha256: str) -> Weights:
    """Load a language model's weights as NumPy arrays.

    Args:
        source: the model's description.
        weights: "pretrained", "random" (returns no arrays), or the path of a safetensors file.
        sha256: the expected checksum of the pretrained file, if known.

    Raises:
        WeightsUnavailableError: the file is missing, invalid or for a different model.
    """
    if weights == "random":
        return {}
    from safetensors import SafetensorError
    from safetensors.torch import load_file

    try:
        file = Path(weights)
        if weights == "pretrained":
            file = hub.fetch(source.repo, source.file)
            verify_checksum(source.name, file, sha256, source.repo)
        model, missing = _from_state_dict(source, load_file(file))
    except hub.HubError as error:
        raise WeightsUnavailableError(f"{source.name}: {error}") from None
    except WeightsUnavailableError:
        raise
    except (OSError, SafetensorError, RuntimeError) as error:
        text = str(error).partition("\n")[0][:160]
        raise WeightsUnavailableError(f"backbone.weights={weights}: {text}") from None
    if missing:
        raise WeightsUnavailableError(
            f"backbone.weights={weights}: the file lacks {len(missing)} parameters of "
            f"{source.name}, such as {missing[0]}; use weights saved from this architecture"
        )
    return {name: value.numpy() for name, value in model.state_dict().items()}


@lru_cache(maxsize=8)
def load_tokenizer(source: LanguageModelSpec) -> Any:
    """Load the model's tokenizer, downloading it if necessary.

    Raises:
        WeightsUnavailableError: the tokenizer is missing or cannot be loaded.
    """
    config = _config(source)
    from transformers import AutoTokenizer

    try:
        hub.fetch_optional(source.repo, "tokenizer_config.json")
        files = hub.fetch_optional(source.repo, TOKENIZER)
        files = files or hub.fetch_optional(source.repo, *VOCABULARY_FILES)
        if not files:
            raise WeightsUnavailableError(
                f"{source.name}: the model has no tokenizer files; save a tokenizer with it or "
                "choose another model"
            )
        folder = next(iter(files.values())).parent
        return AutoTokenizer.from_pretrained(
            folder, local_files_only=True, trust_remote_code=False, config=config
        )
    except hub.HubError as error:
        raise WeightsUnavailableError(
            f"{source.name}: cannot download the tokenizer: {error}"
        ) from None
    except (OSError, ValueError, KeyError, json.JSONDecodeError) as error:
        text = str(error).partition("\n")[0][:160]
        raise WeightsUnavailableError(f"{source.name}: cannot load the tokenizer: {text}") from None
