"""CIFAR-100 on many small clients, as in Adaptive Federated Optimization."""

from fedscale.benchmarks.definition.base import BuiltInBenchmark

BENCHMARK = BuiltInBenchmark(
    "cifar100",
    {
        "data.name": "cifar100",
        "data.partition": "dirichlet",
        "data.alpha": 0.1,
        "data.clients": 500,
        "regime.clients_per_round": 10,
        "backbone.name": "resnet18",
        "backbone.norm": "group",
        "backbone.stem": "imagenet",
        "local.lr": 0.1,
        "local.epochs": 1,
        "local.batch_size": 20,
        "local.random_crop": 4,
        "local.random_flip": True,
        "optimizer.weight_decay": 2e-4,  # the gradient of Keras's L2 penalty of 1e-4
        "rounds": 4000,
        "eval_every": 100,
    },
    about="CIFAR-100, 500 clients, 10 per round, ResNet-18 with GroupNorm",
    source="Reddi et al. 2021, arXiv:2003.00295",
    differences="""The paper uses TensorFlow Federated's partition, crops of 24 × 24 pixels and
        pre-activation blocks, so its accuracies are not comparable. The hyperparameters are those
        that it selected, except that FedAvg lacks its tuned server learning rate, while its rivals
        keep theirs. Run FedAvg with server.name=sgd server.lr=3.16 to compare them as the paper
        does.""",
    baselines=["fedavg", "fedavgm", "fedadagrad", "fedadam", "fedyogi"],
    # `server.tau` is the adaptivity τ of the server optimizer, which is Adam's ε.
    hyperparameters={
        "fedavgm": {"local.lr": 10**-1.5, "server.lr": 1.0},
        "fedadagrad": {"server.lr": 0.1, "server.tau": 1e-2},
        "fedadam": {"local.lr": 10**-1.5, "server.lr": 1.0, "server.tau": 0.1},
        "fedyogi": {"local.lr": 10**-1.5, "server.lr": 1.0, "server.tau": 0.1},
    },
)
