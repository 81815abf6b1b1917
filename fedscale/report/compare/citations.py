"""The names that papers use for methods, datasets and benchmarks, and their BibTeX entries."""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple


class Source(NamedTuple):
    """A name in print, and the key in references.bib of the paper to cite, or ""."""

    title: str
    key: str = ""


SOFTWARE = Source("fedscale", "fedscale2026")
"""The source of the stored baselines. Its entry agrees with CITATION.cff."""

METHODS = {
    "centralized": Source("Centralized"),
    "local_only": Source("Local only"),
    "local": Source("Local"),
    "fedavg": Source("FedAvg", "mcmahan2017communication"),
    "fedavg_oneshot": Source("One-shot FedAvg", "mcmahan2017communication"),
    "fedprox": Source("FedProx", "li2020federated"),
    "fedavgm": Source("FedAvgM", "hsu2019measuring"),
    "fedadagrad": Source("FedAdagrad", "reddi2021adaptive"),
    "fedadam": Source("FedAdam", "reddi2021adaptive"),
    "fedyogi": Source("FedYogi", "reddi2021adaptive"),
    "scaffold": Source("SCAFFOLD", "karimireddy2020scaffold"),
    "fednova": Source("FedNova", "wang2020tackling"),
    "feddyn": Source("FedDyn", "acar2021federated"),
    "mime": Source("Mime", "karimireddy2021breaking"),
    "moon": Source("MOON", "li2021model"),
    "fedlc": Source("FedLC", "zhang2022federated"),
    "fedntd": Source("FedNTD", "lee2022preservation"),
    "fedsam": Source("FedSAM", "qu2022generalized"),
    "fedexp": Source("FedExP", "jhunjhunwala2023fedexp"),
    "qffl": Source("q-FedAvg", "li2020fair"),
    "power_of_choice": Source("Power-of-Choice", "cho2022towards"),
    "fltrust": Source("FLTrust", "cao2021fltrust"),
    "fedasync": Source("FedAsync", "xie2019asynchronous"),
    "fedbuff": Source("FedBuff", "nguyen2022federated"),
    "ccvr": Source("CCVR", "luo2021no"),
    "feddf": Source("FedDF", "lin2020ensemble"),
    "fedgen": Source("FedGen", "zhu2021data"),
    "heterofl": Source("HeteroFL", "diao2021heterofl"),
    "fjord": Source("FjORD", "horvath2021fjord"),
    "fedavg_prior": Source("FedAvg with label counts"),
    "fedavg_ft": Source("FedAvg-FT", "wang2019federated"),
    "fedper": Source("FedPer", "arivazhagan2019federated"),
    "lg_fedavg": Source("LG-FedAvg", "liang2020think"),
    "per_fedavg": Source("Per-FedAvg", "fallah2020personalized"),
    "pfedme": Source("pFedMe", "dinh2020personalized"),
    "apfl": Source("APFL", "deng2020adaptive"),
    "ditto": Source("Ditto", "li2021ditto"),
    "fedbn": Source("FedBN", "li2021fedbn"),
    "fedrep": Source("FedRep", "collins2021exploiting"),
    "fedamp": Source("FedAMP", "huang2021personalized"),
    "fedfomo": Source("FedFomo", "zhang2021personalized"),
    "pfedhn": Source("pFedHN", "shamsian2021personalized"),
    "fedbabu": Source("FedBABU", "oh2022fedbabu"),
    "fedrod": Source("Fed-RoD", "chen2022bridging"),
    "fedala": Source("FedALA", "zhang2023fedala"),
    "ifca": Source("IFCA", "ghosh2020efficient"),
    "cfl": Source("CFL", "sattler2020clustered"),
    "fedem": Source("FedEM", "marfoq2021federated"),
    "feddistill": Source("FedDistill", "jeong2018communication"),
    "fedmd": Source("FedMD", "li2019fedmd"),
    "fml": Source("FML", "shen2020federated"),
    "fedproto": Source("FedProto", "tan2022fedproto"),
    "dpsgd": Source("D-PSGD", "lian2017can"),
    "tracking": Source("Gradient tracking", "nedic2017achieving"),
    "d2": Source("D²", "tang2018d2"),
    "adpsgd": Source("AD-PSGD", "lian2018asynchronous"),
    "sgp": Source("SGP", "assran2019stochastic"),
    "dfedavgm": Source("DFedAvgM", "sun2023decentralized"),
    "qg_dsgdm": Source("QG-DSGDm", "lin2021quasi"),
    "decentlam": Source("DecentLaM", "yuan2021decentlam"),
    "relaysgd": Source("RelaySGD", "vogels2021relaysum"),
    "dfedsam": Source("DFedSAM", "shi2023improving"),
    "epidemic": Source("Epidemic Learning", "devos2023epidemic"),
    "ntkdfl": Source("NTK-DFL", "thompson2025ntk"),
    "dispfl": Source("DisPFL", "dai2022dispfl"),
    "dac": Source("DAC", "zec2022decentralized"),
    "l2c": Source("L2C", "li2022learning"),
    "sdfl": Source("sDFL", "wang2026towards"),
    "pdfl": Source("pDFL", "wang2026towards"),
    "stc": Source("STC", "wang2026towards"),
    "cstc": Source("cSTC", "wang2026towards"),
    "tthf": Source("TT-HF", "lin2021semi"),
    "ssdfl": Source("SSD-FL", "wang2026towards"),
    "dense": Source("DENSE", "zhang2022dense"),
    "coboosting": Source("Co-Boosting", "dai2024enhancing"),
    "fedpft": Source("FedPFT", "beitollahi2024parametric"),
    "fedcgs": Source("FedCGS", "guan2025capture"),
    "afl": Source("AFL", "he2025afl"),
    "fedprompt": Source("FedPrompt", "zhao2023fedprompt"),
    "promptfl": Source("PromptFL", "guo2024promptfl"),
    "fedotp": Source("FedOTP", "li2024global"),
    "fedopal": Source("FedOPAL", "qiu2026fedopal"),
    "fedopal_restat": Source("FedOPAL (recomputed statistics)", "qiu2026fedopal"),
    "fedopal_gossip": Source("FedOPAL (gossip)", "qiu2026fedopal"),
    "pfpt": Source("PFPT", "weng2024probabilistic"),
    "pfpt_pp": Source("PFPT (pool)", "weng2024probabilistic"),
    "pfpt_dec": Source("PFPT (decentralized)", "weng2024probabilistic"),
    "dpsgd_pt": Source("D-PSGD-PT", "lian2017can"),
    "dpsgd_pp": Source("D-PSGD-PT (pool)", "lian2017can"),
    "dfedavgm_pt": Source("DFedAvgM-PT", "sun2023decentralized"),
    "dfedavgm_pp": Source("DFedAvgM-PT (pool)", "sun2023decentralized"),
    "dfedsam_pt": Source("DFedSAM-PT", "shi2023improving"),
    "dfedsam_pp": Source("DFedSAM-PT (pool)", "shi2023improving"),
    "davg_adam_pt": Source("DAvg-Adam-PT"),
    "davg_adam_pp": Source("DAvg-Adam-PT (pool)"),
    "dfrost_matched": Source("Matched mean (fedscale variant)"),
    "dfrost": Source("D-FROST", "nguyen2026dfrost"),
    "dfrost_pp": Source("D-FROST (pool)", "nguyen2026dfrost"),
}
"""The built-in methods, in the order of a table's rows."""

DATASETS = {
    "mnist": Source("MNIST", "lecun2010mnist"),
    "fmnist": Source("Fashion-MNIST", "xiao2017fashion"),
    "fashion": Source("Fashion-MNIST subset", "xiao2017fashion"),
    "cifar10": Source("CIFAR-10", "krizhevsky2009learning"),
    "cifar100": Source("CIFAR-100", "krizhevsky2009learning"),
    "svhn": Source("SVHN", "netzer2011reading"),
    "dtd": Source("DTD", "cimpoi2014describing"),
    "mnist_m": Source("MNIST-M", "ganin2016domain"),
    "cinic10": Source("CINIC-10", "darlow2018cinic"),
    "synthetic": Source("Synthetic", "li2020federated"),
    "shakespeare": Source("Tiny Shakespeare"),
    "femnist": Source("FEMNIST", "caldas2018leaf"),
    "leaf_shakespeare": Source("Shakespeare", "caldas2018leaf"),
    "pacs": Source("PACS", "li2017deeper"),
    "office_home": Source("Office-Home", "venkateswara2017deep"),
    "fed_isic2019": Source("Fed-ISIC2019", "terrail2022flamby"),
    "heart": Source("Fed-Heart-Disease", "terrail2022flamby"),
    "heart_pooled": Source("Fed-Heart-Disease, pooled", "terrail2022flamby"),
    "tiny_imagenet": Source("Tiny ImageNet", "le2015tiny"),
}

BENCHMARKS = {
    "mnist": Source("MNIST", "mcmahan2017communication"),
    "niid-fmnist": Source("NIID-Bench Fashion-MNIST", "li2022federated"),
    "niid-cifar10": Source("NIID-Bench CIFAR-10", "li2022federated"),
    "femnist": Source("FEMNIST", "reddi2021adaptive"),
    "shakespeare": Source("Shakespeare", "caldas2018leaf"),
    "cifar100": Source("CIFAR-100", "reddi2021adaptive"),
    "ring-cifar10": Source("CIFAR-10, ring", "lin2021quasi"),
    "personal-cifar100": Source("CIFAR-100, personalized", "zhang2025pfllib"),
    "pacs": Source("PACS", "li2021fedbn"),
    "heart": Source("Fed-Heart-Disease", "terrail2022flamby"),
    "fmnist-server": Source("Fashion-MNIST, server"),
    "fmnist-ring": Source("Fashion-MNIST, ring"),
    "fmnist-personal": Source("Fashion-MNIST, personalized"),
    "fmnist-server-v2": Source("Fashion-MNIST, server (v2)"),
    "fmnist-ring-v2": Source("Fashion-MNIST, ring (v2)"),
    "fmnist-personal-v2": Source("Fashion-MNIST, personalized (v2)"),
    "fmnist-server-v3": Source("Fashion-MNIST, server (v3)"),
    "fmnist-ring-v3": Source("Fashion-MNIST, ring (v3)"),
    "fmnist-personal-v3": Source("Fashion-MNIST, personalized (v3)"),
    "cifar10-server": Source("CIFAR-10, server"),
}

# The table in which each setting's values are looked up.
BY_SETTING = {
    "method": METHODS,
    "algorithm.name": METHODS,
    "data.name": DATASETS,
    "benchmark": BENCHMARKS,
}


def source(setting: str, value: object) -> Source:
    """Return the printed name and the paper of a setting's value. Other values keep their text."""
    method, separator, variation = str(value).partition(" with ")
    # A benchmark's control, such as "fedavg with momentum", cites the method that it varies.
    if setting == "method" and variation and method in METHODS:
        return METHODS[method]._replace(title=METHODS[method].title + separator + variation)
    return BY_SETTING.get(setting, {}).get(str(value), Source(str(value)))


def method_title(method: str) -> str:
    """Return a method's printed name."""
    return source("method", method).title


def entries() -> dict[str, str]:
    """Return the text of every entry in references.bib, by its key."""
    text = Path(__file__).with_name("references.bib").read_text(encoding="utf-8")
    # An entry runs from "@type{key," to a closing brace at the start of a line.
    found = re.finditer(r"^@\w+\{(\w+),\n.*?^\}\n", text, re.MULTILINE | re.DOTALL)
    return {match[1]: match[0] for match in found}


def bibtex(keys: Iterable[str], existing: str = "") -> str:
    """Return the BibTeX text `existing`, followed by the entries of `keys` that it lacks."""
    present = {key.lower() for key in re.findall(r"@\w+\s*\{\s*([^,\s]+)", existing)}
    known = entries()
    added = [known[key] for key in sorted({*keys} - present)]
    return "\n".join([existing, *added] if existing else added)
