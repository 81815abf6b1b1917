"""The Gaussian mechanism on one client's vector: clip it, and optionally add noise.

`Privacy` creates a `Mechanism` for each group of clients, and has it protect their flattened model
updates or feature statistics one at a time.
"""

from __future__ import annotations

import math
from contextlib import nullcontext
from typing import Any

import numpy as np

from fedscale.core.feature_checks import custom_hooks
from fedscale.core.lazy import torch
from fedscale.updates.transform import Hooks, Outgoing, UpdateTransform

ROUNDING = 1 + 1e-6
"""The factor by which float32 rounding can make a clipped update exceed its bound."""
UNBOUNDED = (
    "clip_update() returned updates that are longer than the clip norm or not finite, so they were "
    "scaled to that L2 norm or set to zero; return vectors whose L2 norm is at most the bound"
)
"""The warning about a custom `clip_update` that does not keep to the clip norm."""


class Mechanism:
    """Clips clients' flattened updates or statistics to the L2 norm `bound`, and may add noise."""

    def __init__(
        self,
        privacy: UpdateTransform,
        outgoing: Outgoing,
        bound: float,
        multiplier: float,
        rngs: dict[int, np.random.Generator],
    ) -> None:
        """Prepare the mechanism for one group of clients.

        Args:
            privacy: the component whose `clip_update` and `sample_noise` methods are used.
            outgoing: the group's messages, which also collect warnings for the user.
            bound: the clip norm.
            multiplier: the standard deviation of the noise, divided by the clip norm.
            rngs: the random generators of the clients that add noise, by client ID. The vectors of
                all other clients are only clipped.
        """
        self.privacy = privacy
        self.outgoing = outgoing
        self.bound = bound
        self.noise_std = bound * multiplier
        self.rngs = rngs
        self.has_custom_clip = bool(custom_hooks(privacy, "clip_update"))
        self.norms: dict[int, torch.Tensor] = {}
        """The norm before clipping of each vector that `protect` has received, by client ID."""

    def protect(self, update: torch.Tensor, client: int) -> torch.Tensor:
        """Return one client's vector after clipping and, if it has a generator, with noise."""
        bound = self.bound
        hooks = self.outgoing.hooks
        self.norms[client] = l2_norm(update)
        if self.has_custom_clip:
            # `_call` runs `clip_update(update, bound)` and checks the shape of the result. With
            # `hooks`, it adds the component's name to any error.
            update = self.privacy._call(hooks, "clip_update", update, bound)
            # The result of a custom method may still be too long or not finite.
            norm = float(l2_norm(update))
            is_within_bound = norm <= bound * ROUNDING  # False for NaN
            if not is_within_bound:
                is_finite = norm < math.inf
                update = update * (bound / norm) if is_finite else torch.zeros_like(update)
                self.outgoing.warnings.add(UNBOUNDED)
        else:
            update = clip_to_norm(update, self.norms[client], bound)
        if client not in self.rngs:
            return update
        rng = self.rngs[client]
        return update + self.noise_std * draw_noise(self.privacy, hooks, update, rng)


def draw_noise(
    privacy: Any, hooks: Hooks, like: torch.Tensor, rng: np.random.Generator
) -> torch.Tensor:
    """Call a mechanism's `sample_noise`, with secret global generators if the run has a key."""
    from fedscale.models.seeding import fill_generators  # It imports PyTorch.

    may_use_global_generators = privacy.sha256 and custom_hooks(privacy, "sample_noise")
    with fill_generators(rng) if may_use_global_generators else nullcontext():
        noise: torch.Tensor = privacy._call(hooks, "sample_noise", like, rng)
    return noise


def l2_norm(update: torch.Tensor) -> torch.Tensor:
    """Return a vector's L2 norm, computed in float64."""
    norm: torch.Tensor = torch.linalg.vector_norm(update, dtype=torch.float64)
    return norm


def clip_to_norm(update: torch.Tensor, norm: torch.Tensor, bound: float) -> torch.Tensor:
    """Scale an update of L2 norm `norm` down to `bound`, without waiting for a GPU."""
    return update * torch.where(norm > bound, torch.div(bound, norm), 1)
