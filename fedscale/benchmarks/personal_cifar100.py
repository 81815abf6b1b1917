"""CIFAR-100 with a test set per client, as in PFLlib's leaderboard."""

from fedscale.benchmarks.definition.base import BuiltInBenchmark

BENCHMARK = BuiltInBenchmark(
    "personal-cifar100",
    {
        "data.name": "cifar100",
        "data.partition": "dirichlet_per_class",
        "data.alpha": 0.1,
        "data.min_size": 40,
        "data.clients": 20,
        "data.local_test": 0.25,
        "backbone.name": "fedavg_cnn",
        "backbone.padding": False,
        "local.lr": 0.005,
        "local.epochs": 1,
        "local.batch_size": 10,
        "rounds": 2000,
        "eval_every": 20,
    },
    about="CIFAR-100, 20 clients with own test sets, Dirichlet 0.1, CNN",
    source="PFLlib, Zhang et al. 2025, arXiv:2312.04992",
    differences="""PFLlib divides all 60,000 images among the clients instead of the 50,000 training
        images, drops each epoch's last incomplete batch, weights the clients by their test samples,
        and reports the best round.""",
    published={
        "fedavg": 31.89,
        "fedprox": 31.99,
        "per_fedavg": 44.28,
        "fedfomo": 45.39,
        "apfl": 46.74,
        "pfedme": 47.34,
        "fedamp": 47.69,
        "fedper": 49.63,
        "fedrod": 50.94,
        "fedrep": 52.39,
        "fedproto": 52.70,
        "ditto": 52.87,
        "fedbabu": 55.02,
        "fedala": 55.92,
    },
    baselines=["local_only", "fedavg", "ditto", "fedper", "fedrep", "fedbabu", "fedala"],
    hyperparameters={"fedbabu": {"algorithm.finetune_epochs": 10}},
)
