"""Differential privacy with a clip norm that tracks a quantile of the clients' update norms.

The base class `Privacy` clips the updates and adds their noise. This subclass adds two steps to a
round. After training, each client reports whether its update was clipped (`_observe`). After
averaging, the server adds noise to the count of these reports and adapts the norm (`_after_merge`).

The clip norm and the reports are stored in the clients' `Payload`, a dict of tensors with one row
per client.
"""

from __future__ import annotations

import math
from typing import Annotated, ClassVar

import numpy as np
from pydantic import Field

from fedscale.core.containers.mappings import without
from fedscale.core.feature_checks import refuse
from fedscale.core.lazy import torch
from fedscale.core.part import Clients, Near, NotNegative, Positive, RunSettings
from fedscale.core.payload import Payload
from fedscale.updates.privacy import Privacy
from fedscale.updates.transform import Hooks, Outgoing

CLIP = "kept.privacy.clip"
"""The entry with the current clip norm. Its prefix `kept.` means that it is not communicated."""
UNCLIPPED = "sent.privacy.unclipped"
"""The entry with a client's report. Its prefix `sent.` means that the server averages it.

The report is ½ if the update is within the clip norm, −½ if it is longer, and 0 if it is zero.
"""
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
    # `Privacy` rejects a message with an entry that it does not protect with noise, unless the
    # entry is listed here. This class adds the noise to the reports itself.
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
        return without(space, "clip") | {"quantile": "0.05..0.9"}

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
        refuse(self, conflicts)  # This raises the first message whose condition is true.
        if not self.count_noise:  # The default, from `_count_noise`, always fits the budget.
            return
        # One client changes the count by at most ½, so noise with the standard deviation σ has the
        # noise multiplier 2σ. If that does not exceed the multiplier that the privacy budget
        # requires of the count and the updates together, no budget remains for the updates.
        noise_multiplier = self.multiplier(run)
        if 2 * self.count_noise <= noise_multiplier:
            raise ValueError(
                f"privacy.count_noise={self.count_noise:g}: the count alone would use up the "
                f"privacy budget; set it well above {noise_multiplier / 2:.3g}, or remove it"
            )

    def _count_noise(self, run: RunSettings) -> float:
        """Return the standard deviation of the noise on the count; see `count_noise`."""
        noise_multiplier = self.multiplier(run)
        if self.count_noise:
            return self.count_noise
        if noise_multiplier == 0:  # Without noise on the updates, the count gets none either.
            return 0.0
        # `_expected_cohort` is the expected number of clients that are sampled in a round.
        return max(self._expected_cohort(run) / 20, 2 * noise_multiplier)

    def _update_multiplier(self, run: RunSettings) -> float:
        """Return the updates' noise multiplier, (z⁻² − (2σ)⁻²)^(−½), or 0 without noise.

        z is the multiplier that the privacy accounting assumes, and σ the standard deviation of the
        count's noise. By Theorem 1 of the paper, noisy updates and a noisy count with these values
        together cost as much privacy as one Gaussian mechanism with the multiplier z.
        """
        noise_multiplier = self.multiplier(run)
        if noise_multiplier == 0:
            return noise_multiplier
        return float((noise_multiplier**-2 - (2 * self._count_noise(run)) ** -2) ** -0.5)

    def _bound(self, state: Payload) -> float:
        """Return the clip norm of this round's updates, given the state before the round."""
        return float(state[CLIP][0])  # All rows are equal.

    def _observe(self, outgoing: Outgoing, norms: np.ndarray) -> None:
        """Add each client's `UNCLIPPED` report to its message, given its update's norm.

        `outgoing.before` has the clients' tensors from before training, and `outgoing.store`
        overwrites entries of those that they are about to send.
        """
        is_unclipped = norms <= self._bound(outgoing.before)
        # A client without data has a zero update and must report 0. If it reported ½, adding its
        # data could turn that into −½, and so change the count by 1 instead of at most ½.
        has_update = norms > 0
        reports = (is_unclipped - 0.5) * has_update
        outgoing.store(Payload({UNCLIPPED: torch.from_numpy(reports).float()}))

    def _after_merge(self, neighbourhood: Near, merged: Payload, hooks: Hooks) -> Payload:
        """Add the server's noise to the updates and to the count, and adapt the clip norm.

        `neighbourhood` describes the aggregation, and `merged` has the averages of the entries that
        the clients have sent. The result replaces entries of `merged` and of the clients' state.
        """
        noisy_model = super()._after_merge(neighbourhood, merged, hooks)
        clip = self._bound(neighbourhood.before)
        # `log` takes one value per receiver, and their mean becomes a column of the results.
        neighbourhood.log("privacy_clip", np.full(len(neighbourhood.ids), clip))
        next_clip = clip
        if neighbourhood.step.train:
            unclipped_fraction = self._noisy_unclipped_fraction(neighbourhood, merged)
            log_next_clip = math.log(clip) - self.clip_lr * (unclipped_fraction - self.quantile)
            next_clip = math.exp(min(max(log_next_clip, -MAX_LOG_CLIP), MAX_LOG_CLIP))
        zeros = torch.zeros(len(neighbourhood.ids))
        # The reports are reset for the next round.
        return noisy_model | {CLIP: zeros.double() + next_clip, UNCLIPPED: zeros}

    def _noisy_unclipped_fraction(self, neighbourhood: Near, merged: Payload) -> float:
        """Return the server's private estimate of the fraction of updates that were not clipped."""
        run = neighbourhood.run
        step = neighbourhood.step
        mean_report = float(merged[UNCLIPPED][0])
        num_sampled = len(step.cohort.ids)
        # The sum of the reports is a multiple of ½, so rounding to the nearest one removes the
        # floating-point error of the mean.
        count = round(2 * mean_report * num_sampled) / 2
        noise_std = self._count_noise(run)
        rng = neighbourhood._noise_rng(self, 1)  # The 1 separates it from the updates' noise.
        noisy_count = count + noise_std * rng.standard_normal()
        # If a fraction b of the reports is ½ and the rest is −½, their mean is b − ½.
        return noisy_count / self._expected_cohort(run) + 0.5
