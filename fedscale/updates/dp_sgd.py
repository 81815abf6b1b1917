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
from fedscale.regimes.base import cohort_size
from fedscale.updates import accounting, dp_sgd_checks
from fedscale.updates.privacy import Privacy
from fedscale.updates.training_rounds import count_releases, rounds_per_client
from fedscale.updates.transform import Hooks, Outgoing


class DPSGDPrivacy(Privacy):
    """Sample-level privacy with DP-SGD: Poisson batches, per-sample clipping and noisy steps."""

    key: ClassVar[str] = "dp_sgd"
    _is_sample_level: ClassVar[bool] = True

    clip: Positive = 1.0
    """Largest L2 norm of one sample's gradient."""
    delta: Annotated[float, Field(ge=accounting.MIN_DELTA, lt=1)] = 1e-5
    """The δ of the (ε, δ) guarantee. Choose it well below 1 / samples of the largest client."""
    calibration: Literal["all_rounds", "sampled_rounds"] = "sampled_rounds"
    """The rounds over which a client's noise spends `epsilon`: those in which it is sampled, or
    all, which leaves a part of the budget unspent. Without client sampling, they are the same."""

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

    def _for_run(self, run: RunSettings) -> Privacy:
        """Choose the default calibration too. A run in which it has no effect keeps its ID."""
        privacy = super()._for_run(run)
        if "calibration" in self.model_fields_set:
            return privacy
        samples_clients = cohort_size(run) < run.data.clients
        calibration = "sampled_rounds" if self.epsilon and samples_clients else "all_rounds"
        return privacy._with_derived(calibration=calibration)

    def _require_guarantee(self, run: RunSettings) -> None:
        dp_sgd_checks.check_components(self, run)

    def _check_learner(self, learner: Any) -> None:
        dp_sgd_checks.check_model(self, learner)

    def _check_message(self, run: RunSettings, sent: Sequence[str]) -> None:
        dp_sgd_checks.check_message(self, sent)

    def _on_send(self, outgoing: Outgoing) -> None:
        """Leave the updates as they are, but warn if the guarantee is weak."""
        largest = outgoing.clients.max_samples
        if self._may_add_noise and self.delta * largest >= 1:
            outgoing.warnings.add(
                f"privacy.delta={self.delta:g} is a weak guarantee for a client with {largest:,} "
                f"samples; set it well below {1 / largest:.1g}"
            )

    def _round_columns(self, run: RunSettings, step: Step, hooks: Hooks) -> dict[str, float]:
        """Return nothing, because a `SampleAccountant` computes ε from the clients' sizes."""
        return {}
