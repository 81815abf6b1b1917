"""Fashion-MNIST with label skew, as in NIID-Bench."""

from fedscale.benchmarks.definition.base import BuiltInBenchmark

BENCHMARK = BuiltInBenchmark(
    "niid-fmnist",
    {
        "data.name": "fmnist",
        "data.partition": "dirichlet_per_class",
        "data.alpha": 0.5,
        "data.min_size": 10,
        "data.clients": 10,
        "backbone.name": "lenet",
        "local.lr": 0.01,
        "local.epochs": 10,
        "local.batch_size": 64,
        "optimizer.momentum": 0.9,
        "optimizer.weight_decay": 1e-5,
        "rounds": 50,
        "eval_every": 5,
    },
    about="Fashion-MNIST, 10 clients, Dirichlet 0.5, LeNet",
    source="Li et al. 2022, arXiv:2102.02079; results of Flower's baselines/niid_bench",
    differences="""Pixels range from -1 to 1 instead of 0 to 1. Flower tunes FedProx's μ. Another
        version of Flower's README reports the best round instead of the last, with deviations:
        FedAvg has 88.09 ± 0.29 on Fashion-MNIST and 62.47 ± 0.43 on CIFAR-10.""",
    published={"fedavg": 88.4, "scaffold": 88.4, "fedprox": 88.6, "fednova": 88.1},
    baselines=["fedavg", "scaffold", "fedprox", "fednova"],
)
