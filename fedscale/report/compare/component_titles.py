"""The names that papers use for models, graphs and other components, and for a user's files."""

from __future__ import annotations

import re
from pathlib import PurePosixPath

MODELS = {
    "linear": "linear model",
    "mlp": "MLP",
    "2nn": "2NN",
    "cnn": "CNN",
    "fedavg_cnn": "FedAvg CNN",
    "emnist_cnn": "EMNIST CNN",
    "lenet": "LeNet",
    "lstm": "LSTM",
    "leaf_lstm": "LEAF LSTM",
    "resnet18": "ResNet-18",
    "resnet20": "ResNet-20",
    "nano": "small pretrained ViT",
    "skills": "small multi-task ViT",
    "vit_b32": "ViT-B/32",
    "deit_b16": "DeiT-B/16",
    "convit_base": "ConViT-B",
    "clip_b16": "CLIP ViT-B/16",
}
_OPTIMIZERS = {"sgd": "SGD", "sam": "SAM", "adam": "Adam", "adamw": "AdamW"}
_BY_SETTING = {
    "backbone.name": MODELS,
    "data.partition": {
        "iid": "IID",
        "dirichlet": "Dirichlet",
        "dirichlet_per_class": "Dirichlet per class",
        "lognormal": "log-normal",
    },
    "graph.name": {
        "erdos_renyi": "Erdős–Rényi",
        "barabasi_albert": "Barabási–Albert",
        "watts_strogatz": "Watts–Strogatz",
    },
    "merge.name": {
        "ot": "optimal transport",
        "krum": "Krum",
        "multi_krum": "Multi-Krum",
        "centered_clip": "centered clipping",
        "fedbn": "FedBN",
        "ntk": "NTK",
        "pfpt": "PFPT",
        "dense": "DENSE",
        "coboosting": "Co-Boosting",
    },
    "optimizer.name": _OPTIMIZERS,
    "server.name": {**_OPTIMIZERS, "adagrad": "Adagrad", "yogi": "Yogi"},
    "compression.name": {"topk": "top-k", "randk": "random-k", "quantize": "quantization"},
    "attack.name": {"alie": "ALIE", "ipm": "IPM", "gaussian": "Gaussian"},
    "privacy.name": {"dp_sgd": "DP-SGD", "gaussian": "Gaussian"},
}


def title(key: str, name: str) -> str:
    """Return the printed form of a setting's value, such as "ResNet-18" for "resnet18"."""
    if key == "data.name":
        return _dataset(name)
    if key not in _BY_SETTING:
        return name
    is_built_in = re.fullmatch("[a-z_]+", name)
    return _BY_SETTING[key].get(name, name.replace("_", " ") if is_built_in else name)


def _dataset(name: str) -> str:
    """Drop a file's folder and extensions, and the hash by which arrays are named."""
    if name.startswith("arrays:"):
        return "custom data"
    path = PurePosixPath(name.partition("?")[0])
    is_path = "/" in name or (path.suffix[1:].isalpha() and ":" not in name)
    return re.sub(r"(?<=.)(\.[A-Za-z]\w*)+$", "", path.name) if is_path and path.name else name
