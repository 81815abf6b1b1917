"""The stacked training of tools/manual/heads equals a plain PyTorch loop."""

import copy
from dataclasses import replace

import networkx as nx
import pytest
import torch
from torch import nn

from tools.manual.heads import training
from tools.manual.heads.features import Features


@pytest.mark.parametrize("is_masked", [False, True])
@pytest.mark.parametrize("name", ["Adam", "SGD with momentum"])
def test_gossip_equals_a_loop_over_clients(name, is_masked, monkeypatch):
    for constant, value in {
        "DROPOUT": 0,
        "HIDDEN_UNITS": 8,
        "RATE": 0.01,
        "OWN_CLASS_SHARE": 1,
    }.items():
        monkeypatch.setattr(training, constant, value)
    torch.manual_seed(1)
    x, y = torch.randn(9, 20), torch.arange(9)  # one sample per client
    method = replace(training.METHODS[name], steps=3)
    logits = training.train(Features(x, y, x, y), method, seed=0, is_masked=is_masked, rounds=2)

    torch.manual_seed(0)
    x = x[:, ::5].repeat_interleave(5, dim=1)
    initial = nn.Sequential(nn.Linear(20, 8), nn.Linear(8, 9))
    models = [copy.deepcopy(initial) for _ in y]
    for number in range(2):
        for client, model in enumerate(models):
            first, last = (client // 3 * 3, client // 3 * 3 + 3) if is_masked else (0, 9)
            optimizer = method.optimizer(model.parameters(), lr=0.01)
            for _ in range(3):
                optimizer.zero_grad()
                (-model(x[client])[first:last].log_softmax(0)[client - first]).backward()
                optimizer.step()
        graph = nx.random_regular_graph(2, 9, seed=number)
        flat = torch.stack([nn.utils.parameters_to_vector(model.parameters()) for model in models])
        for client, model in enumerate(models):
            nn.utils.vector_to_parameters(
                flat[[client, *graph[client]]].mean(0), model.parameters()
            )
    torch.testing.assert_close(
        logits, torch.stack([model(x) for model in models]), atol=1e-4, rtol=0
    )


def test_a_mask_at_test_time_hides_only_the_other_domains():
    logits = torch.arange(6.0).expand(1, 4, 6)
    labels = torch.tensor([0, 2, 3, 5])
    assert training.accuracy(logits, labels, is_masked=False) == 25
    assert training.accuracy(logits, labels, is_masked=True) == 50
