"""Looks up the description of a pretrained model by name, without loading its weights.

The prefix selects the source: `fedscale:nano`, `timm:resnet18`, `hf:facebook/dinov2-small`.

The description of a vision model is a `VisionModelSpec`. Its `make` builds the model for a number
of classes, `learned` is the image size used in pretraining, and `fixed` says whether other sizes
require resizing the position embeddings. `HALF`, 0.5 per channel, is the default mean and std.
"""

from __future__ import annotations

import difflib
from collections.abc import Callable, Mapping
from functools import lru_cache, partial
from typing import Any

from fedscale.core.containers.mappings import without
from fedscale.models.errors import UnknownModelError
from fedscale.models.pretrained import hub
from fedscale.models.pretrained.class_names import names_in_config
from fedscale.models.pretrained.specs import HALF, ModelSpec, VisionModelSpec, parse_channels
from fedscale.models.prompted import transformers

BUNDLED_PREFIX = "fedscale:"
TIMM_PREFIX = "timm:"

_LOADING_ARGUMENTS = ("num_classes", "pretrained", "checkpoint_path")
"""Saved timm arguments that are ignored: the run sets the classifier and loads the weights."""


def _bundled_spec(name: str) -> VisionModelSpec:
    file = f"{name.removeprefix(BUNDLED_PREFIX)}.safetensors"
    return VisionModelSpec(name=name, make=_build_bundled, learned=32, file=file)


def _build_bundled(classes: int) -> Any:
    from fedscale.models.prompted.bundled import BundledViT

    assert not classes, "the bundled backbones have no classifier"
    return BundledViT(width=192, depth=4, heads=3)


def _timm_spec(name: str) -> VisionModelSpec:
    import timm  # the import takes two seconds

    model = name.removeprefix(TIMM_PREFIX)
    try:
        config = timm.get_pretrained_cfg(model) or timm.models.PretrainedCfg()
    except RuntimeError:  # an unknown tag after the dot
        config = None
    if config is None or not timm.is_model(model):
        close = difflib.get_close_matches(model, timm.list_models(include_tags="." in model), n=1)
        suggestion = f"did you mean timm:{close[0]}?" if close else "see timm.list_models()"
        raise UnknownModelError(f"backbone.name={name}: timm has no such model; {suggestion}")
    repo = config.hf_hub_id or ""
    file = _safetensors_name(config.hf_hub_filename or hub.WEIGHTS_FILE) if repo else ""
    return VisionModelSpec(
        name=name,
        make=partial(_build_timm, model),
        learned=config.input_size[-1],
        mean=parse_channels(config.mean),
        std=parse_channels(config.std),
        repo=repo,
        file=file,
        fixed=config.fixed_input_size,
        _classes=names_in_config(config.to_dict()),
    )


def _safetensors_name(file: str) -> str:
    """Return the name of the safetensors file that is published beside a pickled `.bin` file."""
    if not file.endswith(".bin"):
        return file
    return file.removesuffix(".bin").replace("pytorch_model", "model") + ".safetensors"


def _build_timm(model: str, classes: int, /, **arguments: Any) -> Any:
    import timm

    return timm.create_model(model, num_classes=classes, **arguments)


def _hub_spec(name: str) -> ModelSpec:
    repo = name.removeprefix(hub.HUB_PREFIX)
    try:
        config = hub.read_config(repo, "config.json")
        if "architecture" in config:  # `transformers` writes "architectures" instead
            return _timm_export_spec(name, repo, config)
        return transformers.describe_model(name, repo, config)
    except hub.HubError as error:
        raise UnknownModelError(str(error)) from None


def _timm_export_spec(name: str, repo: str, config: Mapping[str, Any]) -> VisionModelSpec:
    import timm

    model = str(config["architecture"])
    saved = config.get("pretrained_cfg", config)  # older exports have no such section
    if not timm.is_model(model):
        raise UnknownModelError(
            f"timm {timm.__version__} has no architecture {model}; try upgrading timm"
        )
    arguments = config.get("model_args") or {}
    arguments = without(arguments, *_LOADING_ARGUMENTS)
    defaults = timm.get_pretrained_cfg(model) or timm.models.PretrainedCfg()
    return VisionModelSpec(
        name=name,
        make=partial(_build_timm, model, **arguments),
        learned=saved.get("input_size", defaults.input_size)[-1],
        mean=parse_channels(saved.get("mean", HALF)),
        std=parse_channels(saved.get("std", HALF)),
        repo=repo,
        file=hub.WEIGHTS_FILE,
        fixed=defaults.fixed_input_size,
        _classes=names_in_config(config),
    )


LIBRARIES: dict[str, Callable[[str], ModelSpec]] = {
    BUNDLED_PREFIX: _bundled_spec,
    TIMM_PREFIX: _timm_spec,
    hub.HUB_PREFIX: _hub_spec,
}
"""Maps each model name prefix to the function that looks up such models."""


@lru_cache(maxsize=64)
def find(name: str) -> ModelSpec:
    """Look up how to build the named model, such as `timm:resnet18`, and where its weights are.

    The model's configuration file is downloaded if necessary, but its weights are not.

    Raises:
        UnknownModelError: the model does not exist or is not supported.
    """
    prefix = next(prefix for prefix in LIBRARIES if name.startswith(prefix))
    return LIBRARIES[prefix](name)
