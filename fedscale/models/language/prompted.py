"""Prompt tuning on a frozen text encoder, using the `transformers` modules and autograd.

Prompts are prepended to the token embeddings. Samples of many clients share a forward pass.

`PromptedLanguageModel` has the methods that `PromptLearner` calls on a frozen vision transformer,
so the same training code serves images and texts.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Literal

import numpy as np
import torch
from torch import Tensor

from fedscale.core import seeds
from fedscale.core.payload import Payload
from fedscale.models.language.full import pooled_features
from fedscale.models.prompted.fast import DTYPES
from fedscale.models.prompted.learner import PromptLearner


def sample_prompts(
    model: Any, clients: Sequence[int], count: int, init: Literal["shared", "per_client"], seed: int
) -> Tensor:
    """Initialize soft prompts with the embeddings of randomly sampled vocabulary tokens.

    The result has shape (clients, prompts per client, embedding width).
    """
    embed = model.get_input_embeddings()
    streams = seeds.initialization_streams(seed, "prompts", clients, init)
    rows = [rng.integers(len(embed.weight), size=count) for rng in streams]
    prompts: Tensor = embed(torch.tensor(np.stack(rows), device=model.device))
    return prompts.float()


class PromptedLanguageModel:
    """A frozen text encoder that computes features of texts with soft prompts prepended.

    Inputs are cached as token IDs with shape (batch, length, 1), padded with -1. Embeddings are
    cheap to recompute and would take far more memory.

    Attributes:
        width: the dimension of the features.
        spec: always None; only vision models have one.
        notes: warnings to record with the run.
    """

    spec = None

    def __init__(self, model: Any, *, precision: str, device: str) -> None:
        self.device = torch.device(device)
        self.dtype = DTYPES[precision]
        self.model = model.eval().requires_grad_(requires_grad=False).to(self.device)
        self.width = int(model.config.hidden_size)
        self.notes: tuple[str, ...] = ()

    def tokens(self, tokens: np.ndarray) -> Tensor:
        """Convert an array of token IDs to a (batch, length, 1) tensor on the model's device."""
        return torch.tensor(tokens, dtype=torch.int64, device=self.device)[..., None]

    def project(self, tokens: Tensor) -> Tensor:
        """Return `tokens` unchanged.

        Optimized vision backbones use this method to precompute the first block's queries, keys and
        values. Text encoders skip that step.
        """
        return tokens

    def features(
        self, tokens: Tensor, prompts: Tensor | None = None, counts: Sequence[int] | None = None
    ) -> Tensor:
        """Encode texts with soft prompts; return their mean-pooled features (batch, width).

        Args:
            tokens: token IDs with shape (batch, length, 1).
            prompts: (clients, prompts, width). They are excluded from the mean.
            counts: how many consecutive texts belong to each client; by default, one each.
        """
        longest = max(1, int((tokens >= 0).sum(1).max()))
        if prompts is not None:
            sizes = torch.tensor(counts or [1] * len(tokens), device=self.device)
            prompts = prompts.to(self.dtype).repeat_interleave(sizes, 0, output_size=len(tokens))
        return pooled_features(self.model, tokens[:, :longest, 0], prompts)

    def drawn(
        self,
        clients: Sequence[int],
        count: int,
        init: Literal["shared", "per_client"],
        seed: int,
    ) -> Tensor:
        """Initialize soft prompts with the embeddings of randomly sampled vocabulary tokens.

        The result has shape (clients, prompts per client, embedding width).
        """
        return sample_prompts(self.model, clients, count, init, seed)


class Classifier(PromptLearner):
    """Trains prompts and a linear classification head on a frozen text encoder."""

    def initial(self, clients: Sequence[int], **how: Any) -> Payload:
        """Return the clients' initial soft prompts and all-zero classifier heads.

        The prompts are the embeddings of randomly sampled vocabulary tokens.
        """
        # `how` holds the keyword arguments of `PromptLearner.initial`: `count` prompts per client,
        # and `init`, which says whether all clients get the same ones.
        params = super().initial(clients, **how)
        prompts = self.model.drawn(clients, how["count"], how["init"], how["seed"])  # type: ignore[attr-defined]
        return params | {"prompts": prompts}
