"""CIFAR-10 on a ring that mixes after every mini-batch, as in Quasi-Global Momentum."""

from fedscale.benchmarks.definition.base import BuiltInBenchmark

BENCHMARK = BuiltInBenchmark(
    "ring-cifar10",
    {
        "data.name": "cifar10",
        "data.partition": "dirichlet_per_class",
        "data.alpha": 1.0,
        "data.min_size": 32,
        "data.clients": 16,
        "regime.name": "gossip",
        "regime.mix_after": "batch",
        "graph.name": "ring",
        "graph.resample": False,
        "backbone.name": "resnet20",
        "backbone.norm": "group",
        "local.lr": 0.1,
        "local.batch_size": 32,
        "local.steps": 98,  # A round draws as many samples as the dataset has.
        "local.warmup_rounds": 5,
        "local.lr_schedule": "cosine",
        "local.random_crop": 4,
        "local.random_flip": True,
        "optimizer.weight_decay": 1e-4,
        "rounds": 300,
        "eval_every": 20,
    },
    about="CIFAR-10, ring of 16, Dirichlet 1, ResNet-20 with GroupNorm",
    source="Lin et al. 2021, arXiv:2102.04761",
    differences="""The authors' code scales the learning rate up, divides it by 10 after 50 % and
        75 % of the epochs, and uses Nesterov momentum. Its DSGD with momentum is dfedavgm here.
        It draws the partition within groups of at most 10 clients, and then makes all clients
        equally large. Every method starts at a learning rate of 0.1 here, so tune it: RelaySGD's
        authors use 0.5 with momentum and 2.0 without, on VGG-11.""",
    baselines=["dpsgd", "dfedavgm", "qg_dsgdm", "decentlam", "relaysgd"],
)
