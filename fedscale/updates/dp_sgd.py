"""The settings of sample-level differential privacy, and the calibration of its noise.

The mechanism is in the local step (`local/private_gradients.py`). Everything that a client sends
is computed from its noisy gradients, so neither its update nor the aggregate needs further noise.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any, ClassVar, Literal, NoReturn

import numpy as np
from pydantic import Field

from fedscale.core.part import Positive, RunSettings, Step
from fedscale.local.poisson import PoissonSampling
from fedscale.updates import accounting, dp_sgd_checks
from fedscale.updates.privacy import Privacy, count_releases
from fedscale.updates.training_rounds import rounds_per_client
from fedscale.updates.transform import Hooks, Outgoing


class DPSGDPrivacy(Privacy):
    """Sample-level privacy with DP-SGD: Poisson batches, per-sample clipping and noisy steps."""

    key: ClassVar[str] = "dp_sgd"
    _is_sample_level: ClassVar[bool] = True

    clip: Positive = 1.0
    """Largest L2 norm of one sample's gradient."""
    delta: Annotated[float, Field(ge=accounting.MIN_DELTA, lt=1)] = 1e-5
    """The δ of the (ε, δ) guarantee. Choose it well below 1 / samples of the largest client."""
    calibration: Literal["all_rounds", "sampled_rounds"] = "all_rounds"
    """The rounds over which a client's noise spends `epsilon`: all, or only those in which the
    client is sampled. With client sampling, `sampled_rounds` needs less noise for the same ε."""

    def is_central(self, run: RunSettings) -> bool:
        """Return False, because every client adds its own noise."""
        return False

    def spent(self, run: RunSettings, round: int) -> float:
        """Raise a ValueError, because ε depends on the sizes of the clients."""
        self._refer_to_results("privacy_epsilon")

    def multiplier(self, run: RunSettings) -> float:
        """Return `noise`, or raise a ValueError if each client has its own calibrated value."""
        if self.epsilon:
            self._refer_to_results("privacy_noise")
        return self.noise

    def ignored_settings(self, run: RunSettings) -> dict[str, str]:
        """Return the settings of client-level privacy, and `calibration` without a budget."""
        ignored = super().ignored_settings(run) | {"mode": "in DP-SGD, every client adds the noise"}
        if not self.epsilon:
            ignored["calibration"] = "the noise is calibrated only for a privacy.epsilon"
        return ignored

    def _refer_to_results(self, column: str) -> NoReturn:
        raise ValueError(
            f"{self.as_setting}: this value depends on each client's number of samples; read the "
            f"column {column} in the run's clients table"
        )

    def _multipliers(
        self, run: RunSettings, sampling: PoissonSampling, ids: Sequence[int]
    ) -> np.ndarray:
        """Return the noise multipliers of the clients `ids`, whose batches follow `sampling`."""
        if not self.epsilon:
            return np.full(len(ids), self.noise)
        max_steps = sampling.steps_per_round * self._calibrated_rounds(run, ids)
        multipliers = [
            accounting.calibrate_noise(self.epsilon, rate, steps, self.delta) if steps else 0.0
            for rate, steps in zip(sampling.rates.tolist(), max_steps.tolist(), strict=True)
        ]
        return np.array(multipliers)

    def _calibrated_rounds(self, run: RunSettings, ids: Sequence[int]) -> np.ndarray:
        """Return the number of rounds in which each of the clients `ids` may train."""
        if self.calibration == "all_rounds":
            return np.full(len(ids), count_releases(run, run.regime.total(run)))
        # A client that is never sampled gets a multiplier too, so that no step can lack noise.
        return rounds_per_client(run)[np.asarray(ids)].clip(min=1)

    def _warnings(self, run: RunSettings, dataset: Any) -> list[str]:
        """Warn if client sampling keeps every client from spending its budget."""
        texts = super()._warnings(run, dataset)
        if not self.epsilon or self.calibration != "all_rounds":
            return texts
        all_rounds = count_releases(run, run.regime.total(run))
        most_rounds = rounds_per_client(run).max()
        if most_rounds < all_rounds:
            texts.append(
                f"privacy.epsilon={self.epsilon:g} is not spent, because the noise allows for "
                f"{all_rounds:,} rounds and no client trains in more than {most_rounds:,}; set "
                "privacy.calibration=sampled_rounds to add less noise"
            )
        return texts

    def _require_guarantee(self, run: RunSettings) -> None:
        dp_sgd_checks.check_components(self, run)

    def _check_learner(self, learner: Any) -> None:
        dp_sgd_checks.check_model(self, learner)

    def _check_message(self, run: RunSettings, sent: Sequence[str]) -> None:
        dp_sgd_checks.check_message(self, sent)

    def _on_send(self, outgoing: Outgoing) -> None:
        """Leave the updates as they are, but warn if the guarantee is missing or weak."""
        largest = outgoing.clients.max_samples
        if not (self.noise or self.epsilon):
            outgoing.warnings.add(
                "gradients are clipped but get no noise, so there is no privacy guarantee; set "
                "privacy.epsilon or privacy.noise"
            )
        elif self.delta * largest >= 1:
            outgoing.warnings.add(
                f"privacy.delta={self.delta:g} is a weak guarantee for a client with {largest:,} "
                f"samples; set it well below {1 / largest:.1g}"
            )

    def _round_columns(self, run: RunSettings, step: Step, hooks: Hooks) -> dict[str, float]:
        """Return nothing, because a `SampleAccountant` computes ε from the clients' sizes."""
        return {}
