"""A sweep whose runs record_release.py interrupts, except those labelled "complete"."""

import fedscale as fs

SMALL = {"rounds": 4, "eval_every": 1, "data.clients": 4, "precision": "float32"}
IMAGES = {**SMALL, "data.train_size": 60, "data.test_size": 20, "data.alpha": 1}
TINY = {**IMAGES, "backbone.name": "parts/tiny.py:make", "local.batch_size": 8}
SAMPLED = {**TINY, "regime.participation": 0.75}
FROZEN = {"backbone.train": "head", "regime.participation": 1, "regime.average": "uniform"}
HOOKS = "parts/random_hooks.py"
RUNS = {
    "method": ("parts/mine.py:Mine", SAMPLED | {"algorithm.tau": 0.3}),
    "gossip method": ("parts/extrapolated.py:Mine", TINY | {"graph.name": "ring"}),
    "two exchanges": ("parts/declared.py:Twice", SAMPLED),
    "local state": ("fedavg", SAMPLED | {"local.name": "parts/control.py:Control"}),
    "personal": ("fedavg", SAMPLED | {"local.name": f"{HOOKS}:Personal"}),
    "final": ("fedavg", SAMPLED | {"local.name": f"{HOOKS}:Final"}),
    "lottery": ("fedavg", TINY | {"regime.name": f"{HOOKS}:Lottery", "graph.name": "ring"}),
    "partition": ("fedavg", SAMPLED | {"data.partition": f"{HOOKS}:Shuffled"}),
    "optimizer": ("fedavg", SAMPLED | {"optimizer.name": f"{HOOKS}:Halved"}),
    "head": ("fedavg", TINY | FROZEN | {"head.name": f"{HOOKS}:Projected"}),
    "clusters": ("ssdfl", TINY | {"data.clients": 6}),
    "complete method": ("parts/mine.py:Mine", SAMPLED),
    "complete imports": ("parts/declared.py:Imported", SAMPLED),
    "complete custom": ("fedavg", SAMPLED),
}
SWEEP = fs.Sweep("fedavg", name="interrupted", cases={"plain": SAMPLED}, references=RUNS, seeds=1)

UNSTORED = {}
"""Runs of which only the IDs and results are recorded."""
