"""A leaderboard of server methods for a CPU, which all clip gradients and weight clients alike."""

from fedscale.benchmarks._base import BuiltInBenchmark
from fedscale.benchmarks.fmnist_server_v2 import BENCHMARK as _V2

BENCHMARK = BuiltInBenchmark(
    "fmnist-server-v3",
    {
        **_V2.settings,
        "regime.average": "uniform",  # FedDyn accepts no other weighting.
        "optimizer.max_grad_norm": 5.0,
    },
    about=_V2.about,
    baselines=_V2.baselines,
    hyperparameters={
        **_V2.hyperparameters,
        "fedavgm": {"server.momentum": 0.5, "server.follow_schedule": True},
    },
    ranges={
        **_V2.ranges,
        "local.lr": "0.05..2:log",  # In a race, this range bounds the effective rate.
        "optimizer.momentum": "0..0.98",
        # Adam normalizes the update, and so tolerates higher rates.
        "fedadam": {**_V2.ranges["fedadam"], "local.lr": "0.1..5:log"},
    },
    tuner="race",
)
