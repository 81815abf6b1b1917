"""A draft of the next personalized leaderboard, which has no stored results yet.

It keeps the design of the second version, but is tuned by a race and weights all clients equally.
Its ranges contain the effective rates that the second version chose on validation data. Pilots have
scored the seeds 100 to 139 on the test set, so the board must be tested with others:

    fedscale benchmarks analysis/draft_boards.py:PERSONAL --store --tune 12 --seeds 200-209

A board moves into `fedscale/benchmarks/` together with its results. Its name is then permanent.
"""

from fedscale import Benchmark
from fedscale.benchmarks.fmnist_personal_v2 import BENCHMARK as PERSONAL_V2

PERSONAL = Benchmark(
    "fmnist-personal-v3",
    {**PERSONAL_V2.settings, "regime.average": "uniform"},
    about=PERSONAL_V2.about,
    baselines=PERSONAL_V2.baselines,
    hyperparameters=PERSONAL_V2.hyperparameters,
    ranges={
        **PERSONAL_V2.ranges,
        "local.lr": "0.1..5:log",  # In a race, this range bounds the effective rate.
        "optimizer.momentum": "0..0.98",
        "fedbabu": {"local.lr": "0.3..12:log"},
        "centralized": {"local.lr": "0.005..0.5:log"},
    },
    tuner="race",
)
