"""A live node does not reuse a module whose parameters, buffers or layers a hook has reordered."""

import pytest
from torch import nn
from torch.nn.utils import prune

import fedscale as fs
from tests.support import tabular


def network(shape, num_classes):
    norm = nn.BatchNorm1d(8)
    return nn.Sequential(nn.Linear(shape[0], 8), norm, nn.Linear(8, num_classes))


def prune_weight(module):
    prune.l1_unstructured(module[2], "weight", 0.25)
    prune.remove(module[2], "weight")


def register_buffer_again(module):
    mean = module[1].running_mean
    del module[1].running_mean
    module[1].register_buffer("running_mean", mean)


def register_layer_again(module):
    layer = module[1]
    delattr(module, "1")
    module.add_module("1", layer)


@pytest.mark.slow_except("prune_weight")
@pytest.mark.parametrize("reorder", [prune_weight, register_buffer_again, register_layer_again])
def test_every_call_sees_the_order_of_a_new_module(reorder):
    expected = list(network((1,), 1).state_dict())

    class Reordering(fs.Algorithm):
        def client_update(self, client, message):
            assert list(client.model.state_dict()) == expected
            client.train(client.model)
            reorder(client.model)
            assert list(client.model.state_dict()) != expected
            return {"model": client.model.state_dict()}

    keys = {"regime.mix_after": "batch", "graph.name": "ring", "local.epochs": 2, "rounds": 1}
    run = fs.run(tabular.config("dpsgd", algorithm=Reordering(), backbone=network, **keys))
    assert run.summary["status"] == "completed"
