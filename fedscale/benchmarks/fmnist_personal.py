"""A leaderboard of personalized methods that runs on a CPU."""

from fedscale.benchmarks._base import Benchmark

BENCHMARK = Benchmark(
    "fmnist-personal",
    {
        "data.name": "fmnist",
        "data.partition": "dirichlet",
        "data.alpha": 0.1,
        "data.min_size": 40,
        "data.clients": 20,
        "data.local_test": 0.25,
        "backbone.name": "mlp",
        "backbone.width": 32,
        "local.lr": 0.1,
        "local.epochs": 1,
        "local.batch_size": 64,  # The rate is constant, because fine-tuning uses the last round's.
        "rounds": 12,
        "eval_every": 4,
    },
    about="Fashion-MNIST, 20 clients with own test sets, Dirichlet 0.1, MLP",
    baselines=[
        *("local_only", "fedavg", "fedavg_ft", "ditto", "fedper", "lg_fedavg"),
        *("fedrep", "fedbabu", "fedrod", "apfl"),
    ],
    ranges={"local.lr": "0.01..1:log"},
)
