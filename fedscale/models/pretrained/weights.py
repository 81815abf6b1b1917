"""Loads pretrained vision weights as NumPy arrays and builds models from these arrays.

`load` returns the arrays, from which `build_frozen` and `build_trainable` create a model. The
argument `network` describes the model's architecture and the location of its pretrained weights.
"""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from safetensors import SafetensorError, safe_open
from safetensors import numpy as safetensors_numpy

from fedscale.core.lazy import torch
from fedscale.models.errors import WeightsUnavailableError
from fedscale.models.pretrained import hub, sizes
from fedscale.models.pretrained.architecture import classifier_shapes, head_layers
from fedscale.models.pretrained.hub import verify_checksum
from fedscale.models.pretrained.specs import VisionModelSpec, Weights

if TYPE_CHECKING:
    from torch import Tensor, nn

ASSETS = Path(__file__).parent / "assets"
"""The folder of the weights that are bundled with the package."""
_NO_CLASSIFIER = 0
"""`network.make(classes)` builds a model without a classifier for this number of classes."""


def load(
    network: VisionModelSpec,
    weights: str | Path = "pretrained",
    sha256: str = "",
    *,
    keep_classifier: bool = False,
) -> Weights:
    """Load a model's weights as float32 arrays.

    Args:
        network: the model's description.
        weights: "pretrained", "random" (returns no arrays), or the path of a safetensors file.
        sha256: the expected checksum of the pretrained file, if known.
        keep_classifier: whether to include the file's classifiers.

    Raises:
        WeightsUnavailableError: the file is missing, invalid or for a different model.
    """
    if str(weights) == "random":
        return {}
    is_pretrained = str(weights) == "pretrained"
    # `network.file` is in the Hugging Face repository `network.repo`, or without one, in `ASSETS`.
    is_bundled = not network.repo and bool(network.file)
    if is_pretrained and is_bundled:  # Bundled weights load without PyTorch.
        stored = safetensors_numpy.load_file(ASSETS / network.file)
        return {name: value.astype(np.float32) for name, value in stored.items()}

    # Any other file is loaded into a model, which converts and checks its tensors' names.
    file = _download(network, sha256) if is_pretrained else Path(weights)
    module = build_random(network)
    saved = _load_file(module, file, network.name, ignore_unexpected=is_pretrained)
    arrays = to_arrays(module)
    if saved.keys() - arrays.keys() and not is_bundled:  # The file has a head.
        for name, shape in head_layers(network).hidden_tensors.items():
            if name in saved and saved[name].shape == shape:
                arrays[name] = saved[name].numpy()
    if keep_classifier:
        arrays |= {name: saved[name].numpy() for name in classifier_shapes(network).keys() & saved}
    return arrays


def available(network: VisionModelSpec) -> tuple[bool, str]:
    """Return (True, path) if the pretrained weights are on disk, else (False, how to get them)."""
    if not network.repo:  # Bundled weights need no download.
        return True, str(ASSETS / network.file)
    file = hub.cached_path(network.repo, network.file)
    return (True, str(file)) if file else (False, _manual_download_hint(network))


def read_metadata(file: str | Path) -> dict[str, str]:
    """Return the metadata in a safetensors file's header.

    Raises:
        WeightsUnavailableError: the file is missing or not in safetensors format.
    """
    path = Path(file)
    if not path.is_file():
        raise WeightsUnavailableError(
            f"backbone.weights={path}: there is no such file; give the path of a safetensors file"
        )
    try:
        with safe_open(path, framework="np") as opened:
            return dict(opened.metadata() or {})
    except SafetensorError as error:
        reason = " ".join(str(error).split())[:200]
        raise WeightsUnavailableError(
            f"backbone.weights={path}: not a safetensors file ({reason}); save the weights with "
            "safetensors.torch.save_file"
        ) from None


def to_arrays(module: nn.Module) -> Weights:
    """Return a model's state dict as NumPy arrays, which Ray shares without copying."""
    return {name: value.detach().cpu().numpy() for name, value in module.state_dict().items()}


def build_random(network: VisionModelSpec, seed: int = 0) -> nn.Module:
    """Build a frozen model with random weights that depend only on the seed."""
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        return _freeze(network.make(_NO_CLASSIFIER))


def build_frozen(
    network: VisionModelSpec, weights: Mapping[str, np.ndarray], side: int = 0
) -> nn.Module:
    """Build a frozen model without a classifier that shares memory with `weights`.

    `side` is a transformer's input size in pixels; 0 keeps the size used in pretraining.

    Raises:
        ValueError: the weights are for a different model.
    """
    # `weights` is empty if `load` was asked for random weights.
    module = _build_from_arrays(network, weights) if weights else build_random(network)
    if side:
        sizes.set_input_size(module, network, side)
    return _freeze(module)


def _build_from_arrays(network: VisionModelSpec, weights: Mapping[str, np.ndarray]) -> nn.Module:
    """Build a model whose tensors share memory with the arrays in `weights`."""
    # The meta device allocates no memory, and `assign=True` then puts the arrays into the model.
    with torch.device("meta"):
        module = network.make(_NO_CLASSIFIER)
    with warnings.catch_warnings():
        # Arrays from Ray's object store are read-only, which is safe for a frozen model.
        warnings.filterwarnings("ignore", message="The given NumPy array is not writable")
        state = {name: torch.from_numpy(value) for name, value in weights.items()}
    if state.keys() - module.state_dict().keys() and hasattr(module, "get_classifier"):
        for name in head_layers(network).hidden_tensors:
            state.pop(name, None)
    try:
        module.load_state_dict(state, strict=True, assign=True)
    except RuntimeError as error:
        reason = " ".join(str(error).split())[:200]
        raise ValueError(
            f"the weights do not fit {network.name}: {reason}; use weights saved from this "
            "architecture"
        ) from None

    # Buffers that are not in the state dict, such as ConViT's relative positions, are still on the
    # meta device. Some layers have a method that recomputes them.
    for layer in module.modules():
        restore: Any = getattr(layer, "init_non_persistent_buffers", None)
        if restore is not None:
            restore()
    # If a layer lacks that method, the model is built again with real tensors.
    if any(buffer.is_meta for buffer in module.buffers()):
        module = build_random(network)
        module.load_state_dict(state, strict=True, assign=True)
    return module


def build_trainable(
    network: VisionModelSpec, classes: int, weights: Mapping[str, np.ndarray], side: int = 0
) -> nn.Module:
    """Build a vision model for fine-tuning from a copy of `weights`.

    The classifier is new unless `weights` has it. `side` is the input height and width in pixels.
    """
    module: nn.Module = network.make(classes)
    state = {name: torch.tensor(value) for name, value in weights.items()}
    # `state` may lack the classifier, so missing keys are allowed, but unexpected ones are not.
    unexpected = module.load_state_dict(state, strict=False).unexpected_keys
    assert not unexpected, unexpected
    if side:
        sizes.set_input_size(module, network, side)
    return module


def _freeze(module: nn.Module) -> nn.Module:
    return module.eval().requires_grad_(requires_grad=False)


def _load_file(
    module: nn.Module, file: Path, name: str, ignore_unexpected: bool
) -> dict[str, Tensor]:
    """Load a file into `module` and return all its tensors; errors call the model `name`."""
    from fedscale.models.pretrained import checkpoint

    read_metadata(file)  # This raises an error if the file is missing or has another format.
    try:
        return checkpoint.load_into(module, file, ignore_unexpected)
    except checkpoint.WeightsMismatchError as error:
        raise WeightsUnavailableError(
            f"backbone.weights={file}: the weights do not fit {name}: {error}"
        ) from None


def _download(network: VisionModelSpec, sha256: str) -> Path:
    if not network.file:
        raise WeightsUnavailableError(
            f"backbone.weights=pretrained: {network.name} has no pretrained weights; use "
            "backbone.weights=random or the path of a safetensors file"
        )
    try:
        file = hub.fetch(network.repo, network.file)
    except hub.HubError as error:
        raise WeightsUnavailableError(
            f"cannot download the weights of {network.name}: {error}; alternatively, "
            f"{_manual_download_hint(network)}"
        ) from None
    verify_checksum(network.name, file, sha256, network.repo)
    return file


def _manual_download_hint(network: VisionModelSpec) -> str:
    return f"download the safetensors file of {network.repo} and set backbone.weights=PATH"
