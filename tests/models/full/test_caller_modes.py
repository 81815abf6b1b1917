"""Training and loading do not depend on the caller's PyTorch modes."""

from functools import cache, partial

import pytest
import torch

import fedscale as fs
from tests.support.tabular import config, dataset

SAMPLES = dataset(20)[1][0]


def train_and_load():
    return fs.load_model(fs.run(config(clients=2, rounds=1, **{"backbone.name": "mlp"})))


expected = cache(lambda: train_and_load()(SAMPLES))


@pytest.mark.slow_except("inference_mode")
@pytest.mark.parametrize(
    "mode",
    [
        torch.no_grad,
        torch.inference_mode,
        partial(torch.autocast, "cpu"),
        lambda: torch.device("meta"),
    ],
)
def test_a_model_trains_and_loads_in_any_mode(mode):
    with mode():
        model = train_and_load()
    assert torch.equal(model(SAMPLES), expected())
    with torch.inference_mode():
        assert torch.equal(model(SAMPLES), expected())
