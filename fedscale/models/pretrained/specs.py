"""Descriptions of pretrained models that are available without loading their weights."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from fedscale.models.errors import UnknownModelError
from fedscale.models.pretrained import hub

Weights = dict[str, np.ndarray]
Channels = tuple[float, float, float]
HALF: Channels = (0.5, 0.5, 0.5)
"""The default per-channel mean and standard deviation, which map pixels to [-1, 1]."""
CONTEXT_LENGTH_KEYS = ("max_position_embeddings", "n_positions", "max_sequence_length", "n_ctx")
"""Keys under which config.json may store a language model's context length."""
_ROBERTA_RELATIVES = ("camembert", "data2vec-text", "ibert", "longformer", "luke", "mpnet", "xmod")
PERSONAL_PROMPT_PREFIX = "own"
"""Payload prefix of FedOTP's personalized prompts, which are trained but never sent."""


@dataclass(frozen=True)
class VisionModelSpec:
    """How to build a vision model, preprocess its input and find its pretrained weights.

    Attributes:
        name: the model's name in messages.
        make: builds a randomly initialized model for a number of classes (0: no classifier).
        learned: the image size used in pretraining, in pixels.
        mean, std: per-channel normalization constants for pixels in [0, 1].
        repo: the Hugging Face repository or local folder with the weights, if any.
        file: the weights file in `repo` or `assets/`; empty if there are no pretrained weights.
        fixed: whether other image sizes require resizing the position embeddings.
        antialias: whether `transformers` antialiases when it interpolates this model's position
            embeddings; None selects timm's interpolation.
        legacy_normalization: the wrong mean and std that runs stored without a correction used
            for this model; None if they used the right ones.
        legacy_head: whether the model is read as in runs stored without a correction, which lost
            the hidden layers of its head and gave prompt tuning the CLS token for any pooling.
        _classes: the names of the pretrained classifier's rows, if the model states them.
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
    legacy_normalization: tuple[Channels, Channels] | None = None
    legacy_head: bool = False
    _classes: tuple[str, ...] = ()


@dataclass(frozen=True)
class LanguageModelSpec:
    """A language model's configuration and the location of its weights.

    Attributes:
        name: the value of `backbone.name`.
        repo: a Hugging Face repository or a local folder.
        causal: True for a causal language model, False for an encoder.
        settings: the contents of config.json.
        file: the weights file in `repo`.
    """

    name: str
    repo: str
    causal: bool
    settings: Mapping[str, Any] = field(hash=False)
    file: str = hub.WEIGHTS_FILE

    @property
    def longest(self) -> int:
        """The maximum sequence length in tokens, or 0 if there is no limit."""
        limit = next(
            (self.settings[key] for key in CONTEXT_LENGTH_KEYS if self.settings.get(key)), 0
        )
        # The position IDs of RoBERTa and its relatives start at 2, after the padding index.
        model_type = str(self.settings.get("model_type"))
        if limit and ("roberta" in model_type or model_type in _ROBERTA_RELATIVES):
            return limit - 2
        return limit


type ModelSpec = VisionModelSpec | LanguageModelSpec
"""The description of either a vision model or a language model."""


@dataclass(frozen=True)
class BackboneSpec:
    """The dimensions and input normalization of a vision transformer.

    Attributes:
        name: the value of `backbone.name`.
        image_size: the input height and width in pixels.
        patch: the patch size in pixels.
        width: the embedding dimension d.
        mean, std: per-channel normalization constants for pixels in [0, 1].
        grid: the patches per side of a hybrid model, whose `patch` counts cells of a CNN's feature
            map instead of pixels; 0 for other models.
    """

    name: str
    image_size: int
    patch: int
    width: int
    mean: Channels
    std: Channels
    grid: int = 0

    @property
    def patches(self) -> int:
        """The number of patch tokens, excluding the CLS token."""
        return (self.grid or self.image_size // self.patch) ** 2


def parse_channels(values: Any) -> Channels:
    """Convert a mean or standard deviation (a scalar or three values) to an RGB tuple."""
    per_channel = [values] * 3 if isinstance(values, int | float) else values
    try:
        red, green, blue = map(float, per_channel)
    except TypeError, ValueError:
        raise UnknownModelError(
            f"the model's image normalization {values} does not have three channels; "
            "choose a model for RGB images"
        ) from None
    return red, green, blue
