"""A sweep whose runs record_release.py interrupts, except those labelled "complete"."""

import fedscale as fs

SMALL = {"rounds": 4, "eval_every": 1, "data.clients": 4, "precision": "float32"}
IMAGES = {**SMALL, "data.train_size": 60, "data.test_size": 20, "data.alpha": 1}
TINY = {**IMAGES, "backbone.name": "parts/tiny.py:make", "local.batch_size": 8}
SAMPLED = {**TINY, "regime.participation": 0.75}
PRIVATE = {**SAMPLED, "privacy.name": "dp_sgd", "privacy.noise": 1}
RUNS = {
    "DP-SGD": ("fedavg", PRIVATE),
    "method": ("parts/mine.py:Mine", SAMPLED | {"algorithm.smoothing": 0.3}),
    "complete method": ("parts/mine.py:Mine", SAMPLED),
    "complete with DP-SGD": ("fedprox", PRIVATE),
    "complete custom": ("fedavg", SAMPLED),
}
SWEEP = fs.Sweep("fedavg", name="interrupted", cases={"plain": SAMPLED}, references=RUNS, seeds=1)

BUDGET = {"privacy.name": "dp_sgd", "privacy.epsilon": 4, "privacy.calibration": "all_rounds"}
UNSTORED = {
    "privacy budget": ("fedavg", SAMPLED | BUDGET),
}
"""Runs of which only the IDs and results are recorded."""
