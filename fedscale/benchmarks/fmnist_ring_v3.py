"""A leaderboard of gossip methods on a ring for a CPU, which is tuned by a race."""

from fedscale.benchmarks._base import BuiltInBenchmark
from fedscale.benchmarks.fmnist_ring_v2 import BENCHMARK as _V2

BENCHMARK = BuiltInBenchmark(
    "fmnist-ring-v3",
    _V2.settings,
    about=_V2.about,
    baselines=_V2.baselines,
    hyperparameters=_V2.hyperparameters,
    ranges={
        "local.lr": "0.05..2:log",  # In a race, this range bounds the effective rate.
        "optimizer.momentum": "0..0.98",
        "relaysgd": {"local.lr": "0.15..6:log"},
        # These two methods apply a momentum of their own, which the effective rate omits.
        "qg_dsgdm": {"local.lr": _V2.ranges["local.lr"]},
        "decentlam": {"local.lr": _V2.ranges["local.lr"]},
    },
    tuner="race",
)
