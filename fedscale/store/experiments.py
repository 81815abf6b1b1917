"""The one rule for whether two runs belong to the same experiment."""

from __future__ import annotations

from fedscale.core.keys import NOISE_SOURCE_KEYS

_EXPERIMENT_SLOTS = (
    "task",
    "data",
    "augment",
    "batch_transform",
    "backbone",
    "lora",
    "graph",
    "privacy",
    "attack",
    "devices",
    "early_stopping",
    "warm_start",
)
"""The components all of whose settings belong to the experiment."""
_EXPERIMENT_SETTINGS = ("rounds", "precision", "regime.participation", "regime.clients_per_round")


def defines_experiment(key: str) -> bool:
    """Return whether runs that differ in a setting belong to different experiments.

    Tables, tuning and benchmarks all use this rule. `key` may name a whole component, like "data".
    """
    # `data.eval_size` limits only the intermediate evaluations; the final one uses all samples.
    if key == "data.eval_size":
        return False
    if key in NOISE_SOURCE_KEYS:
        return False
    slot, _, name = key.rpartition(".")
    return (slot or name) in _EXPERIMENT_SLOTS or key in _EXPERIMENT_SETTINGS
