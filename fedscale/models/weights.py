"""Weights of networks: fetched, checked, and as arrays that processes share."""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from safetensors import SafetensorError, safe_open
from safetensors import numpy as plain

from fedscale.lazy import torch
from fedscale.models import hub, sizes
from fedscale.models.checksums import check_whole
from fedscale.models.errors import WeightsUnavailable
from fedscale.models.specs import Network, Weights

if TYPE_CHECKING:
    from torch import nn

ASSETS = Path(__file__).parent / "assets"


def load(network: Network, weights: str | Path = "pretrained", sha256: str = "") -> Weights:
    """Return the weights of a network but those of its last layer; none of a random one.

    Args:
        network: whose they are.
        weights: "pretrained", "random", or the path of a safetensors file: with the names of
            the network's own state, or others that are known; read as float32.
        sha256: of the published file, if it is known.

    Raises:
        WeightsUnavailable: they are absent, no safetensors, or another network's.
    """
    if str(weights) == "random":
        return {}
    published = str(weights) == "pretrained"
    if published and not network.repo and network.file:  # ours, which need no torch to be read
        stored = plain.load_file(ASSETS / network.file)
        return {name: value.astype(np.float32) for name, value in stored.items()}
    file = _fetched(network, sha256) if published else Path(weights)
    module = drawn(network)
    _fill(module, file, network.name, spare=published)
    return arrays(module)


def available(network: Network) -> tuple[bool, str]:
    """Say, without fetching them, whether published weights are here: (found, where or how)."""
    if not network.repo:
        return True, str(ASSETS / network.file)
    file = hub.cached(network.repo, network.file)
    return (True, str(file)) if file else (False, _by_hand(network))


def metadata(file: str | Path) -> dict[str, str]:
    """Return the notes in a safetensors file, such as those of the run that made `nano`.

    Raises:
        WeightsUnavailable: the file is absent or not safetensors.
    """
    path = Path(file)
    if not path.is_file():
        raise WeightsUnavailable(f"backbone.weights={path}: there is no such file")
    try:
        with safe_open(path, framework="np") as opened:
            return dict(opened.metadata() or {})
    except SafetensorError as error:
        text = " ".join(str(error).split())[:200]
        raise WeightsUnavailable(
            f"backbone.weights={path}: not a safetensors file ({text})"
        ) from None


def arrays(module: nn.Module) -> Weights:
    """Return the state of a network as arrays, which Ray's object store shares by memory."""
    return {name: value.detach().cpu().numpy() for name, value in module.state_dict().items()}


def drawn(network: Network, seed: int = 0) -> nn.Module:
    """Return a frozen network with random weights, always the same for a seed."""
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        return _frozen(network.make(0))


def frozen(network: Network, weights: Mapping[str, np.ndarray], side: int = 0) -> nn.Module:
    """Return a network without a classifier, in the memory of the arrays of `load`.

    side: of the pictures that a transformer is given; 0 = as it was made.

    Raises:
        ValueError: they are another network's.
    """
    module = _filled(network, weights) if weights else drawn(network)
    if side:
        sizes.resize(module, side, network.antialias)
    return _frozen(module)


def _filled(network: Network, weights: Mapping[str, np.ndarray]) -> nn.Module:
    with torch.device("meta"):
        module = network.make(0)
    with warnings.catch_warnings():
        # Arrays from the object store are read-only; nothing writes to a frozen network.
        warnings.filterwarnings("ignore", message="The given NumPy array is not writable")
        state = {name: torch.from_numpy(value) for name, value in weights.items()}
    try:
        module.load_state_dict(state, strict=True, assign=True)
    except RuntimeError as error:
        text = " ".join(str(error).split())[:200]
        raise ValueError(f"the arrays are not those of {network.name}: {text}") from None
    for layer in module.modules():
        # Buffers outside of the state (ConViT's relative positions) are still without memory.
        restore: Any = getattr(layer, "init_non_persistent_buffers", None)
        if restore is not None:
            restore()
    if any(buffer.is_meta for buffer in module.buffers()):  # not all can do that
        module = drawn(network)
        module.load_state_dict(state, strict=True, assign=True)
    return module


def trained(
    network: Network, classes: int, weights: Mapping[str, np.ndarray], side: int = 0
) -> nn.Module:
    """Return a network with a new last layer and copies of these weights; side: as of `frozen`."""
    module: nn.Module = network.make(classes)
    state = {name: torch.tensor(value) for name, value in weights.items()}
    foreign = module.load_state_dict(state, strict=False).unexpected_keys  # the rest is new
    assert not foreign, foreign
    if side:
        sizes.resize(module, side, network.antialias)
    return module


def _frozen(module: nn.Module) -> nn.Module:
    return module.eval().requires_grad_(False)


def _fill(module: nn.Module, file: Path, name: str, spare: bool) -> None:
    from fedscale.models import checkpoint

    metadata(file)  # refuses absent files and pickles
    try:
        checkpoint.fill(module, file, spare)
    except checkpoint.Foreign as error:
        text = f"backbone.weights={file}: not those of {name}: {error}"
        raise WeightsUnavailable(text) from None


def _fetched(network: Network, sha256: str) -> Path:
    if not network.file:
        raise WeightsUnavailable(
            f"backbone.weights=pretrained: nobody publishes any of {network.name}; allowed: "
            "random, or the path of a safetensors file"
        )
    try:
        file = hub.fetch(network.repo, network.file)
    except hub.Unavailable as error:
        raise WeightsUnavailable(
            f"weights of {network.name}: {error}; or {_by_hand(network)}"
        ) from None
    check_whole(network.name, file, sha256)
    return file


def _by_hand(network: Network) -> str:
    file = f"{network.repo}/{network.file}"
    return f"get {file} from huggingface.co and name the copy: backbone.weights=PATH"
