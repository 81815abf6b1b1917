"""Load the models in which earlier releases saved trainable tensors among the frozen ones.

Releases up to 0.11 left all but one of a model's classifiers untrained, and some saved the clients'
buffers as frozen too.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping

import torch
from torch import Tensor

from fedscale.core import seeds
from fedscale.core.payload import Payload
from fedscale.models.full.classifiers import belongs_to
from fedscale.models.full.stacked import Stacked
from fedscale.models.learner import Learner


def thaw(learner: Learner, fixed: Mapping[str, Tensor], payload: Payload) -> dict[str, Tensor]:
    """Move the tensors that clients now hold from `fixed` to `payload`; return the rest."""
    if not isinstance(learner, Stacked):
        return dict(fixed)
    remaining = _thaw_classifiers(learner, fixed, payload)
    for name, path in learner.network._buffer_paths.items():
        if name not in payload and path in remaining:
            payload[name] = remaining.pop(path)[None].to(learner.device, torch.float32)
    return remaining


def _thaw_classifiers(
    learner: Stacked, fixed: Mapping[str, Tensor], payload: Payload
) -> dict[str, Tensor]:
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
