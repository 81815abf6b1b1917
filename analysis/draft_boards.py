"""Drafts of the next Fashion-MNIST leaderboards, which have no stored results yet.

They keep the designs of the second versions, but are tuned by a race and weight all clients
equally. Their ranges contain the effective rates that the second versions chose on validation data.
Pilots have scored the seeds 100 to 139 on the test set, so the boards must be tested with others:

    fedscale benchmarks analysis/draft_boards.py:RING --store --tune 12 --seeds 200-209

A board moves into `fedscale/benchmarks/` together with its results. Its name is then permanent.
"""

from fedscale import Benchmark
from fedscale.benchmarks.fmnist_personal_v2 import BENCHMARK as PERSONAL_V2
from fedscale.benchmarks.fmnist_ring_v2 import BENCHMARK as RING_V2

RANGES = {"local.lr": "0.05..2:log", "optimizer.momentum": "0..0.98"}
"""In a race, the range of `local.lr` bounds the effective rate."""

RING = Benchmark(
    "fmnist-ring-v3",
    RING_V2.settings,
    about=RING_V2.about,
    baselines=RING_V2.baselines,
    hyperparameters=RING_V2.hyperparameters,
    ranges={
        **RANGES,
        "relaysgd": {"local.lr": "0.15..6:log"},
        # These two methods apply a momentum of their own, which the effective rate omits.
        "qg_dsgdm": {"local.lr": RING_V2.ranges["local.lr"]},
        "decentlam": {"local.lr": RING_V2.ranges["local.lr"]},
    },
    tuner="race",
)

PERSONAL = Benchmark(
    "fmnist-personal-v3",
    {**PERSONAL_V2.settings, "regime.average": "uniform"},
    about=PERSONAL_V2.about,
    baselines=PERSONAL_V2.baselines,
    hyperparameters=PERSONAL_V2.hyperparameters,
    ranges={
        **PERSONAL_V2.ranges,
        **RANGES,
        "local.lr": "0.1..5:log",
        "fedbabu": {"local.lr": "0.3..12:log"},
        "centralized": {"local.lr": "0.005..0.5:log"},
    },
    tuner="race",
)
