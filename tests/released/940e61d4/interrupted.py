"""A sweep whose runs record_release.py interrupts, except those labelled "complete".

The private runs use the key that tests/conftest.py sets, which recording needs too.
"""

import fedscale as fs

SMALL = {"rounds": 4, "eval_every": 1, "data.clients": 4, "precision": "float32"}
IMAGES_BY_LABEL = {**SMALL, "data.train_size": 60, "data.test_size": 20}
IMAGES = {**IMAGES_BY_LABEL, "data.alpha": 1}
MODEL = {"backbone.name": "parts/tiny.py:make", "local.batch_size": 8}
TINY = {**IMAGES, **MODEL}
SAMPLED = {**TINY, "regime.participation": 0.75}
CNN = {**SAMPLED, "backbone.name": "cnn", "backbone.channels": "4-4-8"}
RING = {**TINY, "graph.name": "ring", "regime.mix_after": "batch", "local.steps": 3}
TORCH = {"optimizer.name": "torch.optim:RMSprop", "optimizer.carry": True, "local.lr": 0.001}
TABLE = {
    "rounds": 4,
    "eval_every": 1,
    "data.name": "parts/patients.csv",
    "data.client": "site",
    "regime.participation": 1,
    "local.batch_size": 8,
    "backbone.name": "linear",
}
RUNS = {
    "cnn": ("fedavg", CNN | {"optimizer.momentum": 0.9}),
    "dropout": ("fedavg", SAMPLED | {"backbone.name": "parts/layers.py:make"}),
    "torch optimizer": ("fedavg", SAMPLED | TORCH),
    "adam": ("fedavg", SAMPLED | TORCH | {"optimizer.name": "adam"}),
    "control variates": ("scaffold", SAMPLED),
    "personal": ("ditto", SAMPLED),
    "previous model": ("moon", CNN),
    "server optimizer": ("fedadam", SAMPLED),
    "error feedback": ("fedavg", SAMPLED | {"compression.name": "topk"}),
    "local state": ("fedavg", SAMPLED | {"local.name": "parts/control.py:Control"}),
    "gossip": ("dpsgd", RING),
    "gossip with momentum": ("qg_dsgdm", RING),
    "gossip method": ("parts/extrapolated.py:Mine", TINY | {"graph.name": "ring"}),
    "clusters": ("ssdfl", {**IMAGES_BY_LABEL, **MODEL, "data.clients": 6}),
    "privacy key": ("fedavg", TABLE | {"privacy.name": "dp_sgd", "privacy.epsilon": 4}),
    "complete cnn": ("fedavg", CNN),
    "complete method": ("parts/mine.py:Mine", SAMPLED),
    "complete custom": ("fedavg", SAMPLED),
}
SWEEP = fs.Sweep("fedavg", name="interrupted", cases={"plain": SAMPLED}, references=RUNS, seeds=1)

UNSTORED = {
    "dfrost": ("dfrost", {**IMAGES_BY_LABEL, "graph.degree": 2}),
    "default cnn": ("fedavg", IMAGES | {"rounds": 2, "backbone.name": "cnn"}),
}
"""Runs of which only the IDs and results are recorded."""
