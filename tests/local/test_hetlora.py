"""HetLoRA warns exactly if its higher ranks die out."""

import numpy as np
import pytest
from torch import nn

import fedscale as fs
from tests.support.tabular import config


def network():
    return nn.Sequential(nn.Linear(6, 8), nn.ReLU(), nn.Linear(8, 3))


@pytest.mark.slow_except("2-4-3-False")
@pytest.mark.parametrize(
    ("ranks", "rounds", "dies"),
    [("2-4", 3, False), ("2-4", 6, True), ("4", 6, False), ("4-4-4-4-4-2", 8, False)],
)
def test_the_warning_matches_the_trained_adapter(ranks, rounds, dies):
    keys = {"backbone.train": "lora", "backbone.rank": 4, "regime.participation": 1}
    keys |= {"local.name": "hetlora", "local.ranks": ranks}
    run = fs.run(config(backbone=network, rounds=rounds, **keys))
    a, b = (
        next(np.asarray(value)[0] for name, value in run.payload.items() if name.endswith(end))
        for end in (".a", ".b")
    )
    sizes = np.linalg.norm(a, axis=1) * np.linalg.norm(b, axis=0)
    assert (sizes[3] < 0.01 * sizes[:2].max()) == dies
    assert ("collapse to rank 2" in run.summary["warnings"]) == dies
