"""A leaderboard of personalized methods for a CPU, which all weight clients alike."""

from fedscale.benchmarks._base import BuiltInBenchmark
from fedscale.benchmarks.fmnist_personal_v2 import BENCHMARK as _V2

BENCHMARK = BuiltInBenchmark(
    "fmnist-personal-v3",
    {**_V2.settings, "regime.average": "uniform"},
    about=_V2.about,
    baselines=_V2.baselines,
    hyperparameters=_V2.hyperparameters,
    ranges={
        **_V2.ranges,
        "local.lr": "0.1..5:log",  # In a race, this range bounds the effective rate.
        "optimizer.momentum": "0..0.98",
        "fedbabu": {"local.lr": "0.3..12:log"},
        "centralized": {"local.lr": "0.005..0.5:log"},
    },
    tuner="race",
)
