"""A sweep whose runs record_release.py interrupts, except those labelled "complete"."""

import fedscale as fs

SMALL = {"rounds": 4, "eval_every": 1, "data.clients": 4, "precision": "float32"}
IMAGES = {**SMALL, "data.train_size": 60, "data.test_size": 20, "data.alpha": 1}
SAMPLED = {**IMAGES, "regime.participation": 0.5}
TINY = {"backbone.name": "parts/tiny.py:make"}
NORMALIZED = {"backbone.name": "parts/models.py:normalized", "local.drop_tiny_batch": False}
PERSONAL = {"data.local_test": 0.25, "data.min_size": 8}
RING = {**IMAGES, **TINY, "graph.name": "ring"}
RUNS = {
    "server state": ("parts/stateful.py:ServerMomentum", SAMPLED | TINY),
    "personal models": ("parts/stateful.py:Personal", SAMPLED | NORMALIZED | PERSONAL),
    "prototypes": ("parts/prototypes.py:Prototypes", SAMPLED | TINY | PERSONAL),
    "gossip": ("dpsgd", RING | {"algorithm.name": "parts/stateful.py:Damped"}),
    "buffered": ("fedbuff", IMAGES | TINY | {"algorithm.name": "parts/mine.py:Mine"}),
    "private": (
        "parts/proximal.py:Proximal",
        SAMPLED | TINY | {"privacy.noise": 0.8, "transform.name": "parts/stateful.py:Noisy"},
    ),
    "built-in algorithm": ("fedper", SAMPLED | NORMALIZED | PERSONAL),
    "dropout and BatchNorm": ("scaffold", SAMPLED | NORMALIZED),
    "complete": ("parts/stateful.py:Personal", SAMPLED | NORMALIZED | PERSONAL | {"seed": 1}),
    "complete custom": ("fedavg", SAMPLED | TINY),
    "complete normalized": ("fedavg", SAMPLED | NORMALIZED | {"optimizer.momentum": 0.5}),
}
SWEEP = fs.Sweep(
    "fedavg", name="interrupted", cases={"plain": SAMPLED | TINY}, references=RUNS, seeds=1
)

SHORT = {**SAMPLED, "rounds": 2, "local.batch_size": 8}
MODELS = ["perceptron", "stacked", "normalized", "large"]
MODELS += ["Recurrent", "Attention", "Functional", "Branching"]
UNSTORED = {
    name: ("fedavg", SHORT | {"backbone.name": f"parts/models.py:{name}"}) for name in MODELS
}
"""Runs of which only the IDs and results are recorded."""
UNSTORED["normalized"] = ("fedavg", SHORT | NORMALIZED)
UNSTORED |= {
    f"{name} in an algorithm": ("parts/proximal.py:Proximal", UNSTORED[name][1])
    for name in ("stacked", "normalized", "Recurrent", "Attention", "Functional")
}
UNSTORED |= {
    "attention without dropout": ("fedavg", UNSTORED["Attention"][1] | {"backbone.dropout": 0.0}),
    "head": ("fedavg", UNSTORED["normalized"][1] | {"backbone.train": "head"}),
    "lora": ("fedavg", UNSTORED["stacked"][1] | {"backbone.train": "lora"}),
    "built-in cnn": ("fedavg", SHORT),
    "built-in mlp": ("fedbn", SHORT | {"local.drop_tiny_batch": False}),
}
