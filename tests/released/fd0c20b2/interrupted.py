"""A sweep whose runs record_release.py interrupts, except those labelled "complete"."""

import fedscale as fs

SMALL = {"rounds": 4, "eval_every": 1, "data.clients": 4, "precision": "float32"}
IMAGES = {**SMALL, "data.train_size": 60, "data.test_size": 20, "data.alpha": 1}
TINY = {**IMAGES, "backbone.name": "parts/tiny.py:make", "local.batch_size": 8}
SAMPLED = {**TINY, "regime.participation": 0.5}
RING = {**TINY, "graph.name": "ring"}
STOPPING = {"early_stopping.patience": 2, "early_stopping.fraction": 0.25}
STOPPING["early_stopping.tie_break"] = "earliest"  # the default of this release
ATTACK = {"attack.name": "sign_flip", "attack.fraction": 0.25, "regime.participation": 1}
RUNS = {
    "early stopping": ("fedavg", SAMPLED | STOPPING),
    "early stopping in gossip": ("dpsgd", RING | STOPPING),
    "late attack": ("fedavg", TINY | ATTACK | {"attack.first_round": 2, "attack.last_round": 3}),
    "live nodes": ("qg_dsgdm", RING),
    "complete early stopping": ("fedavg", SAMPLED | STOPPING | {"seed": 1}),
    "complete custom": ("fedavg", SAMPLED),
}
SWEEP = fs.Sweep("fedavg", name="interrupted", cases={"plain": SAMPLED}, references=RUNS, seeds=1)

UNSTORED = {"label counts": ("parts/mine.py:Mine", SAMPLED | {"rounds": 2})}
"""Runs of which only the IDs and results are recorded."""
