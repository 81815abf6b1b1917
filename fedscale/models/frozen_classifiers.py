"""Read the results of releases up to 0.11, which left parts of some models' heads untrained."""

from __future__ import annotations

import copy
import json
from collections.abc import Mapping
from contextlib import suppress
from functools import lru_cache
from typing import TYPE_CHECKING

from fedscale.core import seeds
from fedscale.core.lazy import torch
from fedscale.store.history.provenance import started_before

if TYPE_CHECKING:
    import pandas as pd
    from torch import Tensor

    from fedscale.core.payload import Payload
    from fedscale.models.full.stacked import Stacked

_POSSIBLE_FAULT = (
    "An earlier release trained only this model's last layer as its head, so the scores are wrong "
    "if the prediction combines several classifiers."
)


def thaw(learner: Stacked, fixed: Mapping[str, Tensor], payload: Payload) -> dict[str, Tensor]:
    """Move classifiers that were saved as frozen into `payload`; return the rest of `fixed`."""
    from fedscale.models.full.classifiers import belongs_to

    network = learner.network
    fixed = dict(fixed)
    for name, path in network._trained_paths.items():
        if name in payload or not belongs_to(path, network._other_classifiers):
            continue
        # A sweep stores no frozen weights. The run's seed has drawn the same ones again.
        value = fixed.pop(path, network.module.get_parameter(path)).detach().to(learner.device)
        prefix = f"lora.{path}"
        if f"{prefix}.b" in payload:
            if network.lora.freeze_a and f"{prefix}.a" not in network.frozen_factors:
                _draw_frozen_factors(learner, payload)
            adapter = {key: payload.pop(key)[0] for key in list(payload) if prefix in key}
            residual = next((adapter[key] for key in adapter if key.endswith(prefix)), None)
            value = network._adapter(prefix, adapter, residual).merge_into(value)
        payload[name] = value[None]
    return fixed


def _draw_frozen_factors(learner: Stacked, payload: Payload) -> None:
    """Draw the factors of `lora.freeze_a` again, for all the adapters that `payload` has."""
    network = learner.network
    released = copy.copy(network)
    released.frozen_factors = {}
    prefixes = {path: f"lora.{path}" for path, _ in network.module.named_parameters()}
    released._lora_prefixes = {
        path: prefix for path, prefix in prefixes.items() if f"{prefix}.b" in payload
    }
    initial = released.held(
        network.module, seeds.stream(learner.seed, "weights", round=1, client=0)
    )
    for prefix in released._lora_prefixes.values():
        name = f"{prefix}.a"
        network.frozen_factors[name] = torch.as_tensor(initial[name], device=learner.device)


def with_caveats(found: dict[str, str], runs: pd.DataFrame) -> dict[str, str]:
    """Return the caveats `found` by run ID, and one for each run of a misread model."""
    stored = runs.reindex(columns=["run_id", "config", "versions", "warnings"])
    for run_id, config, versions, warnings in stored.itertuples(index=False):
        if not isinstance(config, str) or not started_before("0.12.0", versions, warnings):
            continue
        if caveat := _caveat(json.loads(config).get("backbone")):
            found[run_id] = f"{found.get(run_id, '')} {caveat}".strip()
    return found


def _caveat(backbone: object) -> str:
    """Return the caveat for a stored run's `backbone.*` settings, or ""."""
    if not isinstance(backbone, dict):
        return ""
    name = backbone.get("name", "")
    train = backbone.get("train", "all")
    has_code = bool(backbone.get("code"))  # the hash of a custom model, or a correction's label
    if not name.startswith(("timm:", "hf:")):
        # Reading results never runs the user's code, so the model cannot be examined.
        return _POSSIBLE_FAULT if has_code and train in ("head", "lora") else ""
    fault = "" if has_code else _fault(name, train, backbone.get("weights", ""))
    return fault and f"An earlier release {fault}, so the scores are wrong."


@lru_cache(maxsize=256)
def _fault(name: str, train: str, weights: str) -> str:
    """Return what those releases did wrong with a model; "" if nothing, or if it is unavailable."""
    from fedscale.models.errors import UnknownModelError
    from fedscale.models.pretrained import hub, registry, released_heads
    from fedscale.models.pretrained.specs import VisionModelSpec

    faults = {
        released_heads.LOST_LAYER: "lost a pretrained layer of this model's head",
        released_heads.RANDOM_CLASSIFIER: "left one of this model's classifiers random",
        released_heads.OTHER_POOLING: "read this model's CLS token instead of its pooled features",
    }
    with suppress(ImportError, UnknownModelError, hub.HubError):
        if name.startswith(hub.HUB_PREFIX):
            # Only timm's exports are affected, and reading results must not download anything.
            repo = name.removeprefix(hub.HUB_PREFIX)
            is_on_disk = hub.cached_path(repo, "config.json")
            if not (is_on_disk and "architecture" in hub.read_config(repo, "config.json")):
                return ""
        network = registry.find(name)
        assert isinstance(network, VisionModelSpec)
        return faults.get(released_heads.head_correction(network, train, weights), "")
    return ""
