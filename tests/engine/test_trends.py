"""Qualitative results of the papers, at a small scale."""

import numpy as np
import pytest

from fedscale.config import preset
from tests.engine.test_methods import run as start
from tests.support.tiny_run import finish

KEYS = {
    "data.train_size": 40,
    "data.test_size": 10,
    "rounds": 4,
    "eval_every": 4,
    "local.epochs": 1,
    "local.steps": 1,
    "precision": "float32",
}


def consensus(method, seed, **keys):
    result = finish(start(preset(method, "offline", {**KEYS, "seed": seed, **keys})))
    return result.tables["rounds"][-1]["consensus_error"]


@pytest.mark.slow
@pytest.mark.usefixtures("small_transformers")
@pytest.mark.parametrize("method", ["dfrost", "davg_adam_pt"])
def test_sparser_graphs_leave_clients_further_apart(method):
    """D-FROST, figure 8: ring with failing links > ring > grid; and the complete graph has 0."""
    order = (
        {"graph.name": "ring", "graph.link_drop": 0.2},
        {"graph.name": "ring"},
        {"graph.name": "grid"},
        {"graph.name": "complete"},
    )
    means = [np.mean([consensus(method, seed, **keys) for seed in (0, 1)]) for keys in order]
    assert means == sorted(means, reverse=True)
    assert means[-1] < 1e-9 < means[-2]
