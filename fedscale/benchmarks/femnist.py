"""Handwritten characters with writers as clients, as in Adaptive Federated Optimization."""

from fedscale.benchmarks.definition.base import BuiltInBenchmark

BENCHMARK = BuiltInBenchmark(
    "femnist",
    {
        "data.name": "femnist",
        "data.partition": "natural",
        "regime.clients_per_round": 10,
        "backbone.name": "emnist_cnn",
        "local.lr": 0.1,
        "local.epochs": 1,
        "local.batch_size": 20,
        "rounds": 1500,
        "eval_every": 100,
    },
    about="FEMNIST, 3,597 writers, 10 per round, CNN",
    source="Reddi et al. 2021, arXiv:2003.00295",
    differences="""The data is LEAF's, with a tenth of each writer's images as the test set. The
        paper uses TensorFlow Federated's version, with 3,400 writers, and Keras's initialization,
        so its accuracies are not comparable. The hyperparameters are those that it selected.""",
    baselines=["fedavg", "fedavgm", "fedadagrad", "fedadam", "fedyogi"],
    # `server.tau` is the adaptivity τ of the server optimizer, which is Adam's ε.
    hyperparameters={
        "fedavgm": {"local.lr": 10**-1.5, "server.lr": 10**-0.5},
        "fedadagrad": {"local.lr": 10**-1.5, "server.lr": 0.1, "server.tau": 1e-2},
        "fedadam": {"local.lr": 10**-1.5, "server.lr": 10**-2.5, "server.tau": 1e-4},
        "fedyogi": {"local.lr": 10**-1.5, "server.lr": 10**-2.5, "server.tau": 1e-4},
    },
)
