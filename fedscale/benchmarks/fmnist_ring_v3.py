"""A leaderboard of gossip methods on a ring for a CPU, which is tuned by a race."""

from fedscale.benchmarks.definition.base import BuiltInBenchmark

BENCHMARK = BuiltInBenchmark(
    "fmnist-ring-v3",
    {
        "data.name": "fmnist",
        "data.scale": "center",
        "data.partition": "dirichlet",
        "data.alpha": 0.01,
        "data.min_size": 100,
        "data.clients": 16,
        "regime.name": "gossip",
        "regime.mix_after": "batch",
        "graph.name": "ring",
        "graph.resample": False,
        "backbone.name": "mlp",
        "backbone.width": 32,
        "local.lr": 0.1,
        "local.batch_size": 32,
        "local.steps": 50,
        "local.lr_schedule": "cosine",
        "rounds": 16,
        "eval_every": 4,
    },
    about="Fashion-MNIST, ring of 16 that mixes after each of 800 steps, Dirichlet 0.01, MLP",
    baselines=[
        *("dpsgd", "dfedavgm", "tracking", "d2"),
        *("qg_dsgdm", "decentlam", "relaysgd", "dfedsam"),
    ],
    hyperparameters={
        # Nodes that mix after each step always keep their momentum. This setting keeps it for
        # D-PSGD even if a user overrides `regime.mix_after`.
        "dpsgd": {"optimizer.carry": True},
        "dfedavgm": {"local.lr": 0.03},
    },
    ranges={
        "local.lr": "0.05..2:log",  # In a race, this range bounds the effective rate.
        "optimizer.momentum": "0..0.98",
        "relaysgd": {"local.lr": "0.15..6:log"},
        # These two methods apply a momentum of their own, which the effective rate omits.
        "qg_dsgdm": {"local.lr": "0.015..0.8:log"},
        "decentlam": {"local.lr": "0.015..0.8:log"},
    },
    tuner="race",
)
