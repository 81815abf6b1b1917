"""A leaderboard of personalized methods for a CPU, which all weight clients alike."""

from fedscale.benchmarks.definition.base import BuiltInBenchmark

BENCHMARK = BuiltInBenchmark(
    "fmnist-personal-v3",
    {
        **{
            "data.name": "fmnist",
            "data.scale": "center",
            "data.partition": "dirichlet",
            "data.alpha": 0.5,
            "data.min_size": 100,
            "data.clients": 100,
            "data.local_test": 0.85,  # A client keeps about 90 of its 600 images for training.
            "backbone.name": "mlp",
            "backbone.width": 32,
            "local.lr": 0.1,
            "local.epochs": 1,
            "local.batch_size": 16,
            "local.lr_schedule": "cosine",
            "rounds": 40,
            "eval_every": 20,
        },
        "regime.average": "uniform",
    },
    about="Fashion-MNIST, 100 clients with 90 training images each, Dirichlet 0.5, MLP",
    baselines=[
        *("fedavg", "local_only", "fedavg_ft", "ditto", "fedper", "lg_fedavg"),
        *("fedbabu", "fedrod"),
    ],
    hyperparameters={name: {"algorithm.finetune_lr": 0.01} for name in ("fedavg_ft", "fedbabu")},
    ranges={
        **{
            "local.lr": "0.01..0.8:log",
            "optimizer.momentum": "0..0.95",
            "algorithm.finetune_lr": "0.001..0.1:log",
            "algorithm.finetune_epochs": "1..20:log",
            "fedbabu": {"local.lr": "0.03..3:log"},  # The fixed head needs higher rates.
        },
        "local.lr": "0.1..5:log",  # In a race, this range bounds the effective rate.
        "optimizer.momentum": "0..0.98",
        "fedbabu": {"local.lr": "0.3..12:log"},
        "centralized": {"local.lr": "0.005..0.5:log"},
    },
    tuner="race",
)
