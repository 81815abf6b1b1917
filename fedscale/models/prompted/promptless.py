"""Caches the features of a frozen transformer for runs that train no prompts.

`Promptless` wraps a backbone and has the same methods. A backbone's `tokens` embeds samples and its
`features` runs the blocks; here `tokens` does both, so `features` has nothing left to do.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from functools import lru_cache
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedscale.models.prompted.learner import features_without_prompts

BATCH_SIZE = 128
"""Number of samples that are embedded at once, and the most in a forward pass."""
MAX_CACHED_SETS = 4
"""Number of sample sets, such as training and test sets, whose features stay cached."""


@lru_cache(maxsize=1)
def _feature_cache(key: str) -> dict[bytes, Tensor]:
    """Return this process's cached features for backbone `key`, evicting any other backbone's."""
    return {}


class Promptless:
    """A frozen backbone for runs without prompts, which computes each sample's features once.

    Heads are then trained and evaluated without running the backbone again. The cache ignores
    sample order, so runs on one worker share it even if they partition the data differently.
    Instances with the same non-empty `key`, which must identify the weights, input size, precision
    and device, also share it.
    """

    def __init__(self, model: Any, key: str = "") -> None:
        self.model = model
        self.device = model.device
        self.dtype = model.dtype
        self.spec = model.spec
        self.width = model.width
        self.notes = model.notes
        # The features of each sample set, by a hash of its contents, oldest first.
        self.seen: dict[bytes, Tensor] = _feature_cache(key) if key else {}

    @torch.no_grad()
    def tokens(self, images: np.ndarray) -> Tensor:
        """Return the frozen backbone's features for images or token IDs, computing them only once.

        The result is float32 (samples, 1, width). Samples are processed in an order that depends
        only on their content, so that rounding does not depend on the order of the input.
        """
        sample_hashes = np.array([hashlib.sha256(image.tobytes()).digest() for image in images])
        order = np.argsort(sample_hashes, kind="stable")
        if images.ndim == 2:  # token IDs, padded with -1; similar lengths need less padding
            lengths = (images[order] >= 0).sum(1)
            order = order[np.argsort(lengths, kind="stable")]
        set_hash = hashlib.sha256(sample_hashes[order].tobytes()).digest()
        if set_hash not in self.seen:
            batches = np.split(order, range(BATCH_SIZE, len(order), BATCH_SIZE))
            features = [self._encode(images[rows]) for rows in batches]
            while len(self.seen) >= MAX_CACHED_SETS:
                oldest = next(iter(self.seen))
                del self.seen[oldest]
            self.seen[set_hash] = torch.cat(features)
        original_order = torch.from_numpy(np.argsort(order)).to(self.device)
        return self.seen[set_hash][original_order, None]

    def _encode(self, images: np.ndarray) -> Tensor:
        """Run the backbone on a batch of images or token IDs."""
        tokens = self.model.tokens(images)
        is_text = images.ndim == 2
        if is_text:
            # Each pass is padded to its longest text. With smaller passes, the counted operations
            # and the simulated time would depend on the device's memory.
            features: Tensor = self.model.features(tokens)
            return features
        return features_without_prompts(self.model, tokens)

    def project(self, tokens: Tensor) -> Tensor:
        """Return the cached backbone features (`tokens`) unchanged.

        Backbones with prompts use this method to precompute attention projections.
        """
        return tokens

    def features(
        self, tokens: Tensor, prompts: Tensor | None = None, counts: Sequence[int] | None = None
    ) -> Tensor:
        """Return the precomputed features in `tokens` as (batch, width); the model is not run."""
        # Adding the empty prompts' sum (0) keeps them in the autograd graph, as learners expect.
        return tokens[:, 0] if prompts is None else tokens[:, 0] + prompts.sum()
