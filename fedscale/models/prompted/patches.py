"""Initializes prompts from the patch embeddings of synthetic images.

Prompts are trainable tokens that a frozen vision transformer reads along with an image's patches.
This module implements `prompts.start=patches`, which gives them the distribution of such tokens.
"""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedscale.core import seeds
from fedscale.core.containers.slicing import batch_slices
from fedscale.core.part import Clients

_BATCH_SIZE = 128
"""Images per forward pass, which limits the memory needed for many prompts."""


def initial_prompts(clients: Clients) -> Tensor:
    """Return the initial prompts of a worker's clients, made from embeddings of image patches.

    The result has shape (clients, prompts, width).
    """
    settings = clients.run.prompts
    ids = list(clients.ids)
    learner: Any = clients.model  # The learner trains the prompts, and holds the frozen `model`.

    def sample_for(client_ids: list[int]) -> list[Tensor]:
        streams = seeds.initialization_streams(
            clients.run.seed, "prompts", client_ids, settings.init
        )
        # `held` is the number of prompts that each client stores.
        return [sample_prompts(learner.model, settings.held, rng) for rng in streams]

    if settings.init == "shared":  # All clients start from copies of the same prompts.
        return torch.stack(sample_for(ids[:1]) * len(ids))
    return torch.stack(sample_for(ids))


def sample_prompts(model: Any, count: int, rng: np.random.Generator) -> Tensor:
    """Sample initial prompts by embedding patches of random colour-gradient images.

    Each prompt comes from a different image. This makes the prompts distinct enough for aggregation
    methods that match similar prompts across clients.
    """
    patch_count = model.spec.patches

    def embed_patches(images: np.ndarray, positions: np.ndarray) -> Tensor:
        """Return the embedding of patch `positions[i]` of each image i, as (images, width)."""
        # `tokens` returns (images, tokens, width), with the patches after any special tokens.
        patches: Tensor = model.tokens(images)[:, -patch_count:]
        return patches[torch.arange(len(positions)), torch.from_numpy(positions)].float().cpu()

    # The model's resizing turns these 2 × 2 images into smooth gradients.
    images = rng.integers(256, size=(count, 2, 2, 3), dtype=np.uint8)
    # No patch position is used twice before every position has been used.
    permutations = [rng.permutation(patch_count) for _ in range(math.ceil(count / patch_count))]
    positions = np.concatenate(permutations)[:count]
    batches = batch_slices(count, _BATCH_SIZE)
    prompts = torch.cat([embed_patches(images[batch], positions[batch]) for batch in batches])

    # Some models apply a LayerNorm, `norm_pre`, before their first block. The patch embeddings are
    # its outputs, but the prompts will be its inputs. Undoing its shift and scale here keeps them
    # from being applied twice.
    shift = getattr(model.norm_pre, "bias", None)
    if shift is not None:
        prompts = prompts - shift.float().cpu()
    scale = getattr(model.norm_pre, "weight", None)
    if scale is not None:
        prompts = prompts / scale.float().cpu()
    return prompts
