"""LoRA on custom and vision models, compared with `peft`."""

import copy

import numpy as np
import peft
import pytest
import torch
import torch.nn.functional as F
from torch import nn

import fedscale as fs
from fedscale.core.payload import DRAWS
from fedscale.engine.problems import load_problem
from fedscale.models.fast import direct
from tests.models.full.test_direct import configure, convolutional
from tests.support import tabular


class Net(nn.Module):
    def __init__(self, reuses_weight=False):
        super().__init__()
        self.conv, self.fc, self.out = nn.Conv1d(1, 3, 3, 2, 1), nn.Linear(12, 5), nn.Linear(5, 2)
        self.reuses_weight = reuses_weight

    def forward(self, x):
        x = self.conv(x[:, None]).tanh().flatten(1)
        return self.out((self.fc(x) + (x @ self.fc.weight.T if self.reuses_weight else 0)).tanh())


def prepare(module, options):
    x = np.random.default_rng(0).normal(size=(40, 8)).astype(np.float32)
    keys = {"backbone.train": "lora", "data.clients": 2, **options}
    config = fs.preset("fedavg", backbone=module, data=(x, np.arange(40) % 2), **keys)
    learner = config.backbone.learner(config, load_problem(config), "float32", "cpu")
    payload = learner.initial([0, 1], init="shared")
    payload |= {k: 0.2 * torch.randn_like(v) for k, v in payload.items() if k.endswith(".b")}
    return learner, payload, torch.tensor(x[:6]), torch.arange(6) % 2


@pytest.mark.parametrize("freeze_a", [False, True])
def test_gradients_match_peft(freeze_a):
    torch.manual_seed(0)
    module = Net()
    learner, payload, x, y = prepare(module, {"lora.alpha": 10, "lora.freeze_a": freeze_a})
    assert learner.network.factored == {"conv.weight", "fc.weight"} and not learner.one_by_one
    assert ("lora.fc.weight.a" in payload) != freeze_a
    grads, _ = learner.gradients(payload, x, y, [3, 3])
    config = peft.LoraConfig(r=4, lora_alpha=10, target_modules=["conv", "fc"])
    model, leaves = peft.inject_adapter_in_model(config, copy.deepcopy(module)), {}
    factors = {k: v[1] for k, v in payload.items() if k.startswith("lora.")}
    for name, value in (factors | learner.network.frozen_factors).items():
        leaf = model.get_parameter(f"{name.split('.')[1]}.lora_{name[-1].upper()}.default.weight")
        leaf.data, leaves[name] = value.view_as(leaf), leaf
    F.cross_entropy(model(x[3:]), y[3:]).backward()
    for name in factors:
        torch.testing.assert_close(grads[name][1].flatten(), leaves[name].grad.flatten())
    torch.testing.assert_close(learner.one(payload.at(slice(1, 2)))(x), model(x))


class GroupedNet(nn.Module):
    def __init__(self):
        super().__init__()
        self.embed, self.grouped = nn.Embedding(5, 6), nn.Conv1d(6, 8, 3, 2, groups=2)
        self.depthwise, self.out = nn.Conv1d(8, 8, 3, groups=8), nn.Linear(8, 2)

    def forward(self, x):
        x = self.embed((3 * x).long() % 5).mT
        return self.out(self.depthwise(self.grouped(x).tanh()).flatten(1))


@pytest.mark.parametrize("dropout", [0, 1e-12])
def test_factored_embeddings_and_grouped_convolutions_equal_merged_weights(dropout):
    torch.manual_seed(0)
    learner, payload, x, y = prepare(GroupedNet(), {"lora.alpha": 6, "lora.dropout": dropout})
    merged = learner.network._lora_prefixes.keys() - learner.network.factored
    assert merged == (set() if dropout else {"depthwise.weight"}) and not learner.one_by_one
    actual = learner.gradients(payload, x, y, [3, 3])
    learner.network.factored = set()
    torch.testing.assert_close(actual, learner.gradients(payload, x, y, [3, 3]))


def test_a_weight_that_is_used_outside_its_layer_is_adapted_there_too():
    learner, payload, x, _ = prepare(Net(reuses_weight=True), {"lora.target_modules": "fc"})
    assert "lora.conv.weight.b" not in payload
    torch.testing.assert_close(learner.logits(payload, x)[0], learner.one(payload.at(slice(1)))(x))


def test_all_linear_leaves_convolutions_alone():
    payload = prepare(Net(), {"lora.target_modules": "all-linear"})[1]
    assert {name.split(".")[1] for name in payload if name.startswith("lora.")} == {"fc"}


def test_dropout_is_seeded_per_client():
    learner, payload, x, y = prepare(Net(), {"lora.dropout": 0.5})
    first, second = (
        learner.gradients(payload | {DRAWS: torch.tensor([1, key])}, x, y, [3, 3])[1]
        for key in (2, 3)
    )
    assert first[0] == second[0] and first[1] != second[1]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"lora.target_modules": "conv|fc"}, "PEFT would also adapt fc"),
        ({"lora.target_modules": "conv", "backbone.rank": 10**6}, "use a rank of at most 3"),
    ],
)
def test_a_frozen_target_or_a_huge_rank_is_refused(options, message):
    module, x = Net(), np.random.default_rng(0).normal(size=(40, 8)).astype(np.float32)
    module.fc.requires_grad_(False)
    keys = {"backbone.train": "lora", "data.clients": 2, **options}
    with pytest.raises(fs.ConfigError, match=message):
        fs.run(fs.preset("fedavg", backbone=module, data=(x, np.arange(40) % 2), **keys))


@pytest.mark.slow_except("settings0")
@pytest.mark.parametrize("settings", [{"lora.dropout": 0.3}, {"merge.name": "products"}])
def test_a_large_cnn_trains_client_by_client_like_the_plain_path(settings, monkeypatch):
    monkeypatch.setattr(direct, "MIN_ACTIVATIONS_ALONE_IN_GREY", 1)
    config = configure(convolutional, **{"backbone.train": "lora"} | settings)
    learner = config.backbone.learner(config, load_problem(config), "float32", "cpu")
    assert learner.one_by_one and not learner.plain_reason
    expected = fs.run(config.replace({"fast_paths": False}))
    tabular.assert_close(fs.run(config).payload, expected.payload, 1e-5)
