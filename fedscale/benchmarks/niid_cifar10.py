"""CIFAR-10 with label skew, as in NIID-Bench."""

from fedscale.benchmarks.definition.base import BuiltInBenchmark
from fedscale.benchmarks.niid_fmnist import BENCHMARK as FMNIST

BENCHMARK = BuiltInBenchmark(
    "niid-cifar10",
    {**FMNIST.settings, "data.name": "cifar10", "local.random_crop": 4, "local.random_flip": True},
    about="CIFAR-10, 10 clients, Dirichlet 0.5, LeNet",
    source=FMNIST.source,
    differences=f"""{FMNIST.differences} NIID-Bench's own README reports higher scores than Flower:
        68.2 for FedAvg and 69.8 for SCAFFOLD. Both of their programs apply SCAFFOLD's correction
        after the momentum step, whereas fedscale corrects the gradient before it.""",
    published={"fedavg": 63.4, "scaffold": 68.0, "fedprox": 65.6, "fednova": 65.0},
    baselines=FMNIST.baselines,
)
