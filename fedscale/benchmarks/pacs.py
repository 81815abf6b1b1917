"""Feature shift with one client per domain of PACS, trained as in FedBN."""

from fedscale.benchmarks.definition.base import BuiltInBenchmark

BENCHMARK = BuiltInBenchmark(
    "pacs",
    {
        "data.name": "pacs",
        "data.partition": "natural",
        "data.image_size": 224,
        "backbone.name": "timm:resnet18.tv_in1k",
        "local.lr": 0.01,
        "local.epochs": 1,
        "local.batch_size": 32,
        "local.random_flip": True,
        "rounds": 50,
        "eval_every": 5,
    },
    objective="accuracy_own_mean",  # Each client is tested on its own domain.
    about="PACS, one client per domain, pretrained ResNet-18",
    source="the training settings of FedBN, Li et al. 2021, arXiv:2102.07623",
    differences="""FedBN does not use PACS. On Office-Caltech, it trains AlexNet from scratch for
        300 rounds, with equally large clients and random rotations. Here, a fifth of each domain
        is the test set.""",
    baselines=["fedavg", "fedprox", "fedbn"],
)
