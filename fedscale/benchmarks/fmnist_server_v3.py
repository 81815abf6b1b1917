"""A leaderboard of server methods for a CPU, which all clip gradients and weight clients alike."""

from fedscale.benchmarks.definition.base import BuiltInBenchmark

BENCHMARK = BuiltInBenchmark(
    "fmnist-server-v3",
    {
        **{
            "data.name": "fmnist",
            "data.scale": "center",
            "data.partition": "dirichlet",
            "data.alpha": 0.01,
            "data.min_size": 20,
            "data.clients": 100,
            "regime.participation": 0.2,
            "backbone.name": "mlp",
            "backbone.width": 32,
            "local.lr": 0.1,
            "local.epochs": 2,
            "local.batch_size": 50,
            "local.lr_schedule": "cosine",
            "rounds": 50,
            "eval_every": 10,
        },
        "regime.average": "uniform",  # FedDyn accepts no other weighting.
        "optimizer.max_grad_norm": 5.0,
    },
    about="Fashion-MNIST, accuracy per communication: 20 of 100 clients, Dirichlet 0.01, MLP",
    baselines=[
        *("fedavg", "fedprox", "fedavgm", "fedadam", "scaffold", "feddyn"),
        *("fedsam", "fedexp", "mime"),
    ],
    hyperparameters={
        **{name: {"server.momentum": 0.5} for name in ("fedavgm", "fedadam")},
        "fedavgm": {"server.momentum": 0.5, "server.follow_schedule": True},
    },
    ranges={
        **{
            "local.lr": "0.02..0.8:log",
            "optimizer.momentum": "0..0.95",
            "fedavgm": {"server.lr": "0.3..3:log", "server.momentum": "0.1..0.9"},
            "fedadam": {"server.lr": "0.005..0.2:log", "server.momentum": "0.1..0.9"},
        },
        "local.lr": "0.05..2:log",  # In a race, this range bounds the effective rate.
        "optimizer.momentum": "0..0.98",
        # Adam normalizes the update, and so tolerates higher rates.
        "fedadam": {
            "server.lr": "0.005..0.2:log",
            "server.momentum": "0.1..0.9",
            "local.lr": "0.1..5:log",
        },
    },
    tuner="race",
)
