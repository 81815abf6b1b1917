"""Every method as a value: what its paper decides, by slots. `preset` puts it on a scale.

A part names only the settings that the method fixes; the scale of its family says the rest.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

from fedscale.data.base import Dirichlet, Extreme, LabelsPerClient
from fedscale.graphs.base import ErdosRenyi, Regular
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
from fedscale.merge.mean import Mean
from fedscale.merge.ntk import NTK
from fedscale.merge.ot import OT
from fedscale.merge.pfpt import PFPT
from fedscale.models.base import CNN, ClipB16, Pool, Prompts, Skills, VitB32
from fedscale.models.full.mlp import MLP
from fedscale.models.prompted.text import Aligned, Text
from fedscale.regimes.gossip import Gossip
from fedscale.regimes.server import Server
from fedscale.regimes.ssdfl.cycles import CSTC, PDFL, SDFL, SSDFL, STC
from fedscale.regimes.tthf import TTHF


@dataclass(frozen=True)
class Method:
    """One method: the family whose scales it runs at, and what it decides itself."""

    family: str
    parts: Mapping[str, Any]
    at: Mapping[str, Mapping[str, Any]]
    """Additional settings for particular scales."""
    summary: str = ""
    """One-line description, as listed by `fedscale methods`."""
    paper: str = ""
    """The paper that introduced the method, or that uses it as a baseline."""


def _method(family: str, common: Mapping[str, Any]) -> Callable[..., Method]:
    def make(**given: Any) -> Method:
        offline, pretrained = (given.pop(scale, {}) for scale in ("offline", "pretrained"))
        at = {"offline": offline, "pretrained": pretrained}
        return Method(family, {**common, **given}, at)

    return make


gossip = _method("prompts", {"regime": Gossip(), "head": Trained()})
carried = {"optimizer": Adam(carry=True)}
by_adam = partial(gossip, optimizer=Adam(), offline=carried, pretrained=carried)
by_sgd = partial(gossip, merge=Mean())
# Before the published transformer heads need a tenth of the rates, prompts a hundredth or less.
by_momentum = partial(
    by_sgd,
    optimizer=SGD(momentum=0.99),
    offline={"local": Train(lr=0.01, prompt_lr=3.0)},
    pretrained={"local": Train(lr=0.0005, prompt_lr=0.003)},
)
by_sam = partial(
    by_sgd,
    optimizer=SAM(rho=0.01),
    offline={"local": Train(lr=0.01, prompt_lr=10.0)},
    pretrained={"local": Train(lr=0.003, prompt_lr=0.03)},
)
by_epoch = partial(
    by_sgd,
    optimizer=SGD(),
    local=Train(epochs=1),
    offline={"local": Train(lr=0.03, prompt_lr=10.0)},
    pretrained={"local": Train(lr=0.003, prompt_lr=0.03)},
)
POOL = Pool(pool=20, count=10)
cycles = _method("cycles", {"optimizer": Mixed(), "merge": Mean(), "head": Trained()})
once = _method("oneshot", {"rounds": 1, "merge": Mean(), "regime": Server()})
networks = _method("networks", {"optimizer": SGD(), "merge": Mean(), "head": Trained()})
sampling = partial(networks, regime=Server(average="uniform"))
mixing = partial(networks, regime=Gossip())
served = partial(
    once, rounds=10, eval_every=5, offline={"local": Train(lr=0.02, prompt_lr=0, epochs=1)}
)
untrained = partial(once, prompts=Prompts(count=0), regime=Server(average="uniform"))
FEW = {"head.lam": 1e3}
"""Of ridge heads where there are only 1,000 images for 384 features."""
SLOW, SLOWER = {"local.prompt_lr": 0.001}, {"local.prompt_lr": 0.0003}
"""Clients whose prompts stay close have statistics that fit the averaged ones."""

distilled = _method("distilled", {"rounds": 1, "optimizer": SGD(momentum=0.9), "regime": Server()})

QUICK: dict[str, Any] = {
    "epochs": 20,
    "generator_steps": 10,
    "generator_width": 16,
    "student_steps": 20,
}

ALIKE = {"local": Train(prompt_lr=1e-4)}
"""PFPT merges prompts that are alike; others become up to four times as many in every round."""


def _distilled(kind: type[Dense | Coboosting]) -> Method:
    return distilled(merge=kind(epochs=200), offline={"merge": kind(**QUICK)})


METHODS: dict[str, Method] = {
    # D-FROST and its baselines: prompts alone (pt), or a pool of prompts (pp)
    "dfrost": by_adam(merge=OT()),
    "davg_adam_pt": by_adam(merge=Mean()),
    "dfedavgm_pt": by_momentum(),
    "dfedsam_pt": by_sam(),
    "dpsgd_pt": by_epoch(),
    "dfrost_pp": by_adam(merge=OT(), prompts=POOL),
    "davg_adam_pp": by_adam(merge=Mean(), prompts=POOL),
    "dfedavgm_pp": by_momentum(prompts=POOL),
    "dfedsam_pp": by_sam(prompts=POOL),
    "dpsgd_pp": by_epoch(prompts=POOL),
    "pfpt_dec": gossip(
        optimizer=Adam(),
        merge=PFPT(),
        offline=ALIKE | {"rounds": 3, "eval_every": 1},
        pretrained=ALIKE,
    ),
    "pfpt": gossip(
        optimizer=Adam(), merge=PFPT(), regime=Server(), offline=ALIKE, pretrained=ALIKE
    ),
    # SSD-FL and its baselines
    "ssdfl": cycles(regime=SSDFL()),
    "sdfl": cycles(regime=SDFL()),
    "pdfl": cycles(regime=PDFL()),
    "stc": cycles(regime=STC()),
    "cstc": cycles(regime=CSTC()),
    "tthf": cycles(regime=TTHF()),
    # FedOPAL and its baselines, in one round
    "fedopal": once(
        local=FedProx(mu=0.1, on="prompts"),
        regime=Server(average="uniform"),
        head=Ridge(),
        offline=SLOW,
        pretrained=FEW | SLOWER,
    ),
    "fedopal_restat": once(
        local=FedProx(mu=0.1, on="prompts"),
        regime=Server(average="uniform", restat=True),
        head=Ridge(),
        offline=SLOW,
        pretrained=FEW | SLOW,
    ),
    "fedopal_gossip": once(
        rounds=12,
        local=FedProx(mu=0.1, on="prompts"),
        regime=Gossip(train_rounds=1),
        head=Ridge(),
        offline=SLOW,
        pretrained=FEW | SLOWER,
    ),
    "afl": untrained(head=Ridge(), pretrained=FEW),
    "fedcgs": untrained(head=FedCGS(lam=1e-3), pretrained={"head.lam": 3.0}),
    "fedpft": untrained(head=FedPFT()),
    "fedavg_oneshot": once(),
    "local": once(regime=Server(average="none")),
    # Prompts alone travel, to a server and back, in several rounds
    "fedprompt": served(merge=Mean(head="local"), offline={"local": Train(epochs=1)}),
    "promptfl": served(prompts=Text(count=16)),
    "fedotp": served(prompts=Aligned(count=16)),
    "dense": _distilled(Dense),
    "coboosting": _distilled(Coboosting),
    # Whole networks over many rounds: a server that samples clients, or gossip
    "fedavg": networks(regime=Server()),
    "fedprox": networks(regime=Server(), local=FedProx(mu=0.01)),
    "scaffold": sampling(local=Scaffold()),
    "feddyn": sampling(local=FedDyn(alpha=0.1)),
    "ditto": sampling(local=Ditto(lam=0.1)),
    "dpsgd": mixing(),
    "dfedavgm": mixing(
        optimizer=SGD(momentum=0.9), local=Train(lr=0.01), offline={"local": Train(lr=0.03)}
    ),
    "tracking": mixing(local=Scaffold()),
    "d2": mixing(
        local=D2(), regime=Gossip(lazy=True, participation=1), graph=Regular(resample=False)
    ),
    "ntkdfl": mixing(backbone=MLP(), merge=NTK()),
}
"""Every method of the three papers and what they compare with, and what is common elsewhere."""

PUBLISHED: dict[str, Any] = {
    "backbone.name": "hf:facebook/dinov2-small",
    "backbone.image_size": 56,
    "data": Dirichlet(name="cifar10", clients=8, train_size=1000, test_size=300, eval_size=60),
}
"""A transformer that others published, and photographs."""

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
            **PUBLISHED,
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
            **PUBLISHED,
            "local": Train(lr=0.003, prompt_lr=0.01, epochs=5, batch_size=8),
            "graph": Regular(degree=4),
        },
    },
    "distilled": {
        # As the authors of Co-Boosting run both.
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
"""Family → scale → parts, and keys as they are typed.

`paper`: the papers' data and networks. `offline`: two CPU cores, and nothing to download.
`pretrained`: two CPU cores.
"""
