"""Derive the seed of a private run's noise, batches and cohorts from the user's key."""

from __future__ import annotations

from fedscale.config import RunConfig
from fedscale.core import privacy_key
from fedscale.core.feature_checks import custom_hooks
from fedscale.core.seeds import SecretSeed
from fedscale.data.custom.hashing import hash_arrays
from fedscale.models.problem import Problem


def secret_seed(run: RunConfig, problem: Problem) -> SecretSeed | None:
    """Return a seed that no other run has, or None for a problem without a key.

    Subtracting two models with the same noise would cancel it. The seed therefore depends on the
    run ID, which covers the settings, the custom code, the data and a warm start's weights.
    """
    if not (problem.privacy_key and run.privacy and run.privacy.sha256):
        return None
    identity = run.run_id
    is_data_in_run_id = run.data.sha256 and not custom_hooks(run.data, "load")
    if not is_data_in_run_id:
        train = problem.dataset.train
        identity += " " + hash_arrays(*train.images, train.labels, train.targets)
    return privacy_key.derive_seed(problem.privacy_key, identity)
