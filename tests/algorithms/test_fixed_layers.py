"""`client.train` caches the outputs of fixed layers only where that gives the same result."""

import pytest
from torch import nn

from fedscale.algorithms.runtime import parties
from tests.algorithms.test_results import model, run
from tests.support import tabular


def hooked():
    layer = nn.ReLU()
    layer.register_forward_hook(lambda _, x, y: y - y.mean(0))
    return layer


class Centering(nn.ReLU):
    def forward(self, x):
        return x - x.mean(0)


MIDDLE = {
    "relu": nn.ReLU,
    "dropout": nn.Dropout,
    "batch norm": lambda: nn.BatchNorm1d(8),
    "hook": hooked,
    "subclass": Centering,
}


def layered(shape, num_classes, middle="relu"):
    body = nn.Linear(shape[0], 8), MIDDLE[middle](), nn.Linear(8, 8), nn.Tanh()
    return nn.Sequential(*body, nn.Linear(8, num_classes))


@pytest.mark.slow_except("batch norm")
@pytest.mark.parametrize("middle", MIDDLE)
def test_fedrep_has_the_result_of_the_plain_module(middle, monkeypatch):
    split, remaining = parties.split_off_fixed_layers, set()

    def recorded(*arguments):
        result = split(*arguments)
        remaining.add(len(result[0]))
        return result

    monkeypatch.setattr(parties, "split_off_fixed_layers", recorded)
    keys = {"backbone": layered, "backbone.middle": middle, "data.partition": "iid", "rounds": 2}
    keys |= {"clients": 4, "local.batch_size": 5, "local.epochs": 1, "algorithm.head_epochs": 3}
    actual, expected = run("fedrep", **keys), run("fedrep", fast_paths=False, **keys)
    tabular.assert_close(model(actual), model(expected))
    assert remaining == {1 if middle == "relu" else 4}
