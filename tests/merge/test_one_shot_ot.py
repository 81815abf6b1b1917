"""One-shot server aggregation of independently trained prompts by optimal transport."""

import numpy as np
import pytest
import torch

from fedscale.config import ConfigError
from fedscale.merge.transport import ot_merge
from tests.support.tiny_run import config, finish, orchestrator

pytestmark = pytest.mark.usefixtures("small_transformers")

KEYS = {
    "backbone.weights": "random",
    "data.clients": 4,
    "data.train_size": 40,
    "data.test_size": 20,
    "data.partition": "extreme",
    "prompts.count": 3,
    "prompts.init": "per_client",
    "local.epochs": 1,
    "local.prompt_lr": 0.05,
    "head.lam": 1e-3,
    "precision": "float32",
}
OT = {"merge.name": "ot", "merge.start": "updated", "merge.epsilon": 0.1, "merge.steps": 7}


def prompts(**more):
    return finish(orchestrator(config("fedopal", KEYS, **more))).payload()["prompts"]


@pytest.mark.slow_except("False")
@pytest.mark.parametrize("restat", [False, True])
def test_server_aggregation_starts_from_the_first_clients_prompts(restat):
    trained = torch.from_numpy(prompts(**{"regime.average": "none"}))
    expected = ot_merge(trained.flatten(0, 1), trained[0], epsilon=0.1, steps=7).phi
    actual = prompts(**OT, **{"regime.restat": restat})
    assert (actual == actual[0]).all() and not np.allclose(actual[0], trained[0], atol=1e-3)
    np.testing.assert_allclose(actual[0], expected, atol=1e-6)


def test_server_rejects_client_specific_initialization():
    with pytest.raises(ConfigError, match=r"merge\.start=previous: .*use merge\.start=updated"):
        config("fedopal", KEYS, **{**OT, "merge.start": "previous"})
