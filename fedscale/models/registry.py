"""The table of networks with weights from elsewhere: what is known of each before they are here.

A name says where a network is from: `fedscale:nano`, `timm:resnet18`, `hf:facebook/dinov2-small`.
"""

from __future__ import annotations

import difflib
from collections.abc import Callable, Mapping
from functools import lru_cache, partial
from typing import Any

from fedscale.models import hub
from fedscale.models.errors import Unknown
from fedscale.models.prompted import transformers
from fedscale.models.specs import HALF, Model, Network, channels

OURS, TIMM = "fedscale:", "timm:"


def _ours(name: str) -> Network:
    return Network(name, _shipped, 32, file=f"{name.removeprefix(OURS)}.safetensors")


def _shipped(classes: int) -> Any:
    from fedscale.models.prompted.shipped import Shipped

    assert not classes, "it has no classifier"
    return Shipped(width=192, depth=4, heads=3)


def _of_timm(name: str) -> Network:
    import timm  # takes two seconds

    model = name.removeprefix(TIMM)
    if not timm.is_model(model):
        near = difflib.get_close_matches(model, timm.list_models(), n=1)
        hint = f"did you mean timm:{near[0]}?" if near else "timm.list_models() has all names"
        raise Unknown(f"backbone.name={name}: timm has no such network; {hint}")
    known = timm.get_pretrained_cfg(model) or timm.models.PretrainedCfg()
    repo = known.hf_hub_id or ""
    file = (known.hf_hub_filename or hub.WEIGHTS) if repo else ""
    pictures = known.input_size[-1], channels(known.mean), channels(known.std)
    return Network(name, partial(_built, model), *pictures, repo, file, known.fixed_input_size)


def _built(model: str, classes: int, **arguments: Any) -> Any:
    import timm

    return timm.create_model(model, num_classes=classes, **arguments)


def _of_hub(name: str) -> Model:
    repo = name.removeprefix(hub.HUB)
    known = hub.folder_of(repo) or (repo.count("/") == 1 and all(repo.split("/")))
    if not known or repo != repo.strip():
        raise Unknown("allowed: hf:OWNER/NAME, as the address of the model's page ends")
    try:
        config = hub.settings(repo, "config.json")
        if "architecture" in config:
            return _in_timms_format(name, repo, config)
        return transformers.model(name, repo, config)
    except hub.Unavailable as error:
        raise Unknown(str(error)) from None


def _in_timms_format(name: str, repo: str, config: Mapping[str, Any]) -> Network:
    import timm

    model, known = str(config["architecture"]), config.get("pretrained_cfg", config)
    if not timm.is_model(model):
        raise Unknown(f"timm {timm.__version__} has no architecture {model}; a newer one may")
    make = partial(_built, model, **(config.get("model_args") or {}))
    mean, std = (channels(known.get(key, HALF)) for key in ("mean", "std"))
    usual = timm.get_pretrained_cfg(model) or timm.models.PretrainedCfg()
    pictures = known["input_size"][-1], mean, std
    return Network(name, make, *pictures, repo, hub.WEIGHTS, usual.fixed_input_size)


LIBRARIES: dict[str, Callable[[str], Model]] = {OURS: _ours, TIMM: _of_timm, hub.HUB: _of_hub}
"""How names begin → what knows the models of that library."""


@lru_cache(maxsize=64)
def find(name: str) -> Model:
    """Return the model of a name; settings on the hub are fetched if they are not here.

    Raises:
        Unknown: there is none, or none that can be built.
    """
    start = next(start for start in LIBRARIES if name.startswith(start))
    return LIBRARIES[start](name)
