"""Differential privacy with a clip norm that tracks a quantile of the clients' update norms.

The state lives in the clients' `Payload`, a dict of tensors with one row per client. Entries named
`kept.*` are not communicated, and entries named `sent.*` are averaged with the model. `Privacy`
calls `_observe` when the clients have trained, and the engine calls `_after_merge` when the server
has averaged; `neighbourhood` describes that aggregation.
"""

from __future__ import annotations

import math
from typing import Annotated, ClassVar

import numpy as np
from pydantic import Field

from fedscale.lazy import torch
from fedscale.part import Clients, Near, NotNegative, Positive, RunSettings
from fedscale.payload import Payload
from fedscale.updates._transform import Hooks, Outgoing
from fedscale.updates.checks import refuse
from fedscale.updates.privacy import Privacy

CLIP = "kept.privacy.clip"
"""The server's current clip norm."""
UNCLIPPED = "sent.privacy.unclipped"
"""A client's report: ½ if its update is within the clip norm, −½ if not, and 0 if it is zero."""
MAX_LOG_CLIP = 30.0
"""The bound on |ln(clip norm)|, which keeps a very noisy count from causing an overflow."""


class AdaptiveClipping(Privacy):
    """The Gaussian mechanism with an adaptive clip norm (Andrew et al. 2021, arXiv:1905.03871).

    The server estimates the fraction b of unclipped updates from a noisy count, and multiplies the
    clip norm by exp(−`clip_lr` · (b − `quantile`)). Slightly more noise on the updates pays for the
    count, so that ε is the same as with a fixed clip norm (Theorem 1).
    """

    key: ClassVar[str] = "adaptive"
    columns: ClassVar[tuple[str, ...]] = (*Privacy.columns, "privacy_clip")
    # `Privacy` rejects a message with other entries than those that it covers, and these.
    _protected: ClassVar[tuple[str, ...]] = (UNCLIPPED,)

    clip: Positive = 0.1
    """Clip norm of the first round."""
    quantile: Annotated[float, Field(gt=0, lt=1)] = 0.5
    """Target fraction of the updates that are not clipped."""
    clip_lr: Annotated[float, Field(gt=0, le=10)] = 0.2
    """Learning rate of the logarithm of the clip norm."""
    count_noise: NotNegative = 0.0
    """Standard deviation of the noise on the count of unclipped updates; 0 uses a twentieth of the
    expected cohort size, but at least twice the noise multiplier."""

    def initial(self, clients: Clients) -> Payload:
        """Return the initial clip norm, and the entry in which clients report their clipping."""
        zeros = torch.zeros(len(clients.ids))
        return Payload({CLIP: zeros.double() + self.clip, UNCLIPPED: zeros})

    def search_space(self, run: RunSettings) -> dict[str, object]:
        """Return the range of the target quantile, which takes the place of the clip norm's."""
        space = super().search_space(run)
        return {k: v for k, v in space.items() if k != "clip"} | {"quantile": "0.05..0.9"}

    def _check_run(self, run: RunSettings) -> None:
        super()._check_run(run)
        remedy = "use privacy.name=gaussian"
        conflicts = {
            f"adaptive clipping needs a server that adds the noise; {remedy}": (
                not self.is_central(run)
            ),
            f"adaptive clipping needs model updates, but no client trains; {remedy}": (
                not run.trains
            ),
        }
        refuse(self, conflicts)
        # The count has sensitivity ½, so its noise multiplier is twice its standard deviation. That
        # must exceed the multiplier of the whole mechanism, or no budget remains for the updates.
        if self.count_noise and 2 * self.count_noise <= (noise := self.multiplier(run)):
            raise ValueError(
                f"privacy.count_noise={self.count_noise:g}: the count alone would use up the "
                f"privacy budget; set it well above {noise / 2:.3g}, or remove it"
            )

    def _count_noise(self, run: RunSettings) -> float:
        """Return the standard deviation of the noise on the count; see `count_noise`."""
        noise = self.multiplier(run)
        if self.count_noise:
            return self.count_noise
        if noise == 0:  # Without noise on the updates, the count gets none either.
            return 0.0
        return max(self._expected_cohort(run) / 20, 2 * noise)

    def _update_multiplier(self, run: RunSettings) -> float:
        """Return the updates' noise multiplier, (z⁻² − (2σ)⁻²)^(−½), or 0 without noise.

        z is the multiplier that the accounting assumes, and σ the count's noise (Theorem 1).
        """
        noise = self.multiplier(run)
        if noise == 0:
            return noise
        return float((noise**-2 - (2 * self._count_noise(run)) ** -2) ** -0.5)

    def _bound(self, state: Payload) -> float:
        """Return the clip norm of this round's updates, given the state before the round."""
        return float(state[CLIP][0])  # All rows are equal.

    def _observe(self, outgoing: Outgoing, norms: np.ndarray) -> None:
        """Add each client's `UNCLIPPED` report to its message, given its update's norm."""
        is_unclipped = norms <= self._bound(outgoing.before)
        # A client without data must add nothing to the count, or its sensitivity would double.
        has_update = norms > 0
        reports = (is_unclipped - 0.5) * has_update
        outgoing.store(Payload({UNCLIPPED: torch.from_numpy(reports).float()}))

    def _after_merge(self, neighbourhood: Near, merged: Payload, hooks: Hooks) -> Payload:
        """Add the server's noise to the updates and to the count, and adapt the clip norm."""
        result = super()._after_merge(neighbourhood, merged, hooks)
        run = neighbourhood.run
        step = neighbourhood.step
        clip = self._bound(neighbourhood.before)
        neighbourhood.log("privacy_clip", np.full(len(neighbourhood.ids), clip))
        if step.train:
            # `merged` holds the mean report. Their sum is a multiple of ½, so rounding recovers it.
            count = round(2 * float(merged[UNCLIPPED][0]) * len(step.cohort.ids)) / 2
            # The last argument, 1, separates this generator from that of the updates' noise.
            count += self._count_noise(run) * run.rng(self, step.round, 1).standard_normal()
            # The reports are centred, so adding ½ to their mean gives the unclipped fraction.
            error = count / self._expected_cohort(run) + 0.5 - self.quantile
            logarithm = math.log(clip) - self.clip_lr * error
            clip = math.exp(min(max(logarithm, -MAX_LOG_CLIP), MAX_LOG_CLIP))
        zeros = torch.zeros(len(neighbourhood.ids))
        return result | {CLIP: zeros.double() + clip, UNCLIPPED: zeros}
