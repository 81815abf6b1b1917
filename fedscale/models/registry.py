"""The table of networks with weights from elsewhere: what is known of each before they are here.

A name says where a network is from: `fedscale:nano`, `timm:resnet18`, `hf:facebook/dinov2-small`.
"""

from __future__ import annotations

import difflib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import lru_cache, partial
from typing import Any, TypeAlias

from fedscale.models import hub

Channels = tuple[float, float, float]
OURS, TIMM = "fedscale:", "timm:"
HALF: Channels = (0.5, 0.5, 0.5)
LONGEST = ("max_position_embeddings", "n_positions", "max_sequence_length", "n_ctx")
"""What settings call the number of tokens that a model reads."""


class Unknown(ValueError):
    """No such network, or none that can be used so; one line."""


@dataclass(frozen=True)
class Network:
    """One network.

    Attributes:
        name: what errors call it.
        make: number of classes → it with random weights; 0 = without the layers of its output.
        learned: side of the pictures that it learned from, pixels.
        mean, std: of each channel of these, on the scale 0 … 1.
        repo: where its weights lie on the hub; "" = they are not there.
        file: of weights there, or in `assets/`; "" = nobody publishes any.
        fixed: whether it takes pictures of that side alone, if it is not resized itself.
        antialias: how the library of its format resizes positions; None = as timm does.
    """

    name: str
    make: Callable[[int], Any] = field(compare=False)
    learned: int
    mean: Channels = HALF
    std: Channels = HALF
    repo: str = ""
    file: str = ""
    fixed: bool = True
    antialias: bool | None = None


@dataclass(frozen=True)
class Source:
    """A language model before its weights are here.

    Attributes:
        name: value of `backbone.name`.
        repo: OWNER/NAME, or a folder.
        causal: whether it predicts the next token; else it is an encoder.
        settings: as its file config.json has them.
    """

    name: str
    repo: str
    causal: bool
    settings: Mapping[str, Any] = field(hash=False)
    file: str = hub.WEIGHTS

    @property
    def longest(self) -> int:
        """Tokens that it reads at most; 0 = as many as there are."""
        found = next((self.settings[key] for key in LONGEST if self.settings.get(key)), 0)
        # Their positions begin behind that of padding.
        return found - 2 if found and "roberta" in str(self.settings.get("model_type")) else found


Model: TypeAlias = Network | Source
"""What is known of a network for pictures, or of a language model."""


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
        from fedscale.models.prompted import transformers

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


def channels(values: Any) -> Channels:
    """Return three numbers, as settings have them."""
    red, green, blue = map(float, values)
    return red, green, blue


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
