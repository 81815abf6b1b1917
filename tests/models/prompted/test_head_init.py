"""`prompts.head_init` chooses the linear head that prompt tuning starts from."""

import numpy as np
import pytest
import torch
from scipy.stats import ks_2samp

from fedscale.config import ConfigError
from tests.support.tiny_run import config, finish, orchestrator

pytestmark = pytest.mark.usefixtures("small_transformers")
UNIFORM = {"prompts.head_init": "uniform"}


def initial(**keys):
    """Return the parameters after one step that is too small to change them."""
    frozen = {"local.lr": 1e-20, "local.prompt_lr": 1e-20, "local.steps": 1, "merge.head": "local"}
    return finish(orchestrator(config("dpsgd_pt", rounds=1, **frozen, **keys))).payload()


@pytest.mark.slow
def test_all_clients_share_a_head_that_is_distributed_like_a_linear_layer():
    keys = {"prompts.init": "per_client", "prompts.start": "patches"}
    zeros = initial(**keys)
    uniform = initial(**keys, **UNIFORM)
    other_seed = initial(**keys, **UNIFORM, seed=1)
    _, classes, width = uniform["head.weight"].shape
    for name, expected in torch.nn.Linear(width, classes).state_dict(prefix="head.").items():
        assert np.allclose(zeros[name], 0)
        assert (uniform[name] == uniform[name][0]).all()
        assert ks_2samp(uniform[name][0].ravel(), expected.numpy().ravel()).pvalue > 0.001
        assert not np.allclose(uniform[name], other_seed[name])
    np.testing.assert_array_equal(uniform["prompts"], zeros["prompts"])


def test_text_prompts_have_no_head_to_initialize():
    with pytest.raises(ConfigError, match=r"prompts\.head_init=uniform: .* no separate classifier"):
        config("promptfl", **UNIFORM)
