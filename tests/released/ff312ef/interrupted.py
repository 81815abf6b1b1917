"""A sweep whose runs record_release.py interrupts, except those labelled "complete"."""

from torch import nn

import fedscale as fs


def inline(shape, num_classes):
    return nn.Sequential(
        nn.AdaptiveAvgPool2d(2), nn.Flatten(), nn.Linear(4 * shape[0], num_classes)
    )


SMALL = {
    "rounds": 4,
    "eval_every": 1,
    "data.clients": 6,
    "data.train_size": 120,
    "data.test_size": 20,
}
CNN = {**SMALL, "backbone.channels": "2-2"}
CUSTOM = {**SMALL, "backbone.name": "parts/tiny.py:make", "regime.participation": 0.5}
RUNS = {
    "custom model": ("scaffold", CUSTOM),
    "connected": ("sdfl", {**CNN, "graph.probability": 0.9}),
    "disconnected": ("sdfl", {**CNN, "graph.probability": 0.05}),
    "complete custom": ("fedavg", CUSTOM),
    "complete inline": ("fedavg", {**SMALL, "backbone": inline}),
}
SWEEP = fs.Sweep("fedavg", name="interrupted", cases={"plain": CNN}, references=RUNS, seeds=1)
