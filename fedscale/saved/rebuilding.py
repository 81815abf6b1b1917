"""Rebuild one client's model from the tensors of a model file, without the training data.

Each trained tensor has one row per distinct model, and the tensor `clients` gives each client's
row. Frozen weights are named `fixed.NAME`. The input format is the dict that describes the training
data: their shapes, classes, clients and preprocessing.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from fedscale.config import ConfigError, RunConfig
from fedscale.core.payload import Payload
from fedscale.data.partition.client_names import MAX_SAVED_NAMES, NameIndex
from fedscale.models.full.custom import ModuleBackbone
from fedscale.models.language.component import Language
from fedscale.models.learner import Learner
from fedscale.saved.migrations.frozen_tensors import thaw
from fedscale.saved.stand_in import worker_without_data

ANY_NAME = "any_client_name"
"""The entry of an input format that replaces secret client names if all clients have one model."""


class LoadedClient(NamedTuple):
    """One client's final model."""

    learner: Learner
    """The object that computes the forward pass, with the frozen weights loaded."""
    payload: Payload
    """The client's trained tensors, with a leading client axis of length 1."""
    input_format: dict[str, Any]
    config: RunConfig


def client_number(client: int | str, input_format: Mapping[str, Any]) -> int:
    """Return the ID of a client that is given by its ID or, as a string, by its name."""
    if not isinstance(client, str):
        return client
    if input_format.get(ANY_NAME):
        return 0
    if "client_names" not in input_format:
        raise ConfigError(
            f"client={client!r}: this run saved no names, which needs a natural partition of at "
            f"most {MAX_SAVED_NAMES:,} clients; pass the client's ID as an integer"
        )
    try:
        return NameIndex(input_format["client_names"]).number(client)
    except ValueError as error:
        raise ConfigError(f"client={client!r}: {error}") from None


def rebuild_client(
    config: RunConfig,
    saved_tensors: Mapping[str, np.ndarray],
    input_format: dict[str, Any],
    client_id: int,
    device: str,
) -> LoadedClient:
    """Build the run's learner on `device`, and select one client's trained tensors."""
    tensors = dict(saved_tensors)
    row_of_client = tensors.pop("clients")
    if not 0 <= client_id < len(row_of_client):
        raise ConfigError(
            f"client={client_id}: no such client; use an ID from 0 to {len(row_of_client) - 1}"
        )

    needs_pretrained = not _has_all_weights(config, tensors)
    worker = worker_without_data(
        config, input_format, device, client_stats={}, loads_pretrained=needs_pretrained
    )
    frozen, payload = _frozen_and_trained(tensors, row_of_client[client_id], device)
    try:
        # `fix` loads the frozen weights into the learner, and checks the shapes in `payload`.
        worker.learner.fix(thaw(worker.learner, frozen, payload), payload)
    except (RuntimeError, LookupError, ValueError) as error:
        mismatch = str(error).partition("\n")[0]
        raise ConfigError(
            f"backbone={config.backbone.display_name}: this architecture differs from the saved "
            f"model: {mismatch}; set the backbone argument to the model definition that was used "
            "for training"
        ) from None
    return LoadedClient(worker.learner, payload, input_format, config)


def _has_all_weights(config: RunConfig, tensors: Mapping[str, np.ndarray]) -> bool:
    """Return whether the saved `tensors` make up the whole model, without pretrained weights."""
    backbone = config.backbone
    if isinstance(backbone, Language) and backbone.train == "lora":
        # The language model below the adapters is frozen, and the file may leave it out.
        return any(name.startswith("fixed.") for name in tensors)
    # A model that is an ordinary PyTorch module is saved whole, unless only prompts were trained.
    return isinstance(backbone, ModuleBackbone) and backbone.train != "prompts"


def _frozen_and_trained(
    tensors: Mapping[str, np.ndarray], row: int, device: str
) -> tuple[dict[str, Tensor], Payload]:
    """Divide saved tensors into the frozen weights and the trained ones of the model in `row`."""
    payload = Payload()
    frozen = {}
    for name, value in tensors.items():
        if name.startswith("fixed."):
            frozen[name.removeprefix("fixed.")] = torch.tensor(value)
        else:  # The slice keeps the leading client axis, with the length 1.
            payload[name] = torch.tensor(value[row : row + 1], device=device)
    return frozen, payload
