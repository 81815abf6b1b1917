"""A sweep whose runs record_release.py interrupts, except those labelled "complete"."""

import fedscale as fs

SMALL = {
    "rounds": 4,
    "eval_every": 1,
    "data.clients": 6,
    "data.train_size": 120,
    "data.test_size": 20,
}
CNN = {**SMALL, "backbone.channels": "2-2"}
CUSTOM = {**SMALL, "backbone.name": "parts/tiny.py:make", "regime.participation": 0.5}
SAMPLED = {**CNN, "regime.participation": 0.5}
RUNS = {
    "scaffold": ("scaffold", SAMPLED),
    "feddyn": ("feddyn", SAMPLED),
    "ditto": ("ditto", SAMPLED),
    "gossip": ("dfedavgm", {**SAMPLED, "optimizer.carry": True}),
    "tracking": ("tracking", SAMPLED),
    "custom merge": ("fedavg", {**CUSTOM, "merge.name": "parts/trimmed.py:Trimmed"}),
    "custom momentum": ("fedavg", {**CUSTOM, "local.name": "parts/momentum.py:ServerMomentum"}),
    "complete": ("scaffold", SAMPLED | {"local.lr": 0.02}),
    "complete custom": ("fedavg", CUSTOM),
}
SWEEP = fs.Sweep("fedavg", name="interrupted", cases={"plain": CNN}, references=RUNS, seeds=1)
