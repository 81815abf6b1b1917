"""A sweep whose runs record_release.py interrupts, except those labelled "complete"."""

import fedscale as fs

SMALL = {"rounds": 4, "eval_every": 1, "data.clients": 4, "precision": "float32"}
IMAGES = {**SMALL, "data.train_size": 60, "data.test_size": 20, "data.alpha": 1}
TINY = {**IMAGES, "backbone.name": "parts/tiny.py:make", "local.batch_size": 8}
SAMPLED = {**TINY, "regime.participation": 0.75}
LIVE = {**TINY, "graph.name": "ring", "regime.mix_after": "batch", "optimizer.momentum": 0.5}
RUNS = {
    "loss": ("parts/mine.py:Mine", SAMPLED),
    "loss on live nodes": ("dpsgd", LIVE | {"algorithm.name": "parts/losses.py:Balanced"}),
    "complete fedlc": ("fedlc", SAMPLED),
    "complete custom": ("fedavg", SAMPLED),
}
SWEEP = fs.Sweep("fedavg", name="interrupted", cases={"plain": SAMPLED}, references=RUNS, seeds=1)

MLP = SAMPLED | {"rounds": 2, "backbone.name": "mlp"}
UNSTORED = {
    "subclass of FedLC": ("parts/losses.py:Penalized", MLP),
    "subclass of FedPer": ("parts/losses.py:Personal", MLP),
    "fedsam": ("fedsam", MLP),
}
"""Runs of which only the IDs and results are recorded."""
