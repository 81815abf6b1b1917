"""A leaderboard of server methods on CIFAR-10, with a CNN that a CPU can train."""

from fedscale.benchmarks.definition.base import BuiltInBenchmark

BENCHMARK = BuiltInBenchmark(
    "cifar10-server",
    {
        "data.name": "cifar10",
        "data.scale": "center",
        "data.partition": "dirichlet_per_class",
        "data.alpha": 0.3,
        "data.min_size": 10,
        "data.clients": 100,
        "regime.participation": 0.1,
        "regime.average": "uniform",  # FedDyn accepts no other weighting.
        "backbone.name": "lenet",
        "local.lr": 0.2,
        "local.epochs": 2,
        "local.batch_size": 50,
        "local.lr_schedule": "cosine",
        "optimizer.max_grad_norm": 5.0,
        "rounds": 100,
        "eval_every": 10,
    },
    about="CIFAR-10, 10 of 100 clients, Dirichlet 0.3, LeNet-5",
    baselines=["fedavg", "fedprox", "fedavgm", "fedadam", "scaffold", "feddyn", "fedsam"],
    hyperparameters={
        "fedavgm": {"server.momentum": 0.5, "server.follow_schedule": True},
        "fedadam": {"server.momentum": 0.5},
    },
    ranges={
        "local.lr": "0.05..2:log",  # In a race, this range bounds the effective rate.
        "optimizer.momentum": "0..0.98",
        "fedavgm": {"server.lr": "0.3..3:log", "server.momentum": "0.1..0.9"},
        "fedadam": {"server.lr": "0.003..0.1:log", "server.momentum": "0.1..0.9"},
    },
    tuner="race",
)
