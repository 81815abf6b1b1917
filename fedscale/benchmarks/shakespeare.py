"""Next-character prediction with roles as clients, as in LEAF."""

from fedscale.benchmarks.definition.base import BuiltInBenchmark

BENCHMARK = BuiltInBenchmark(
    "shakespeare",
    {
        "data.name": "leaf_shakespeare",
        "data.partition": "natural",
        "regime.clients_per_round": 10,
        "backbone.name": "leaf_lstm",
        "local.lr": 0.8,
        "local.epochs": 1,
        "local.batch_size": 10,
        "rounds": 80,
        "eval_every": 10,
    },
    about="Shakespeare, roles as clients, 10 per round, character LSTM",
    source="LEAF, Caldas et al. 2018, arXiv:1812.01097",
    differences="""LEAF's experiment uses 5 % of the data. It trains on a window at every position
        and scores only the next character. Here, windows do not overlap and every character is
        scored, so an epoch has 80 times fewer steps and the accuracies are not comparable.
        The 80 rounds are LEAF's nonetheless, and leave the model undertrained: Reddi et al. 2021
        train on such windows for 1,200 rounds (rounds=1200). LEAF holds out 10 % of the samples
        and drops roles with fewer than 64.""",
    baselines=["fedavg", "fedprox"],
)
