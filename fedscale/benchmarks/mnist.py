"""MNIST as in the paper that introduced FedAvg."""

from fedscale.benchmarks.definition.base import BuiltInBenchmark

BENCHMARK = BuiltInBenchmark(
    "mnist",
    {
        "data.name": "mnist",
        "data.partition": "iid",
        "data.clients": 100,
        "regime.participation": 0.1,
        "backbone.name": "2nn",
        "local.lr": 0.1,
        "local.epochs": 1,
        "local.batch_size": 10,
        "rounds": 200,
        "eval_every": 1,
    },
    about="MNIST, 100 IID clients, 10 per round, 2NN",
    source="McMahan et al. 2017, arXiv:1602.05629",
    differences="""The paper tunes the learning rate and trains until a target accuracy. For its
        non-IID split, set data.partition=labels_per_client data.labels_per_client=2 and more
        rounds; for its CNN, set backbone.name=fedavg_cnn.""",
    published={"fedavg": "97 % after 87 rounds (Table 1, as a reproduction quotes it)"},
    baselines=["fedavg"],
)
