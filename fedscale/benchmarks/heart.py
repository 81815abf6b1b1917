"""Heart disease in four hospitals, as in FLamby."""

from fedscale.benchmarks.definition.base import BuiltInBenchmark

BENCHMARK = BuiltInBenchmark(
    "heart",
    {
        "data.name": "heart",
        "data.partition": "natural",
        "backbone.name": "linear",
        "local.lr": 0.0005,
        "local.batch_size": 4,
        "local.epochs": 100,  # enough for every hospital to take all its steps
        "local.steps": 100,
        "rounds": 15,
        "eval_every": 1,
    },
    about="UCI Heart Disease, 4 hospitals, logistic regression",
    source="FLamby, Ogier du Terrail et al. 2022, arXiv:2210.04620",
    differences="""The model has two logits instead of one. Their difference changes twice as fast,
        so the learning rates are half of FLamby's. The published results are for the pooled test
        set, like accuracy here. FLamby's figure shows the mean over the hospitals instead: 68.5
        for FedAvg and 72.6 for FedAdam.""",
    published={"fedavg": "74.8 ± 2.7", "fedadam": "77.9 ± 1.5"},
    baselines=["fedavg", "fedadam"],
    hyperparameters={
        "fedadam": {
            "local.lr": 0.005,
            "server.lr": 0.005,
            "server.beta2": 0.999,
            "server.tau": 1e-8,
        }
    },
)
