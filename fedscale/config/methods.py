"""The built-in federated learning methods and their dataset and model presets ("scales").

A method sets only what defines the algorithm. A scale, such as "offline" or "paper", supplies the
dataset, the model and the remaining hyperparameters for a family of related methods.
`fedscale.preset` builds a run configuration from the scale's settings and then the method's, which
take precedence.

A run configuration has one slot for each kind of component. In `regime=Gossip()`, for example,
`regime` is the slot and `Gossip()` the component. A dotted key, such as "local.lr", changes a
single setting of the component in a slot.

This file defines the scales first, then the methods of each family, and then their descriptions.
It ends with `METHODS`, which also includes the `Algorithm` classes of fedscale/algorithms. Those
are methods written in ordinary PyTorch.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import Any

from fedscale.algorithms.runtime.base import Algorithm
from fedscale.algorithms.runtime.declarations import PROTOCOLS, protocol
from fedscale.core.introspection.classes import is_builtin_class
from fedscale.core.part import slot_base_class
from fedscale.data.base import Dirichlet, Extreme, LabelsPerClient
from fedscale.heads.base import Trained
from fedscale.heads.fedpft import FedPFT
from fedscale.heads.sums import FedCGS, Ridge
from fedscale.local.base import Train
from fedscale.local.d2 import D2
from fedscale.local.ditto import Ditto
from fedscale.local.feddyn import FedDyn
from fedscale.local.fedprox import FedProx
from fedscale.local.optimizers import SAM, SGD, Adam, Mixed
from fedscale.local.scaffold import Scaffold
from fedscale.merge.distilled import Coboosting, Dense
from fedscale.merge.fedbn import FedBN
from fedscale.merge.matched import MatchedMean
from fedscale.merge.mean import Mean
from fedscale.merge.ntk import NTK
from fedscale.merge.ot import OT
from fedscale.merge.pfpt import PFPT
from fedscale.merge.server_optimizers.fedopt import ServerAdagrad, ServerAdam, ServerSGD, ServerYogi
from fedscale.models.base import ClipB16, Pool, Prompts, Skills, VitB32
from fedscale.models.builtin.cnn import CNN
from fedscale.models.builtin.mlp import MLP
from fedscale.models.prompted.batch_pool import BatchPool
from fedscale.models.prompted.text import Aligned, Text
from fedscale.regimes.asynchronous import AsyncGossip, FedAsync, FedBuff
from fedscale.regimes.centralized import Centralized
from fedscale.regimes.gossip import Gossip
from fedscale.regimes.graphs.base import ErdosRenyi, Regular
from fedscale.regimes.graphs.directed import Exponential
from fedscale.regimes.push_sum import PushSum
from fedscale.regimes.server import Server
from fedscale.regimes.ssdfl.cycles import CSTC, PDFL, SDFL, SSDFL, STC
from fedscale.regimes.timing.devices import LogNormalDevices
from fedscale.regimes.tthf import TTHF


@dataclass(frozen=True)
class Method:
    """The components and settings that define a federated learning algorithm, such as FedAvg.

    Methods of the same family share their dataset and model presets.
    """

    family: str
    """The name of the method's family, such as "prompts", which is a key of `SCALES`."""
    parts: Mapping[str, Any]
    """The components and settings that apply at every scale, as in {"merge": OT(), "rounds": 1}."""
    at: Mapping[str, Mapping[str, Any]]
    """Further settings that apply only at one scale, as in {"offline": {"rounds": 3}}."""
    summary: str = ""
    """One-line description, as listed by `fedscale methods`."""
    paper: str = ""
    """The paper that introduced the method, or that uses it as a baseline."""
    mechanism: str = "averaging"
    """The key of `MECHANISMS` under which the method is listed."""
    sends: str = "model"
    """What a client uploads or sends to its neighbours."""

    @staticmethod
    def _from_algorithm(kind: type[Algorithm]) -> Method:
        """Return the `Method` of an `Algorithm` class, which is written in ordinary PyTorch."""
        # `fedscale.preset` calls this method for a user's class. The work is done near the end of
        # this file, because it needs the definitions of the built-in methods.
        return _method_of_algorithm(kind)


MECHANISMS = {
    "averaging": "Averaging",
    "update correction": "Update correction",
    "local loss": "Modified local loss",
    "weighting": "Selection and weighting of clients",
    "private layers": "Private layers or models",
    "prototypes": "Prototypes and feature statistics",
    "personalized aggregation": "Personalized aggregation",
    "several models": "Several server models",
    "distillation": "Distillation and server training",
    "sub-models": "Sub-models and mixed architectures",
    "meta-learning": "Meta-learning and fine-tuning",
    "clusters": "Clustered communication",
    "asynchronous": "Asynchronous and directed communication",
    "prompts": "Prompt tuning",
}
"""The titles under which the methods are listed, in order."""

PRETRAINED_SETUP: dict[str, Any] = {
    "backbone.name": "hf:facebook/dinov2-small",
    "backbone.image_size": 56,
    "data": Dirichlet(name="cifar10", clients=8, train_size=1000, test_size=300, eval_size=60),
}
"""The model and data of the `pretrained` scale: DINOv2 on a CIFAR-10 subset."""

# A run's settings are applied in three layers, of which the later ones take precedence. For the
# method dfedavgm at the scale "offline", these layers have the following local updates:
#
#     1. `SCALES["networks"]["offline"]`, for the whole family:    Train(lr=0.05, batch_size=20, …)
#     2. the method's `parts`, for all scales:                     Train(lr=0.01)
#     3. the method's `at["offline"]`, for this scale only:        Train(lr=0.03)
#
# A component keeps the settings that it does not set itself from the one that it replaces. The run
# therefore has the learning rate 0.03 and the batch size 20.
#
# The slot `backbone` holds the model, `local` the local update, `regime` the communication
# protocol, and `graph` the network of clients in a protocol without a server.
SCALES: dict[str, dict[str, dict[str, Any]]] = {
    "prompts": {
        "paper": {"data": Dirichlet(), "backbone": VitB32(), "graph": Regular()},
        "offline": {
            "backbone": Skills(),
            "prompts": Prompts(count=8),
            "data": Extreme(name="scenes", clients=8, train_size=500, test_size=250, eval_size=100),
            "local": Train(lr=0.01, prompt_lr=0.03, decay=0.9, epochs=1, batch_size=4, steps=12),
            "graph": Regular(degree=5),
            "rounds": 24,
            "eval_every": 6,
        },
        "pretrained": {
            **PRETRAINED_SETUP,
            "local": Train(lr=0.005, prompt_lr=0.01, decay=0.9, epochs=1, batch_size=2, steps=16),
            "graph": Regular(degree=5),
            "rounds": 10,
            "eval_every": 5,
        },
    },
    "cycles": {
        "paper": {
            "data": LabelsPerClient(name="fmnist", clients=30),
            "backbone": CNN(),
            "local": Train(lr=0.01, epochs=1, batch_size=64),
            "graph": ErdosRenyi(probability=0.1, resample=False, connect="bridge"),
            "regime": SDFL(tau_a=3),
            "rounds": 20,
        },
        "offline": {
            "data": LabelsPerClient(name="fashion", clients=10, train_size=1000, test_size=500),
            "backbone": CNN(channels="8-16"),
            "local": Train(lr=0.02, epochs=1, batch_size=10),
            "graph": ErdosRenyi(probability=0.3, resample=False, connect="bridge"),
            "regime": SDFL(tau_a=3),
            "rounds": 40,
            "eval_every": 2,
            "precision": "float32",
        },
    },
    "oneshot": {
        "paper": {
            "data": Dirichlet(name="cifar10", clients=10),
            "backbone": ClipB16(),
            "local": Train(lr=1e-3, batch_size=64),
        },
        "offline": {
            "backbone": Skills(),
            "prompts": Prompts(count=8),
            "data": Dirichlet(
                name="scenes", clients=8, train_size=600, test_size=250, eval_size=100
            ),
            "local": Train(lr=0.003, prompt_lr=0.02, epochs=2, batch_size=32),
            "graph": Regular(degree=4),
        },
        "pretrained": {
            **PRETRAINED_SETUP,
            "local": Train(lr=0.003, prompt_lr=0.01, epochs=5, batch_size=8),
            "graph": Regular(degree=4),
        },
    },
    "distilled": {
        # The Co-Boosting paper's setup for both methods.
        "paper": {
            "data": Dirichlet(name="cifar10", clients=10),
            "backbone": CNN(),
            "local": Train(lr=0.01, epochs=100, batch_size=128),
        },
        "offline": {
            "data": Dirichlet(
                name="fashion", clients=5, train_size=1000, test_size=500, eval_size=100
            ),
            "backbone": CNN(channels="16-32-64"),
            "local": Train(lr=0.05, prompt_lr=0, epochs=8, batch_size=64),
        },
    },
    "networks": {
        "paper": {
            "data": Dirichlet(name="cifar10", clients=100, alpha=0.3),
            "backbone": CNN(),
            "local": Train(lr=0.1, epochs=5, batch_size=50),
            "regime": Server(participation=0.1),
            "rounds": 1000,
            "eval_every": 10,
        },
        "offline": {
            "data": Dirichlet(name="fashion", clients=20, train_size=2000, test_size=500),
            "backbone": CNN(channels="8-16"),
            "local": Train(lr=0.05, epochs=1, batch_size=20),
            "graph": Regular(degree=4),
            "regime": Server(participation=0.25),
            "rounds": 30,
            "eval_every": 5,
            "precision": "float32",
        },
    },
}
"""Components and settings for each method family and scale.

`paper` uses the papers' datasets and models. `offline` runs on two CPU cores without downloads.
`pretrained` runs on two CPU cores with a downloaded model and dataset.
"""


def _method(family: str, common: Mapping[str, Any]) -> Callable[..., Method]:
    """Return a constructor for the methods of a `family`, with the default settings `common`.

    The constructor's keyword arguments become the method's `parts`, except for `offline` and
    `pretrained`, which become its `at`. For example, `make(merge=OT(), offline={"rounds": 3})`
    gives a method that always aggregates with `OT()`, and runs 3 rounds at the scale "offline".
    """

    def make(**given: Any) -> Method:
        at = {"offline": given.pop("offline", {}), "pretrained": given.pop("pretrained", {})}
        return Method(family, {**common, **given}, at)

    return make


# Each family has one constructor from `_method`, and `partial` derives others with further default
# arguments. An argument of the same name replaces such a default as a whole. This also holds for
# the dicts `offline` and `pretrained`, which are never merged with their defaults.
#
# The slot `head` holds the classifier, and the slot `merge` holds the aggregation rule.

# The family "prompts" tunes prompts on a frozen model, by default without a server.
gossip = _method("prompts", {"regime": Gossip(), "head": Trained()})
_with_server = partial(gossip, regime=Server())  # The server replaces the gossip protocol.

# `with_adam` builds methods that gossip and train with Adam. Each chooses its own aggregation rule.
CARRY_MOMENTS = {"optimizer": Adam(carry=True)}  # Adam keeps its state between rounds.
with_adam = partial(gossip, optimizer=Adam(), offline=CARRY_MOMENTS, pretrained=CARRY_MOMENTS)

# `with_mean` builds methods that gossip and average. The three constructors after it do the same,
# and each adds its own variant of SGD with suitable learning rates.
with_mean = partial(gossip, merge=Mean())
# In `Train`, `lr` is the learning rate of the head and `prompt_lr` that of the prompts. Compared
# with the scale "offline", the pretrained model needs about 1/10 of the former, and 1/100 or less
# of the latter.
with_momentum = partial(
    with_mean,
    optimizer=SGD(momentum=0.99),
    offline={"local": Train(lr=0.01, prompt_lr=3.0)},
    pretrained={"local": Train(lr=0.0005, prompt_lr=0.003)},
)
with_sam = partial(
    with_mean,
    optimizer=SAM(rho=0.01),
    offline={"local": Train(lr=0.01, prompt_lr=10.0)},
    pretrained={"local": Train(lr=0.003, prompt_lr=0.03)},
)
with_one_epoch = partial(
    with_mean,
    optimizer=SGD(),
    local=Train(epochs=1),
    offline={"local": Train(lr=0.03, prompt_lr=10.0)},
    pretrained={"local": Train(lr=0.003, prompt_lr=0.03)},
)
POOL = Pool(pool=20, count=10)  # a pool of 20 prompts, of which each input selects 10
PFPT_PROMPT_LR = {"local": Train(prompt_lr=1e-4)}
"""PFPT merges only similar prompts. At higher learning rates their number can quadruple per round.
"""
SHORT_PFPT = {"merge": PFPT(loops=10, limit=160)}
"""Fewer iterations of the aggregation, for a CPU. The limit allows for 8 clients × 20 prompts."""

_PROMPT_METHODS = {
    # D-FROST and its baselines: prompt tuning (pt) or a prompt pool (pp)
    "dfrost": with_adam(merge=OT()),
    "dfrost_matched": with_adam(merge=MatchedMean()),
    "davg_adam_pt": with_adam(merge=Mean()),
    "dfedavgm_pt": with_momentum(),
    "dfedsam_pt": with_sam(),
    "dpsgd_pt": with_one_epoch(),
    "dfrost_pp": with_adam(merge=OT(), prompts=POOL),
    "davg_adam_pp": with_adam(merge=Mean(), prompts=POOL),
    "dfedavgm_pp": with_momentum(prompts=POOL),
    "dfedsam_pp": with_sam(prompts=POOL),
    "dpsgd_pp": with_one_epoch(prompts=POOL),
    # PFPT, with gossip (dec) or with a server
    "pfpt_dec": gossip(
        optimizer=Adam(),
        merge=PFPT(),
        offline=PFPT_PROMPT_LR | {"rounds": 3, "eval_every": 1},
        pretrained=PFPT_PROMPT_LR,
    ),
    "pfpt": _with_server(
        optimizer=Adam(),
        merge=PFPT(),
        offline=PFPT_PROMPT_LR,
        pretrained=PFPT_PROMPT_LR,
    ),
    "pfpt_pp": _with_server(
        optimizer=Adam(),
        merge=PFPT(limit=2000),
        prompts=BatchPool(pool=20, count=10),
        offline=SHORT_PFPT,
        pretrained=SHORT_PFPT,
    ),
}

# The family "cycles" has SSD-FL and related protocols, which group the clients into clusters.
cycles = _method("cycles", {"optimizer": Mixed(), "merge": Mean(), "head": Trained()})

_CYCLE_METHODS = {
    "ssdfl": cycles(regime=SSDFL()),
    "sdfl": cycles(regime=SDFL()),
    "pdfl": cycles(regime=PDFL()),
    "stc": cycles(regime=STC()),
    "cstc": cycles(regime=CSTC()),
    "tthf": cycles(regime=TTHF()),
}

# The family "oneshot" adapts a frozen model with a server, by default in one round.
one_shot = _method("oneshot", {"rounds": 1, "merge": Mean(), "regime": Server()})
# Methods built with `prompt_server` are not one-shot methods, but run for 10 rounds. They belong to
# this family only because they use its datasets and models.
prompt_server = partial(
    one_shot, rounds=10, eval_every=5, offline={"local": Train(lr=0.02, prompt_lr=0, epochs=1)}
)
# Methods built with `training_free` have no prompts, and fit only the head to the frozen features.
training_free = partial(one_shot, prompts=Prompts(count=0), regime=Server(average="uniform"))
STRONG_RIDGE = {"head.lam": 1e3}
"""Stronger ridge regularization, for 384 features with only 1,000 training images."""
LOW_PROMPT_LR = {"local.prompt_lr": 0.001}
LOWER_PROMPT_LR = {"local.prompt_lr": 0.0003}
"""Low learning rates keep prompts similar, so clients' statistics fit the averaged prompts."""

_ONE_SHOT_METHODS = {
    # FedOPAL and its baselines, in one round
    "fedopal": one_shot(
        local=FedProx(mu=0.1, on="prompts"),
        regime=Server(average="uniform"),
        head=Ridge(),
        offline=LOW_PROMPT_LR,
        pretrained=STRONG_RIDGE | LOWER_PROMPT_LR,
    ),
    "fedopal_restat": one_shot(
        local=FedProx(mu=0.1, on="prompts"),
        regime=Server(average="uniform", restat=True),
        head=Ridge(),
        offline=LOW_PROMPT_LR,
        pretrained=STRONG_RIDGE | LOW_PROMPT_LR,
    ),
    "fedopal_gossip": one_shot(
        rounds=12,
        local=FedProx(mu=0.1, on="prompts"),
        regime=Gossip(train_rounds=1),
        head=Ridge(),
        offline=LOW_PROMPT_LR,
        pretrained=STRONG_RIDGE | LOWER_PROMPT_LR,
    ),
    "afl": training_free(head=Ridge(), pretrained=STRONG_RIDGE),
    "fedcgs": training_free(head=FedCGS(lam=1e-3), pretrained={"head.lam": 3.0}),
    "fedpft": training_free(head=FedPFT()),
    "fedavg_oneshot": one_shot(),
    "local": one_shot(regime=Server(average="none")),
    # Multi-round prompt tuning with a server
    "fedprompt": prompt_server(merge=Mean(head="local"), offline={"local": Train(epochs=1)}),
    "promptfl": prompt_server(prompts=Text(count=16)),
    "fedotp": prompt_server(prompts=Aligned(count=16)),
}

# The family "distilled" distils the clients' full models into one, in a single round.
distilled = _method("distilled", {"rounds": 1, "optimizer": SGD(momentum=0.9), "regime": Server()})

SHORT_DISTILLATION: dict[str, Any] = {
    "epochs": 20,
    "generator_steps": 10,
    "generator_width": 16,
    "student_steps": 20,
}
"""Settings of the aggregation rule that shorten the distillation for a CPU."""


def _distilled(kind: type[Dense | Coboosting]) -> Method:
    """Return the method with the aggregation rule `kind`, which is shortened at scale `offline`."""
    return distilled(merge=kind(epochs=200), offline={"merge": kind(**SHORT_DISTILLATION)})


_DISTILLED_METHODS = {
    "dense": _distilled(Dense),
    "coboosting": _distilled(Coboosting),
}

# The family "networks" trains full models for many rounds. Methods built with `sampling` have a
# server that weights the sampled clients equally, and those built with `mixing` use gossip.
full_model = _method("networks", {"optimizer": SGD(), "merge": Mean(), "head": Trained()})
sampling = partial(full_model, regime=Server(average="uniform"))
mixing = partial(full_model, regime=Gossip())

_NETWORK_METHODS = {
    # Client sampling on a server
    "fedavg": full_model(regime=Server()),
    "fedprox": full_model(regime=Server(), local=FedProx(mu=0.01)),
    # The slot `server` holds the server optimizer.
    "fedavgm": full_model(regime=Server(), server=ServerSGD(momentum=0.9)),
    "fedadam": full_model(regime=Server(), server=ServerAdam()),
    "fedyogi": full_model(regime=Server(), server=ServerYogi()),
    "fedadagrad": full_model(regime=Server(), server=ServerAdagrad()),
    # Further methods with a server, and centralized training
    "fedbn": full_model(regime=Server(), merge=FedBN(), backbone=MLP(batch_norm=True)),
    "scaffold": sampling(local=Scaffold()),
    "feddyn": sampling(local=FedDyn(alpha=0.1)),
    "ditto": sampling(local=Ditto(lam=0.1)),
    "centralized": full_model(regime=Centralized(), optimizer=SGD(carry=True)),
    # Gossip
    "dpsgd": mixing(),
    "dfedavgm": mixing(
        optimizer=SGD(momentum=0.9), local=Train(lr=0.01), offline={"local": Train(lr=0.03)}
    ),
    "tracking": mixing(local=Scaffold()),
    "d2": mixing(
        local=D2(), regime=Gossip(lazy=True, participation=1), graph=Regular(resample=False)
    ),
    "ntkdfl": mixing(backbone=MLP(), merge=NTK()),
    # Asynchronous and directed protocols
    "fedasync": full_model(regime=FedAsync(), devices=LogNormalDevices()),
    "fedbuff": full_model(regime=FedBuff(), devices=LogNormalDevices()),
    "adpsgd": full_model(regime=AsyncGossip(), devices=LogNormalDevices()),
    "sgp": full_model(regime=PushSum(), graph=Exponential()),
}

_DEFINITIONS = {
    **_PROMPT_METHODS,
    **_CYCLE_METHODS,
    **_ONE_SHOT_METHODS,
    **_DISTILLED_METHODS,
    **_NETWORK_METHODS,
}

# The definitions above contain everything that affects training. The next two tables only describe
# the methods for the command `fedscale methods`, and `_with_description` copies their entries into
# each `Method`.
#
# This table maps each paper to the one-line summaries of its methods; "" means no paper.
_SUMMARIES_BY_PAPER = {
    "D-FROST, arXiv:2609.01802": {
        "dfrost": "Decentralized prompt tuning with optimal-transport aggregation",
        "dfrost_matched": "Our variant of dfrost, not the paper's: matches prompts one to one",
        "davg_adam_pt": "Decentralized prompt tuning with Adam and plain averaging",
        "dfedavgm_pt": "Decentralized prompt tuning with momentum SGD and averaging",
        "dfedsam_pt": "Decentralized prompt tuning with sharpness-aware minimization",
        "dpsgd_pt": "Decentralized prompt tuning with one SGD epoch per round",
        "dfrost_pp": "dfrost with a prompt pool",
        "davg_adam_pp": "davg_adam_pt with a prompt pool",
        "dfedavgm_pp": "dfedavgm_pt with a prompt pool",
        "dfedsam_pp": "dfedsam_pt with a prompt pool",
        "dpsgd_pp": "dpsgd_pt with a prompt pool",
    },
    "Weng et al. 2024, arXiv:2502.19752": {
        "pfpt_pp": "Probabilistic aggregation of the prompts that clients select from a pool",
        "pfpt": "Probabilistic prompt aggregation on a server, without prompt selection",
        "pfpt_dec": "Probabilistic prompt aggregation among graph neighbours",
    },
    "SSD-FL, arXiv:2606.06687": {
        "ssdfl": "Serverless training within clusters, then mixing across them",
        "sdfl": "Decentralized training with all clients in one cluster",
        "pdfl": "Isolated local training with periodic mixing",
        "stc": "One cluster with randomly available links",
        "cstc": "Random clusters with randomly available links",
    },
    "Lin et al. 2021, arXiv:2103.10481": {
        "tthf": "Gossip within clusters, with periodic server aggregation"
    },
    "FedOPAL, arXiv:2607.08368": {
        "fedopal": "One-shot proximal prompt tuning with a closed-form classifier",
        "fedopal_restat": "Variant of fedopal that recomputes statistics after averaging",
        "fedopal_gossip": "Variant of fedopal that uses gossip instead of a server",
    },
    "He et al. 2025, arXiv:2405.16240": {"afl": "One-shot ridge regression on frozen features"},
    "Guan et al. 2025, arXiv:2503.06962": {
        "fedcgs": "One-shot Gaussian classifier from feature statistics"
    },
    "Beitollahi et al. 2024, arXiv:2402.01862": {
        "fedpft": "One-shot classifier trained on samples from clients' Gaussian mixtures"
    },
    "": {
        "local": "Local training only, without communication",
        "centralized": "One model trained on the pooled data of all clients",
    },
    "Zhao et al. 2022, arXiv:2208.12268": {"fedprompt": "Averaged prompts with personalized heads"},
    "Guo et al. 2022, arXiv:2208.11625": {"promptfl": "Averaged prompts for a text encoder"},
    "Li et al. 2024, arXiv:2403.00041": {
        "fedotp": "Global and personalized text prompts, aligned by optimal transport"
    },
    "Zhang et al. 2022, arXiv:2112.12371": {"dense": "One-shot data-free distillation"},
    "Dai et al. 2024, arXiv:2402.15070": {
        "coboosting": "One-shot distillation with hard samples and learned ensemble weights"
    },
    "McMahan et al. 2017, arXiv:1602.05629": {
        "fedavg": "Local SGD with weighted averaging on a server",
        "fedavg_oneshot": "One round of averaging prompts and heads",
    },
    "Li et al. 2020, arXiv:1812.06127": {"fedprox": "FedAvg with a proximal term"},
    "Hsu et al. 2019": {"fedavgm": "FedAvg with server momentum"},
    "Reddi et al. 2021, arXiv:2003.00295": {
        "fedadam": "FedAvg with Adam on the server",
        "fedyogi": "FedAvg with Yogi on the server",
        "fedadagrad": "FedAvg with Adagrad on the server",
    },
    "Li et al. 2021, arXiv:2102.07623": {"fedbn": "FedAvg with personalized BatchNorm layers"},
    "Karimireddy et al. 2020, arXiv:1910.06378": {
        "scaffold": "Control variates against client drift"
    },
    "Acar et al. 2021, arXiv:2111.04263": {"feddyn": "Dynamic regularization against client drift"},
    "Li et al. 2021, arXiv:2012.04221": {"ditto": "Personalized models tied to a global model"},
    "Lian et al. 2017, arXiv:1705.09056": {"dpsgd": "Decentralized SGD with gossip averaging"},
    "Sun et al. 2021, arXiv:2104.11375": {"dfedavgm": "Decentralized FedAvg with momentum"},
    "Nedić et al. 2017, arXiv:1607.03218": {"tracking": "Decentralized gradient tracking"},
    "Tang et al. 2018, arXiv:1803.07068": {"d2": "Decentralized SGD corrected for non-IID data"},
    "Xie et al. 2019, arXiv:1903.03934": {"fedasync": "Asynchronous mixing of each client model"},
    "Nguyen et al. 2022, arXiv:2106.06639": {"fedbuff": "Buffered asynchronous aggregation"},
    "Lian et al. 2018, arXiv:1710.06952": {"adpsgd": "Asynchronous gossip between pairs"},
    "Assran et al. 2019, arXiv:1811.10792": {"sgp": "Push-sum gossip on directed graphs"},
    "Thompson et al. 2025, arXiv:2410.01922": {
        "ntkdfl": "Decentralized neural tangent kernel updates"
    },
}


# This table maps (mechanism, what clients send) to method names, separated by spaces. A method that
# is not listed has ("averaging", "model"), or ("prompts", "prompts, head") if it belongs to the
# family "prompts" or "oneshot".
_NAMES_BY_MECHANISM = {
    ("averaging", "training data"): "centralized",
    ("update correction", "model, control variate"): "scaffold tracking",
    ("update correction", "model"): "d2",
    ("update correction", "model, Jacobians, labels"): "ntkdfl",
    ("local loss", "model"): "fedprox feddyn",
    ("private layers", "shared layers"): "fedbn",
    ("private layers", "global model"): "ditto",
    ("prototypes", "feature statistics"): "afl fedcgs",
    ("prototypes", "Gaussian mixtures"): "fedpft",
    ("prototypes", "prompts, feature statistics"): "fedopal fedopal_restat fedopal_gossip",
    ("distillation", "model"): "dense coboosting",
    ("clusters", "model"): "ssdfl sdfl pdfl stc cstc tthf",
    ("asynchronous", "model"): "fedasync fedbuff adpsgd",
    ("asynchronous", "model, push-sum weight"): "sgp",
    ("prompts", "prompts"): "fedprompt promptfl",
    ("prompts", "global prompt"): "fedotp",
    ("prompts", "nothing"): "local",
}


def _with_description(name: str, method: Method) -> Method:
    """Add a method's mechanism, uploads, summary and paper from the two tables above."""
    # The other families keep the defaults of `Method`, which are "averaging" and "model".
    if method.family in ("prompts", "oneshot"):
        method = replace(method, mechanism="prompts", sends="prompts, head")
    for (mechanism, sends), names in _NAMES_BY_MECHANISM.items():
        if name in names.split():
            method = replace(method, mechanism=mechanism, sends=sends)
    for paper, summaries in _SUMMARIES_BY_PAPER.items():
        if name in summaries:
            return replace(method, summary=summaries[name], paper=paper)
    return method


# The rest of this file builds the `Method` of an `Algorithm` class. Such a class may have the
# attribute `preset`, a dict of its default settings, such as {"data.clients": 20}.


def _with_components(preset: Mapping[str, Any], base: Method) -> dict[str, Any]:
    """Return an algorithm's `preset` with its data, graph and server settings inside components.

    For example, {"data.clients": 20} becomes {"data": Dirichlet(clients=20)}. This keeps the 20
    clients if a user then selects another class with `data.partition=iid`. The reason is that
    `fedscale.preset` drops the preset's dotted keys for a component that the user replaces, whereas
    the component itself passes its settings on to its replacement.

    `base` is the built-in method from which the algorithm starts, such as fedavg.
    """
    settings = dict(preset)
    base_parts = {**SCALES[base.family]["offline"], **base.parts}  # the base's components, by slot
    # A protocol lists the slots that it does not need. For example, a server needs no "graph".
    unused_slots = base_parts["regime"].unused_slots(base_parts)
    for kind in (Dirichlet, Regular, Server):
        slot = kind.slot  # "data", "graph" or "regime"
        names = _movable_settings(preset, kind)
        if not names:
            continue
        if slot in preset:  # The preset already has a whole component for this slot.
            continue
        if slot in unused_slots:
            continue
        # The new component must not change the class in the slot, such as `Gossip` to `Server`.
        if type(base_parts[slot]) is kind:
            moved = {name: settings.pop(f"{slot}.{name}") for name in names}
            settings[slot] = kind(**moved)
    return settings


def _movable_settings(preset: Mapping[str, Any], kind: type[Any]) -> list[str]:
    """Return the names of the dotted settings in `preset` that a new `kind` component should hold.

    For {"data.clients": 20, "data.alpha": 0.5} and `Dirichlet`, these are "clients" and "alpha".
    """
    slot = kind.slot
    # `kind.selector` names the setting that chooses the class in a slot, as in "data.partition".
    preset_chooses_class = f"{slot}.{kind.selector}" in preset
    candidates = kind.model_fields
    if preset_chooses_class:
        # With {"data.partition": "iid"}, the preset itself will replace the `Dirichlet` component.
        # The replacement inherits only the settings of their common base class, `Data`, such as
        # `clients`. Any other setting would be lost in the component, so it stays a dotted key.
        candidates = slot_base_class(kind).model_fields
    return [name for name in candidates if f"{slot}.{name}" in preset]


def _method_of_algorithm(kind: type[Algorithm]) -> Method:
    """Build the `Method` of an `Algorithm` class from the built-in method of the same protocol."""
    # `protocol` returns the communication protocol that the class declares, or "" if it declares
    # none. `PROTOCOLS` maps "server" to fedavg and "gossip" to dpsgd, for example.
    base_name = PROTOCOLS[protocol(kind) or "server"]
    base = _DEFINITIONS[base_name]
    settings = _with_components(getattr(kind, "preset", {}), base)
    # The preset applies at every scale of the base's family, which is always "networks". It goes
    # into `at`, the last layer of settings, so that its components inherit from those in `parts`.
    settings_by_scale = dict.fromkeys(SCALES["networks"], settings)
    parts = base.parts
    # The slot `algorithm` holds an instance of the class. For a user's class, `fedscale.preset`
    # fills that slot itself.
    if is_builtin_class(kind):
        parts = {**base.parts, "algorithm": kind()}
    return replace(
        base,
        parts=parts,
        at=settings_by_scale,
        summary=(kind.__doc__ or "").partition("\n")[0].removesuffix("."),
        paper=kind.paper,
        mechanism=kind.mechanism,
        sends=kind.sends,
    )


class _LazyMethod(Method):
    """A method of fedscale/algorithms whose file is imported only when a field is first read.

    Those files import PyTorch, which is slow.
    """

    _name: str

    def __init__(self, name: str) -> None:
        # `Method` is a frozen dataclass, so ordinary assignments would raise an error.
        vars(self).update(family="networks", _name=name)

    @cached_property
    def _imported_method(self) -> Method:
        # `Algorithm._import` imports the file with this name, and returns the class in it.
        return Method._from_algorithm(Algorithm._import(self._name))

    def __getattribute__(self, name: str) -> Any:
        # Python calls this method for every attribute that is read. The usual `__getattr__` would
        # not do, because it is called only for missing attributes, and fields such as `summary` are
        # never missing: they have a default on the class `Method`.
        is_field = name in Method.__dataclass_fields__
        if is_field and name != "family":  # The family is known without the import.
            return getattr(self._imported_method, name)
        return super().__getattribute__(name)


METHODS = {name: _with_description(name, method) for name, method in _DEFINITIONS.items()}
"""All built-in methods, by name."""
# `_lazy_names` lists the files of fedscale/algorithms without importing them.
METHODS |= {name: _LazyMethod(name) for name in Algorithm._lazy_names() if name not in METHODS}
