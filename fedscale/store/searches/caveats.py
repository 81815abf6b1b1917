"""What a reader must know about how the built-in benchmarks' results were obtained.

A benchmark fixes the data, model and training budget. Its stored baselines are the results of tuned
methods, which a sweep can show beside its own.
"""

from __future__ import annotations

from collections.abc import Iterable

_FIRST_LEADERBOARDS = {"fmnist-personal", "fmnist-ring", "fmnist-server"}
_EXTRA_TRIALS = (
    "On the three fmnist leaderboards, DecentLaM, FedAvg-FT and FedBABU had extra tuning trials "
    "after test scores were seen."
)
_REMARKS = {
    **dict.fromkeys(_FIRST_LEADERBOARDS, _EXTRA_TRIALS),
    "fmnist-personal-v3": (
        "LG-FedAvg's stored row understates it: 40 trials instead of 12 give 87.04 %. A run with a "
        "test seed prompted that second search."
    ),
}
COLUMN = "stored.note"
"""The column in which a CSV file repeats the remarks on its stored baselines."""
EXPLODED_LOSS = "the training loss rose above"
"""The start of the warning that marks a run as unstable, even if it has completed."""
UNSTORED_RUNS = {"heart": "FedAvg scored 76.9 ± 1.4 and FedAdam 77.6 ± 1.7"}
"""The results of benchmarks that have been run in full, but have no stored baselines."""


def sentences(benchmarks: Iterable[str]) -> list[str]:
    """Return the sentences that belong beside the stored baselines of the named benchmarks."""
    return sorted({_REMARKS[name] for name in benchmarks if name in _REMARKS})
