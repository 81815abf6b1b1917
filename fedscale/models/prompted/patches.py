"""Initializes prompts from the patch embeddings of synthetic images."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedscale import seeds
from fedscale.part import Clients


def initial_prompts(clients: Clients) -> Tensor:
    """Initialize the prompts of a worker's clients, `clients`, from embeddings of image patches.

    The result has shape (clients, prompts, width).
    """
    prompts, ids = clients.run.prompts, list(clients.ids)
    distinct_ids = ids[:1] if prompts.init == "shared" else ids
    streams = seeds.initialization_streams(clients.run.seed, "prompts", distinct_ids, prompts.init)
    learner: Any = clients.model  # Only prompt learners have a frozen `model`.
    samples = [sample_prompts(learner.model, prompts.held, rng) for rng in streams]
    return torch.stack(samples * (len(ids) // len(samples)))


def sample_prompts(model: Any, count: int, rng: np.random.Generator) -> Tensor:
    """Sample initial prompts by embedding patches of random colour-gradient images.

    Each prompt comes from a different image. This makes the prompts distinct enough for aggregation
    methods that match similar prompts across clients.
    """
    patch_count = (model.spec.image_size // model.spec.patch) ** 2

    def embed_patches(images: np.ndarray, positions: np.ndarray) -> Tensor:
        tokens: Tensor = model.tokens(images)[:, -patch_count:]
        return tokens[torch.arange(len(positions)), torch.from_numpy(positions)].float().cpu()

    images = rng.integers(256, size=(count, 2, 2, 3), dtype=np.uint8)
    positions = np.concatenate(
        [rng.permutation(patch_count) for _ in range(-(-count // patch_count))]
    )[:count]
    parts = (np.split(values, range(128, count, 128)) for values in (images, positions))
    prompts = torch.cat([embed_patches(*part) for part in zip(*parts, strict=True)])
    # Prompts will pass through `norm_pre`, as these patches already have: undo its affine map.
    scale, shift = (getattr(model.norm_pre, name, None) for name in ("weight", "bias"))
    prompts = prompts if shift is None else prompts - shift.float().cpu()
    return prompts if scale is None else prompts / scale.float().cpu()
