"""Language models by the `transformers` library: what is known of them, weights, tokenizers.

Weights come from safetensors alone, and no code that a model brings is run: neither Python from its
page nor compiled kernels.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from functools import lru_cache
from pathlib import Path
from typing import Any

from fedscale.models import hub
from fedscale.models.checksums import check_whole
from fedscale.models.errors import WeightsUnavailable
from fedscale.models.specs import Source, Weights

INSTALL = "language models need the transformers library: pip install 'fedscale-sweeps[language]'"
TOKENIZER = "tokenizer.json"
OTHERS = (
    "vocab.json", "merges.txt", "vocab.txt", "spiece.model", "tokenizer.model",
    "sentencepiece.bpe.model", "special_tokens_map.json", "added_tokens.json",
)  # fmt: skip
"""Files of a tokenizer; the first has all, where there is one."""


def library() -> Any:
    """Return the `transformers` library.

    Raises:
        ValueError: says how to install it.
    """
    try:
        import transformers
    except ImportError:
        raise ValueError(INSTALL) from None
    transformers.utils.logging.set_verbosity_error()
    transformers.utils.logging.disable_progress_bar()
    return transformers


def source_of(name: str, repo: str, settings: Mapping[str, Any]) -> Source | None:
    """Return what is known of a model by its settings; None = it is no language model.

    Raises:
        ValueError: the library is not installed, or cannot build it without code from its page.
    """
    kind, made = str(settings.get("model_type", "")), settings.get("architectures") or [""]
    if settings.get("is_encoder_decoder"):
        raise ValueError("reads one text and writes another; allowed: encoders and causal models")
    library()
    from transformers.models.auto import modeling_auto as known

    causal = kind in known.MODEL_FOR_CAUSAL_LM_MAPPING_NAMES
    masked = kind in known.MODEL_FOR_MASKED_LM_MAPPING_NAMES
    if not (causal or masked):
        return None
    writes = made[0].endswith(("CausalLM", "LMHeadModel")) or not masked
    return Source(name, repo, writes, dict(settings))


def build(source: Source, weights: Weights) -> Any:
    """Return a model with these weights; without any, drawn, always the same."""
    import torch

    if weights:
        found, _ = _loaded(source, {name: torch.tensor(value) for name, value in weights.items()})
    else:
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(0)
            found = _drawn(source)
    return found.eval().requires_grad_(False)


def _config(source: Source) -> Any:
    library()
    from transformers import AutoConfig

    return AutoConfig.for_model(**source.settings)


def _drawn(source: Source) -> Any:
    import torch

    config = _config(source)
    from transformers import AutoModel, AutoModelForCausalLM

    kind = AutoModelForCausalLM if source.causal else AutoModel
    return kind.from_config(config, dtype=torch.float32, trust_remote_code=False)


def _loaded(source: Source, state: dict[str, Any]) -> tuple[Any, list[str]]:
    """Return a model with some weights, and the names of those that it lacks."""
    import torch

    with torch.device("meta"):
        kind = type(_drawn(source))
    model, told = kind.from_pretrained(
        None,
        config=_config(source),
        state_dict=state,
        use_kernels=False,
        output_loading_info=True,
        dtype=torch.float32,
    )
    return model, sorted(name for name in told["missing_keys"] if "pooler" not in name)


def arrays(source: Source, weights: str, sha256: str) -> Weights:
    """Load weights, each once where layers share some.

    Args:
        source: the model.
        weights: "pretrained", "random", or the path of a safetensors file.
        sha256: of the published file, if it is known.

    Raises:
        WeightsUnavailable: says how to get them.
    """
    if weights == "random":
        return {}
    from safetensors import SafetensorError
    from safetensors.torch import load_file

    try:
        file = Path(weights)
        if weights == "pretrained":
            file = hub.fetch(source.repo, source.file)
            check_whole(source.name, file, sha256)
        model, lacking = _loaded(source, load_file(file))
    except hub.Unavailable as error:
        raise WeightsUnavailable(f"{source.name}: {error}") from None
    except (OSError, SafetensorError, RuntimeError) as error:
        text = str(error).partition("\n")[0][:160]
        raise WeightsUnavailable(f"backbone.weights={weights}: {text}") from None
    if lacking:
        raise WeightsUnavailable(
            f"backbone.weights={weights}: lacks {len(lacking)} of {source.name}'s parameters, the "
            f"first is {lacking[0]}"
        )
    return {name: value.numpy() for name, value in model.state_dict().items()}


@lru_cache(maxsize=8)
def tokenizer(source: Source) -> Any:
    """Return a model's own tokenizer.

    Raises:
        WeightsUnavailable: it has none, or none that can be had.
    """
    config = _config(source)
    from transformers import AutoTokenizer

    try:
        places = [
            place for name in ("tokenizer_config.json", TOKENIZER) for place in _file(source, name)
        ]
        if not places or places[-1].name != TOKENIZER:
            others = [place for name in OTHERS for place in _file(source, name)]
            if not others:
                raise WeightsUnavailable(
                    f"{source.name}: has no tokenizer; allowed: a model with one"
                )
            places += others
        folder = places[0].parent
        return AutoTokenizer.from_pretrained(
            folder, local_files_only=True, trust_remote_code=False, config=config
        )
    except hub.Unavailable as error:
        raise WeightsUnavailable(f"{source.name}: its tokenizer: {error}") from None
    except (OSError, ValueError, KeyError, json.JSONDecodeError) as error:
        text = str(error).partition("\n")[0][:160]
        raise WeightsUnavailable(f"{source.name}: its tokenizer cannot be read: {text}") from None


def _file(source: Source, name: str) -> list[Path]:
    """Return where a file of a model is, if it has one."""
    try:
        return [hub.fetch(source.repo, name)]
    except hub.Absent:
        return []
