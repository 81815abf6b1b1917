"""Loads language models and tokenizers with the `transformers` library.

Weights are read only from safetensors files. Remote code and compiled kernels are never run.

`source` describes a model: its `name` in the configuration, its Hugging Face repository or local
folder (`repo`), whether it is `causal` or an encoder, and the contents of config.json (`settings`).
`Weights` is a dictionary of NumPy arrays, and `hub` downloads and caches the files.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from dataclasses import replace
from functools import lru_cache
from pathlib import Path
from typing import Any

from fedscale.core.install import install_command
from fedscale.data.builtin import sources
from fedscale.identity.files import cached_file_sha256
from fedscale.models.errors import WeightsUnavailableError
from fedscale.models.pretrained import hub
from fedscale.models.pretrained.hub import verify_checksum
from fedscale.models.pretrained.specs import LanguageModelSpec, Weights
from fedscale.models.problem import ModelFiles
from fedscale.store.io.atomic import atomic_path, remove_leftovers

INSTALL = "language models need the transformers library; install it with"
TOKENIZER = "tokenizer.json"
VOCABULARY_FILES = (
    "vocab.json", "merges.txt", "vocab.txt", "spiece.model", "tokenizer.model",
    "sentencepiece.bpe.model", "special_tokens_map.json", "added_tokens.json",
)  # fmt: skip
"""Tokenizer files to look for if the model has no tokenizer.json."""
OPTIONAL_FILES = ("tokenizer_config.json", "chat_template.jinja", "generation_config.json")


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
    model_type = str(settings.get("model_type", ""))
    architectures = settings.get("architectures") or [""]
    if settings.get("is_encoder_decoder"):
        raise ValueError(
            "encoder-decoder models are not supported; use an encoder or a causal model"
        )
    import_transformers()
    from transformers.models.auto import modeling_auto

    has_causal_variant = model_type in modeling_auto.MODEL_FOR_CAUSAL_LM_MAPPING_NAMES
    has_masked_variant = model_type in modeling_auto.MODEL_FOR_MASKED_LM_MAPPING_NAMES
    if not (has_causal_variant or has_masked_variant):
        return None
    # Some model types, such as BERT, have both variants; the saved architecture then decides.
    is_causal = architectures[0].endswith(("CausalLM", "LMHeadModel")) or not has_masked_variant
    return LanguageModelSpec(name, repo, is_causal, dict(settings))


def build(source: LanguageModelSpec, weights: Weights, precision: str = "float32") -> Any:
    """Build a frozen `transformers` model from the arrays in `weights`.

    If `weights` is empty, the model is initialized randomly with a fixed seed.
    """
    import torch

    if weights:
        state = {name: torch.tensor(value) for name, value in weights.items()}
        return _from_pretrained(source, None, precision, state_dict=state)
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        return _from_config(source, precision).eval().requires_grad_(requires_grad=False)


def load_pretrained(source: LanguageModelSpec, precision: str = "float32") -> Any:
    """Load the frozen pretrained model from its folder or the Hugging Face cache."""
    return _from_pretrained(source, _download(source)[0].parent, precision, use_safetensors=True)


@lru_cache(maxsize=8)
def build_skeleton(source: LanguageModelSpec) -> Any:
    """Build the model on the meta device, to inspect it without allocating weights."""
    import torch

    _config(source)  # Import the library outside the meta device.
    with torch.device("meta"):
        return _from_config(source, "float32")


def _config(source: LanguageModelSpec) -> Any:
    return import_transformers().AutoConfig.for_model(**source.settings)


def _from_config(source: LanguageModelSpec, precision: str) -> Any:
    import torch

    transformers = import_transformers()
    auto_class = transformers.AutoModelForCausalLM if source.causal else transformers.AutoModel
    return auto_class.from_config(
        _config(source), dtype=getattr(torch, precision), trust_remote_code=False
    )


def _from_pretrained(
    source: LanguageModelSpec, folder: Path | None, precision: str, **options: Any
) -> Any:
    from safetensors import SafetensorError

    options |= {"dtype": precision, "use_kernels": False, "output_loading_info": True}
    try:
        model_class = type(build_skeleton(source))
        model, info = model_class.from_pretrained(folder, config=_config(source), **options)
    except (OSError, SafetensorError, RuntimeError, ValueError, KeyError) as error:
        reason = str(error).partition("\n")[0][:160]
        raise WeightsUnavailableError(
            f"{source.name}: cannot load the weights: {reason}; download or save the model again"
        ) from None
    # An encoder's pooler is never used, so its weights may be absent.
    if missing := sorted(name for name in info["missing_keys"] if "pooler" not in name):
        raise WeightsUnavailableError(
            f"{source.name}: the weights lack {len(missing)} parameters, such as {missing[0]}; "
            "use weights saved from this architecture"
        )
    return model.eval().requires_grad_(requires_grad=False)


def _download(source: LanguageModelSpec) -> list[Path]:
    try:
        return [hub.fetch(source.repo, name) for name in hub.weight_files(source.repo)]
    except hub.HubError as error:
        raise WeightsUnavailableError(
            f"{source.name}: cannot download the pretrained weights: {error}"
        ) from None


def fetch_files(source: LanguageModelSpec, sha256: str) -> ModelFiles:
    """Download a pretrained model, and verify it against `sha256` unless that is empty.

    Raises:
        WeightsUnavailableError: a file is missing, damaged or for a different model.
    """
    shards = _download(source)
    for file in shards:
        # For a sharded model, `sha256` covers all shards together, and is checked after this loop.
        expected = sha256 if len(shards) == 1 else hub.weights_sha256(source.repo, file.name)
        verify_checksum(source.name, file, expected, source.repo)
    if sha256 and sha256 != hub.weights_sha256(source.repo):
        raise WeightsUnavailableError(
            f"{source.name}: the model's weight files no longer match the checksum in "
            "backbone.sha256; restore the original files or start a new run"
        )
    load_pretrained(source, "auto")  # Memory-mapped; detects missing and misshapen parameters.
    load_tokenizer(source)
    folder = shards[0].parent
    other_names = "config.json", hub.SHARD_INDEX, TOKENIZER, *OPTIONAL_FILES, *VOCABULARY_FILES
    files = [*shards, *(folder / name for name in other_names)]
    files = [file for file in files if file.is_file() and file.stat().st_size]
    checksums = "".join(cached_file_sha256(str(file)) for file in files)
    key = hashlib.sha256(checksums.encode()).hexdigest()
    return ModelFiles(folder, tuple(file.name for file in files), key)


def localize(source: LanguageModelSpec, files: ModelFiles | None) -> LanguageModelSpec:
    """Return a copy of the model description `source` that points to files on this machine.

    If `files` carries the model files' contents from another machine, they are first written to the
    local cache.
    """
    from filelock import FileLock

    if files is None:
        return source
    folder = files.folder
    if files.contents:
        folder = sources.cache_directory() / "models" / files.key[:32]
        folder.mkdir(parents=True, exist_ok=True)
        with FileLock(folder / ".lock"):
            for name, content in files.contents.items():
                file = folder / name
                is_complete = file.exists() and file.stat().st_size == content.nbytes
                if not is_complete:
                    remove_leftovers(file)
                    with atomic_path(file) as temporary:
                        content.tofile(temporary)
    return replace(source, repo=str(folder))


def load_weights(source: LanguageModelSpec, weights: str, sha256: str) -> Weights:
    """Load a language model's weights as float32 NumPy arrays; tied weights appear only once.

    Args:
        source: the model's description.
        weights: "pretrained", "random" (returns no arrays), or the path of a safetensors file.
        sha256: the expected checksum of the pretrained files, if known.

    Raises:
        WeightsUnavailableError: the file is missing, invalid or for a different model.
    """
    if weights == "random":
        return {}
    from safetensors import SafetensorError
    from safetensors.torch import load_file

    if weights == "pretrained":
        fetch_files(source, sha256)
        model = load_pretrained(source)
    else:
        try:
            model = _from_pretrained(source, None, "float32", state_dict=load_file(weights))
        except (OSError, SafetensorError, WeightsUnavailableError) as error:
            reason = str(error).partition("\n")[0].partition("; ")[0]
            raise WeightsUnavailableError(
                f"backbone.weights={weights}: the file cannot be loaded ({reason}); give a "
                "safetensors file saved from this architecture"
            ) from None
    distinct = dict(model.named_parameters()) | dict(model.named_buffers())
    return {name: value.numpy() for name, value in model.state_dict().items() if name in distinct}


@lru_cache(maxsize=8)
def load_tokenizer(source: LanguageModelSpec) -> Any:
    """Load the model's tokenizer, downloading it if necessary.

    Raises:
        WeightsUnavailableError: the tokenizer is missing or cannot be loaded.
    """
    config = _config(source)
    from transformers import AutoTokenizer

    try:
        hub.fetch_optional(source.repo, *OPTIONAL_FILES)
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
    except (OSError, ValueError, KeyError) as error:
        reason = str(error).partition("\n")[0][:160]
        raise WeightsUnavailableError(
            f"{source.name}: cannot load the tokenizer: {reason}; download or save the "
            "tokenizer files again"
        ) from None
