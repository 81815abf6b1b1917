"""A frozen body's head includes every layer that computes the prediction."""

import inspect

import numpy as np
import pytest
import torch
from torch import nn

import fedscale as fs
from fedscale.models.full.network import Network
from tests.support.corrections import faults

SAMPLES = np.random.default_rng(0).normal(size=(30, 5)).astype("float32")
LABELS = np.arange(30) % 3
ENDINGS = {
    "plain": lambda net, h: net.b(h),
    "log_softmax": lambda net, h: net.b(h).log_softmax(1),
    "temperature": lambda net, h: net.b(h) / 4,
    "stacked": lambda net, h: net.b(net.a(h).relu_()),
    "unused last": lambda net, h: (net.b(h), net.a(h))[0],
    "mean": lambda net, h: (net.a(h) + net.b(h)) / 2,
    "in place": lambda net, h: net.a(h).add_(net.b(h)),
    "dictionary": lambda net, h: {"logits": net.a(h) + net.b(h), "features": h},
    "normalized": lambda net, h: net.norm(net.a(h)),
    "skip": lambda net, h: net.b(h) + 0.1 * h.detach(),
    "two views": lambda net, h: net.b(h.flip(1)) + net.b(h),
    "negated": lambda net, h: -net.b(h),
    "absolute": lambda net, h: net.b(h).abs(),
    "bare": lambda net, h: h.detach() @ net.matrix + net.b(h),
}


class Net(nn.Module):
    """All layers are as wide as the classes, so their shapes do not reveal the classifiers."""

    def __init__(self, ending="plain"):
        super().__init__()
        self.body = nn.Linear(5, 3)
        self.a = nn.Linear(3, 3)
        self.b = nn.Linear(3, 3)
        self.norm = nn.LayerNorm(3)
        self.matrix = nn.Parameter(torch.eye(3))
        self.ending = ending

    def forward(self, x):
        return ENDINGS[self.ending](self, self.body(x).tanh())


def configure(method, ending, **keys):
    keys = {"backbone.train": "head", "backbone.ending": ending, "data.clients": 2} | keys
    data = (SAMPLES, LABELS), (SAMPLES, LABELS)
    keys |= {"data.partition": "iid", "cpus_per_worker": 1, "rounds": 1}
    return fs.preset(method, data=data, backbone=Net, **keys)


def run(method, ending, **keys):
    return fs.run(configure(method, ending, **keys))


@pytest.mark.parametrize(
    ("ending", "layers"),
    [
        ("stacked", {"b"}),
        ("unused last", {"b"}),
        ("mean", {"a", "b"}),
        ("in place", {"a", "b"}),
        ("dictionary", {"a", "b"}),
        ("normalized", {"a", "norm"}),
        ("bare", {"matrix", "b"}),
    ],
)
def test_the_layers_that_reach_the_prediction_are_trained(ending, layers):
    model = Net(ending)
    state = torch.get_rng_state()
    network = Network(model, "head", 4, torch.tensor(SAMPLES[:4]), 3, fs.preset("fedavg").task)
    assert {path.partition(".")[0] for path in network._trained_paths.values()} == layers
    assert torch.equal(state, torch.get_rng_state())


def test_all_paths_train_both_classifiers_alike():
    fast, plain = (run("fedavg", "mean", fast_paths=fast).payload for fast in (True, False))
    for name in ("body.a.weight", "head.weight"):
        np.testing.assert_allclose(fast[name], plain[name], atol=1e-6)
    slower = run("fedavg", "mean", **{"local.lr": 1e-9}).payload
    assert not np.allclose(fast["body.a.weight"], slower["body.a.weight"])


@pytest.mark.slow_except("log_softmax-float32")
@pytest.mark.parametrize("precision", ["float32", "bfloat16"])
@pytest.mark.parametrize("ending", ["log_softmax", "temperature", "unused last"])
def test_a_closed_form_head_accepts_an_ending_that_keeps_the_ranking(ending, precision):
    expected, result = (run("afl", name, precision=precision) for name in ("plain", ending))
    accuracy = expected.summary["accuracy_mean"]
    assert result.summary["accuracy_mean"] == pytest.approx(accuracy, abs=0.04)


@pytest.mark.parametrize(
    ("ending", "cause"),
    [
        ("mean", "combines the layers a, b"),
        ("skip", "is not just the output of the layer b"),
        ("two views", "is not just the output of the layer b"),
        ("absolute", "is not just the output of the layer b"),
        ("negated", "is not just the output of the layer b"),
    ],
)
def test_a_closed_form_head_refuses_other_predictions(ending, cause):
    with pytest.raises(fs.ConfigError, match=cause):
        run("afl", ending)


def test_a_personal_head_reports_the_classifier_that_is_averaged():
    assert "a is averaged" in run("fedavg", "mean", **{"merge.head": "local"}).summary["warnings"]


@pytest.mark.parametrize(
    "keys",
    [
        {},
        {"backbone.train": "lora"},
        {"backbone.train": "lora", "lora.freeze_a": True},
        {"backbone.train": "lora", "merge.name": "products"},
    ],
)
def test_a_model_saved_with_a_frozen_classifier_predicts_as_before(keys, monkeypatch, tmp_path):
    file = tmp_path / "model.safetensors"
    with monkeypatch.context() as released:
        released.setattr(Network, "_find_classifiers", lambda *_: None)
        old = run("fedavg", "mean", seed=7, **keys)
        expected = fs.load_model(old)(SAMPLES)
        fs.save_model(old, file)
    assert "body.a.weight" not in old.payload
    torch.testing.assert_close(fs.load_model(file, backbone=Net)(SAMPLES), expected)
    torch.testing.assert_close(fs.load_model(old)(SAMPLES), expected)


def test_a_stored_run_with_a_frozen_classifier_is_not_reused():
    wrong = configure("fedavg", "mean")
    assert "classifiers" in faults(wrong, "0.11.0", source=inspect.getsource(Net))
    assert not faults(wrong.replace({"backbone.train": "all"}), "0.11.0")


def test_a_fixed_head_is_told_that_labels_are_renumbered():
    def train(backbone):
        data = SAMPLES, 2 * LABELS
        keys = {"data.clients": 2, "data.partition": "iid", "cpus_per_worker": 1}
        return fs.run(fs.preset("fedavg", data=data, backbone=backbone, rounds=1, **keys))

    with pytest.raises(fs.ConfigError, match=r"renumbered from 0, .* takes num_classes"):
        train(nn.Linear(5, 5))
    train(lambda num_classes: nn.Linear(5, num_classes))
