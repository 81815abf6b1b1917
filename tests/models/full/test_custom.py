"""Custom models: batched training, saving and loading, and error messages."""

import json
import re

import numpy as np
import pandas as pd
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.checkpoint import checkpoint

import fedscale as fs
from fedscale.cli.main import cli
from fedscale.config import from_json
from fedscale.core.payload import DRAWS, Payload
from fedscale.engine.problems import load_problem
from fedscale.local import ondemand
from fedscale.models.fast.vmap import VmapPasses
from fedscale.models.full.network import Network
from fedscale.models.inspection import probing
from fedscale.models.pretrained import registry, weights
from fedscale.models.pretrained.weights import WeightsUnavailableError
from fedscale.models.prompted.fast import preprocess_images
from fedscale.sweep.options import BAD_INPUT, run_command
from tests.support.tiny_run import same

KEYS = {
    "rounds": 2,
    "eval_every": 2,
    "data.clients": 4,
    "data.train_size": 120,
    "data.test_size": 40,
}
WORDS = [f"{key}={value}" for key, value in KEYS.items()]


class Plain(nn.Module):
    """The built-in CNN with channels 8-16, written as an ordinary module."""

    def __init__(self, num_classes):
        super().__init__()
        self.conv1 = nn.Conv2d(1, 8, 3, padding=1)
        self.conv2 = nn.Conv2d(8, 16, 3, padding=1)
        self.out = nn.Linear(784, num_classes)

    def forward(self, x):
        x = F.relu(F.max_pool2d(self.conv1(x), 2))
        x = F.relu(F.max_pool2d(self.conv2(x), 2))
        return self.out(x.flatten(1))


class Branching(nn.Module):
    """Control flow that depends on data."""

    def __init__(self):
        super().__init__()
        self.out = nn.Linear(784, 10)

    def forward(self, x):
        x = x.flatten(1)
        return self.out(2 * x if x.mean() > 0 else x)


def normed():
    return nn.Sequential(
        nn.Flatten(), nn.Linear(784, 12), nn.BatchNorm1d(12), nn.Dropout(0.5), nn.Linear(12, 10)
    )


def small():
    return nn.Sequential(nn.Flatten(), nn.Linear(784, 12), nn.Tanh(), nn.Linear(12, 10))


@pytest.fixture(scope="module")
def problem():
    return load_problem(fs.preset("fedavg", **KEYS))


def learner(problem, network, **keys):
    run = fs.preset("fedavg", backbone=network, **KEYS, **keys)
    return run.backbone.learner(run, problem, "float32", "cpu")


def batch(problem, model, counts):
    count = sum(counts)
    inputs = model.inputs(problem.dataset.train.images[0][:count])
    return inputs, torch.tensor(problem.dataset.train.labels[:count]), counts


def separately(model, payload, *arguments):
    return VmapPasses(model, one_by_one=True).gradients(payload, *arguments)


def all_close(a, b, limit=1e-5):
    return a.keys() == b.keys() and all(float((a[k] - b[k]).abs().max()) < limit for k in a)


@pytest.mark.parametrize("counts", [[20, 20, 20], [20, 7, 1, 13], [5]], ids=str)
def test_equivalent_module_matches_the_builtin_cnn(problem, counts):
    run = fs.preset("fedavg", **KEYS)
    cnn, stacked = run.backbone.learner(run, problem, "float32", "cpu"), learner(problem, Plain)
    assert not stacked.one_by_one and not stacked.notes
    builtin = cnn.initial(range(len(counts)), init="per_client")
    names = {name: name if name.startswith("head") else f"body.{name}" for name in builtin}
    renamed = Payload({names[name]: value for name, value in builtin.items()})
    grads, losses = cnn.gradients(builtin, *batch(problem, cnn, counts))
    result, custom_losses = stacked.gradients(renamed, *batch(problem, stacked, counts))
    assert all_close({names[k]: g for k, g in grads.items()}, result)
    assert (losses - custom_losses).abs().max() < 1e-5
    test = problem.dataset.test
    scores = [
        m.evaluate(p, m.inputs(test.images[0]), torch.tensor(test.labels))
        for m, p in ((cnn, builtin), (stacked, renamed))
    ]
    assert torch.equal(scores[0][0], scores[1][0])
    assert (scores[0][1] - scores[1][1]).abs().max() < 1e-5


@pytest.mark.parametrize("train", ["all", "lora", "head"])
@pytest.mark.parametrize("make", [small, normed])
def test_vmap_matches_a_loop_over_clients(problem, make, train):
    """Batch norm, dropout, LoRA, ragged batches: vmap and a loop over clients agree."""
    stacked = learner(problem, make, **{"backbone.train": train})
    assert not stacked.one_by_one
    assert stacked.random == (make is normed and train != "head")
    first = stacked.initial(range(4), init="shared")
    payload = Payload({k: v + 0.1 * torch.rand_like(v) for k, v in first.items()})
    payload[DRAWS] = torch.tensor([5, 6, 7, 8])
    held = [Payload({k: v.clone() for k, v in payload.items()}) for _ in range(2)]
    arguments = batch(problem, stacked, [9, 4, 9, 1])
    together, _ = stacked.gradients(held[0], *arguments)
    assert all_close(together, separately(stacked, held[1], *arguments)[0])
    assert all_close(held[0], held[1])  # running statistics too
    moved = [name for name in held[0] if not torch.equal(held[0][name], payload[name])]
    counted = [name for name in moved if name.startswith("sent.buffers.")]
    assert len(counted) == (3 if make is normed and train == "all" else 0)
    assert set(moved) == {DRAWS, *counted}


class Masked(nn.Module):
    """Averages over non-padding tokens, so an all-padding sample gives NaN."""

    def __init__(self, num_classes):
        super().__init__()
        self.embed = nn.Embedding(50, 8, padding_idx=0)
        self.out = nn.Linear(8, num_classes)

    def forward(self, x):
        known = (x > 0).unsqueeze(-1)
        return self.out((self.embed(x) * known).sum(1) / known.sum(1))


def test_batches_are_not_padded_with_zeros():
    rng = np.random.default_rng(0)
    tokens = rng.integers(1, 50, (60, 6)) * (np.arange(6) < rng.integers(1, 7, (60, 1)))
    labels, owner = rng.integers(3, size=60), np.repeat([0, 1, 2], [35, 20, 5])
    keys = {"data.partition": "natural", "regime.participation": 1, "rounds": 2, "eval_every": 1}
    run = fs.run(fs.preset("fedavg", data=(tokens, labels, owner), backbone=Masked, **keys))
    assert not run.summary["warnings"]
    assert run.summary["status"] == "completed" and np.isfinite(run.rounds["loss"]).all()


def test_dropout_does_not_depend_on_other_clients(problem):
    stacked = learner(problem, normed)
    payload = stacked.initial(range(3), init="shared") | {DRAWS: torch.tensor([5, 6, 7])}
    inputs, labels, _ = batch(problem, stacked, [8, 8, 8])
    three, _ = stacked.gradients(
        payload.at(slice(None)) | {DRAWS: torch.tensor([5, 6, 7])}, inputs, labels, [8, 8, 8]
    )
    one, _ = stacked.gradients(payload.at(slice(1, 2)), inputs[8:16], labels[8:16], [8])
    assert all_close(three.at(slice(1, 2)), one, 1e-6)


def test_branching_on_data_takes_the_plain_path_without_a_warning(problem):
    assert "Branching.forward uses" in learner(problem, Branching).plain_reason
    assert not fs.run(fs.preset("fedavg", backbone=Branching, **KEYS)).summary["warnings"]


class Tied(nn.Module):
    """Has two layers with a tied weight, and applies another layer twice."""

    def __init__(self, num_classes):
        super().__init__()
        self.first = nn.Linear(784, 12, bias=False)
        self.again = nn.ModuleList([layer := nn.Linear(12, 12), layer])
        self.back = nn.Linear(12, 784, bias=False)
        self.back.weight = nn.Parameter(self.first.weight.detach().T.clone())
        self.other = nn.Linear(12, 784, bias=False)
        self.other.weight = self.back.weight
        self.out = nn.Linear(784, num_classes)

    def forward(self, x):
        h = self.first(x.flatten(1))
        for layer in self.again:
            h = torch.tanh(layer(h))
        return self.out(self.back(h) + self.other(h))


@pytest.mark.slow_except("all")
@pytest.mark.parametrize("train", ["all", "lora"])
def test_tied_weights_stay_tied(problem, train, tmp_path):
    run = fs.run(fs.preset("fedavg", backbone=Tied, **KEYS, **{"backbone.train": train}))
    images = torch.from_numpy(problem.dataset.test.images[0]).permute(0, 3, 1, 2)[:, :1] / 255
    fs.save_model(run, tmp_path / "m.safetensors")
    last = run.clients[run.clients["round"] == 2].set_index("client")["accuracy"]
    for client in (0, 3):
        loaded = fs.load_model(run, client=client)
        assert loaded.network.other.weight is loaded.network.back.weight
        right = loaded(images).argmax(1).numpy() == problem.dataset.test.labels
        assert right.mean() == pytest.approx(last[client])
        file = fs.load_model(tmp_path / "m.safetensors", client=client, backbone=Tied)
        torch.testing.assert_close(file(images), loaded(images), rtol=0, atol=0)


class Doubled(Plain):
    """Scales the output of its last layer."""

    def forward(self, x):
        return 2 * super().forward(x)


class Capped(Plain):
    """Soft-caps its logits, which the zero-initialized head hides at first."""

    def __init__(self, num_classes):
        super().__init__(num_classes)
        nn.init.zeros_(self.out.weight)
        nn.init.zeros_(self.out.bias)

    def forward(self, x):
        return 30 * torch.tanh(super().forward(x) / 30)


class Named(nn.Module):
    """Its last layer is called by keyword."""

    def __init__(self, num_classes):
        super().__init__()
        self.out = nn.Linear(784, num_classes)

    def forward(self, x):
        return self.out(input=x.flatten(1))


class Noisy(Plain):
    """Adds input noise, so its features differ on every call."""

    def forward(self, x):
        return super().forward(x + torch.rand_like(x))


@pytest.mark.slow_except("Plain-True")
@pytest.mark.parametrize(
    ("network", "deep"),
    [(Plain, True), (Doubled, False), (Capped, False), (Named, False), (Noisy, False)],
)
def test_frozen_features_are_computed_once(network, deep, monkeypatch):
    run = fs.preset("fedavg", backbone=network, **KEYS, **{"backbone.train": "head"})
    assert (
        run.backbone.learner(run, load_problem(run), "float32", "cpu").network._caches_features
        == deep
    )
    result = fs.run(run)
    if deep:
        monkeypatch.setattr(Network, "deepen", lambda *_: None)
        each_time = fs.run(run)
        for name, value in each_time.payload.items():
            np.testing.assert_allclose(result.payload[name], value, atol=1e-5)
        assert result.summary["accuracy_mean"] == each_time.summary["accuracy_mean"]
    test = load_problem(run).dataset.test.images[0]
    assert fs.load_model(result)(test).shape == (len(test), 10)


def test_features_of_large_images_are_cached(monkeypatch):
    monkeypatch.setattr(ondemand, "MAX_CACHE_BYTES", 50_000)
    read, images = Network.read, []
    monkeypatch.setattr(Network, "read", lambda self, x: images.append(len(x)) or read(self, x))
    network = nn.Sequential(nn.Flatten(), nn.Linear(784, 10), nn.ReLU(), nn.Linear(10, 10))
    fs.run(fs.preset("fedavg", backbone=network, **KEYS, **{"backbone.train": "head"}))
    assert 160 <= sum(images) < 200  # 120 to train on, 40 to test on, and a few tries


def test_features_are_not_cached_for_a_tied_head(problem):
    assert not learner(problem, TiedHead, **{"backbone.train": "head"}).network._caches_features


class TiedHead(nn.Module):
    """Ties the weight of the head to an earlier layer."""

    def __init__(self):
        super().__init__()
        self.first = nn.Linear(784, 10)
        self.out = nn.Linear(10, 10)
        self.first_again = nn.Linear(10, 10)
        self.first_again.weight = self.out.weight

    def forward(self, x):
        return self.out(self.first_again(self.first(x.flatten(1))).relu())


def test_closure_values_change_the_run_id():
    def factory(width, act=F.relu):
        def make(num_classes):
            return nn.Sequential(nn.Flatten(), nn.Linear(784, width), nn.Linear(width, num_classes))

        make.__defaults__ = ()
        return make if act is F.relu else lambda num_classes, act=act: make(num_classes)

    names = [fs.preset("fedavg", backbone=factory(*a)).run_id for a in ((8,), (9,), (8, torch.sin))]
    assert len({*names}) == 3 and names[0] == fs.preset("fedavg", backbone=factory(8)).run_id


@pytest.mark.slow
@pytest.mark.parametrize("method", ["fedavg", "scaffold", "dpsgd"])
def test_methods_train_a_custom_model(method):
    keys = {**KEYS, "rounds": 3, "eval_every": 3, "graph.degree": 2, "regime.participation": 1}
    run = fs.preset(method, "offline", {**keys, "local.lr": 0.1}, [], backbone=normed)
    result, again = fs.run(run), fs.run(run)
    assert result.rounds["loss"].iloc[-1] < result.rounds["loss"].iloc[0]
    assert all(np.array_equal(result.payload[k], again.payload[k]) for k in result.payload)
    if method == "fedavg":  # All clients have the global model, including its statistics.
        mean = result.payload["sent.buffers.2.running_mean"]
        assert (mean == mean[0]).all() and mean.any()


def test_custom_loss_is_used(problem):
    class Smooth(nn.Module):
        def __init__(self):
            super().__init__()
            self.out = nn.Linear(784, 10)
            self.loss = nn.CrossEntropyLoss(label_smoothing=0.5)

        def forward(self, x):
            return self.out(x.flatten(1))

    stacked = learner(problem, Smooth())
    payload = stacked.initial(range(2), init="shared")
    inputs, labels, counts = batch(problem, stacked, [6, 3])
    _, losses = stacked.gradients(payload, inputs, labels, counts)
    logits = stacked.logits(payload, inputs)[0]
    expected = F.cross_entropy(logits[:6], labels[:6], label_smoothing=0.5)
    assert abs(float(losses[0] - expected)) < 1e-5


def test_instance_weights_set_the_start_and_the_run_id():
    network = small()
    run = fs.preset("fedavg", backbone=network, **KEYS)
    again = fs.preset("fedavg", backbone=network, **KEYS)
    with torch.no_grad():
        network[1].weight.add_(1)
    assert run.run_id == again.run_id
    assert fs.preset("fedavg", backbone=network, **KEYS).run_id != run.run_id
    result = fs.run(run.replace({"backbone.train": "head"}))
    assert set(result.payload) == {"head.weight", "head.bias"}
    kept = fs.load_model(result).network[1].weight
    assert torch.allclose(kept, network[1].weight - 1, atol=1e-6)


@pytest.mark.slow_except("custom")
@pytest.mark.parametrize("keys", [{}, {"backbone": small}], ids=["builtin", "custom"])
def test_training_uses_the_recorded_precision(keys):
    keys = {**KEYS, "regime.participation": 1.0, **keys}
    runs = [fs.run(fs.preset("fedavg", precision=p, **keys)) for p in ("float32", "bfloat16")]
    assert [run.summary["precision"] for run in runs] == ["float32", "bfloat16"]
    exact, half = (run.payload["head.weight"] for run in runs)
    assert exact.dtype == half.dtype == np.float32
    assert 1e-6 < np.abs(exact - half).max() < 1e-2


class Adds(nn.Module):
    """Uses an operation that fails under bfloat16 autocast."""

    def __init__(self):
        super().__init__()
        self.out = nn.Linear(784, 10)

    def forward(self, x):
        h = self.out(x.flatten(1))
        return torch.zeros(len(h), 10).index_add(1, torch.arange(10), h)


def test_missing_bfloat16_support_is_rejected_before_training():
    result = fs.run(fs.preset("fedavg", backbone=Adds, precision="auto", **KEYS))
    assert result.summary["precision"] == "float32"
    with pytest.raises(fs.ConfigError, match=r"index_add_\(\).*BFloat16"):
        fs.run(fs.preset("fedavg", backbone=Adds, precision="bfloat16", **KEYS))


def test_batch_norm_statistics_are_replaced_not_accumulated():
    """With momentum 1 and full batches, the running mean is the mean of the client's images."""

    def network():
        return nn.Sequential(nn.Flatten(), nn.BatchNorm1d(784, momentum=1.0), nn.Linear(784, 10))

    keys = {**KEYS, "local.batch_size": 120, "local.steps": 1, "rounds": 1, "eval_every": 1}
    name = "sent.buffers.1.running_mean"
    cycle = {"regime.tau_r": 0, "regime.tau_a": 2}
    run = fs.preset("ssdfl", backbone=network, overrides={**keys, **cycle})
    mixed = fs.run(run)
    server = {"regime.average": "none", "regime.participation": 1}
    keys |= {"data": run.data, **server}
    separately = fs.run(fs.preset("fedavg", backbone=network, overrides=keys))
    right = separately.payload[name]
    assert np.allclose(mixed.payload[name], right, atol=1e-5) and np.ptp(right, axis=0).max() > 0.1


def test_timm_by_name():
    small_keys = {**KEYS, "data.train_size": 40, "data.test_size": 10, "data.clients": 2}
    keys = {"backbone.name": "timm:test_resnet", "backbone.weights": "random", "rounds": 1}
    result = fs.run(fs.preset("fedavg", **{**small_keys, **keys, "backbone.train": "lora"}))
    assert result.summary["status"] == "completed" and not result.summary["warnings"]
    assert {name.split(".")[0] for name in result.payload} == {"lora", "head"}


@pytest.mark.slow
def test_pretrained_weights_beat_random_ones(tmp_path, monkeypatch):
    try:
        weights.load(registry.find("timm:resnet18"))
    except WeightsUnavailableError as error:
        pytest.skip(str(error))
    keys = {
        "data.name": "fashion",
        "data.clients": 2,
        "data.train_size": 300,
        "data.test_size": 300,
    }
    keys |= {"backbone.name": "timm:resnet18", "backbone.train": "head"}
    drawn, learned = (
        fs.run(fs.preset("afl", **keys, **{"backbone.weights": weights}))
        for weights in ("random", "pretrained")
    )
    accuracies = [run.summary["accuracy_mean"] for run in (drawn, learned)]
    assert accuracies[1] > accuracies[0] + 0.08
    assert "224 pixels wide and is given 28: backbone.image_size=224" in learned.summary["warnings"]
    assert not drawn.summary["warnings"]
    fs.save_model(learned, tmp_path / "m.safetensors")
    monkeypatch.setattr(weights, "load", None)  # the file has all weights
    loaded = fs.load_model(tmp_path / "m.safetensors")
    large = np.zeros((1, 50, 40, 3), np.uint8)
    assert torch.equal(loaded(large), loaded(large[:, :28, :28])) and loaded(large).isfinite().all()


@pytest.mark.slow
def test_prompt_tuning_with_a_timm_transformer():
    """The loaded model matches timm's frozen blocks with the trained prompts inserted."""
    keys = {**KEYS, "rounds": 1, "eval_every": 1, "graph.degree": 2, "local.steps": 1}
    keys |= {"data.train_size": 40, "data.test_size": 10}
    network = {"backbone.name": "timm:test_vit", "backbone.weights": "random"}
    network["precision"] = "float32"
    run = fs.preset("dfrost", "offline", {**keys, **network}, [])
    result = fs.run(run)
    held = {name: value.shape for name, value in result.payload.items() if "kept" not in name}
    assert held == {
        "prompts": (4, 8, 64),
        "head.weight": (4, 40, 64),
        "head.bias": (4, 40),
    }
    test = load_problem(run).dataset.test
    module = weights.build_random(registry.find("timm:test_vit"))
    images = preprocess_images(test.images[0], run.backbone.spec, torch.device("cpu"))
    x = module._pos_embed(module.patch_embed(images))
    prompts = torch.tensor(result.payload["prompts"][1]).expand(len(x), -1, -1)
    x = module.norm(module.blocks(torch.cat([x[:, :1], prompts, x[:, 1:]], 1)))[:, 0]
    head = [torch.tensor(result.payload[f"head.{name}"][1]) for name in ("weight", "bias")]
    right = F.linear(x, *head)
    assert torch.allclose(fs.load_model(result, client=1)(test.images[0]), right, atol=1e-3)


def test_attention_keeps_its_fused_kernel_on_the_plain_path(problem, recwarn):
    stacked = learner(problem, Attending)
    assert "scaled_dot_product_attention" in stacked.plain_reason and not stacked.notes
    assert not [w for w in recwarn if "performance drop" in str(w.message)]


class Attending(nn.Module):
    def __init__(self):
        super().__init__()
        self.out = nn.Linear(28, 10)

    def forward(self, x):
        x = x[:, :1]
        return self.out(F.scaled_dot_product_attention(x, x, x).mean((1, 2)))


MODELS = {
    "own": {"method": "dpsgd", "backbone.name": "net.py:make"},
    "cnn": {"method": "dpsgd"},
    "personal": {"method": "ditto", "backbone.name": "net.py:make"},
    "prompts": {"method": "dpsgd_pt"},
    "computed": {"method": "afl"},
}
NET = """
from torch import nn
def make(num_classes):
    return nn.Sequential(nn.Flatten(), nn.Linear(784, num_classes))
"""


@pytest.mark.slow_except("own")
@pytest.mark.parametrize("kind", MODELS)
def test_loaded_model_reproduces_the_recorded_accuracy(kind, tmp_path, monkeypatch):
    """This holds whether the model is loaded from the run or from a file."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "net.py").write_text(NET)
    keys = {**KEYS, "data.name": "fashion", "graph.degree": 2, "local.steps": 2, **MODELS[kind]}
    run = fs.preset(keys.pop("method"), "offline", keys, [])
    result = fs.run(run)
    test = load_problem(run).dataset.test
    recorded = result.clients[result.clients["round"] == result.clients["round"].max()]
    fs.save_model(result, "m.safetensors")
    code = {"backbone": "net.py:make"} if "backbone.name" in keys else {}
    for client in (0, 3):
        logits = fs.load_model(result, client)(test.images[0])
        right = (logits.argmax(1).numpy() == test.labels).mean()
        assert abs(right - recorded["accuracy"].iloc[client]) < 1e-6
        again = fs.load_model("m.safetensors", client, **code)
        assert again.classes == tuple("0123456789")
        assert torch.equal(again(test.images[0]), logits)
        fractions = np.moveaxis(test.images[0], 3, 1) / np.float32(255)  # as torchvision gives them
        assert torch.equal(again(fractions), logits)
        with pytest.raises(ValueError, match=r"a single sample"):
            again(test.images[0][0])
        with pytest.raises(ValueError, match=r"from -1 to 1, but this model was trained on images"):
            again(2 * fractions - 1)
    if code:
        with pytest.raises(
            fs.ConfigError,
            match=r"net.py:make: stored code is never executed",
        ):
            fs.load_model("m.safetensors")
    with pytest.raises(fs.ConfigError, match=r"client=4: no such client; .* 0 to 3"):
        fs.load_model(result, 4)


BAD = """
import torch
from torch import nn

def _linear(k): return nn.Sequential(nn.Flatten(), nn.Linear(784, k))
def listed(): return [nn.Linear(784, 10)]
def nothing(num_classes): _linear(num_classes)
def bare(): return nn.Flatten()
def frozen(num_classes): return _linear(num_classes).requires_grad_(False)
def wide(num_classes): return _linear(num_classes + 1)
def wrong(): return nn.Sequential(nn.Flatten(), nn.Linear(100, 10))
def asks(width): return _linear(10)
def breaks(): return 1 / 0
SIZE = 3
class Forward(nn.Module):
    def __init__(self):
        super().__init__()
        self.out = nn.Linear(100, 10)
    def forward(self, x):
        return self.out(x.flatten(1))
class Pair(Forward):
    def forward(self, x): return x, x
class Lost(nn.Module):
    def __init__(self):
        super().__init__()
        self.out = nn.Linear(784, 10)
    def forward(self, x): return self.out(x.flatten(1)) * float("nan")
class Detached(Lost):
    def forward(self, x): return self.out(x.flatten(1)).detach()
class Headless(nn.Module):
    def __init__(self):
        super().__init__()
        self.w = nn.Parameter(torch.ones(784, 10))
    def forward(self, x): return (x.flatten(1) @ self.w).sqrt().nan_to_num() + 1
class Loss(Lost):
    def forward(self, x): return self.out(x.flatten(1))
    def loss(self, logits, labels): return 3
"""
REFUSED = [
    ("net.py:nine", "net.py has no nine; it has "),
    ("none.py:make", "none.py: No such file"),
    ("net.py:SIZE", "SIZE is not a subclass of fs.Backbone, a torch.nn.Module or a function"),
    ("net.py:listed", "returns an object of type list; it must return a torch.nn.Module"),
    ("net.py:nothing", "returns None; it must return a torch.nn.Module"),
    ("net.py:bare", "has no trainable parameters"),
    ("net.py:frozen", "has no trainable parameters"),
    ("net.py:wide", r"returns \(4, 11\) for 4 samples of 10 classes; it must .* \(4, 10\)"),
    ("net.py:Pair", "none of the model's outputs"),
    (
        "net.py:wrong",
        r"fails on a batch of float32 \(4, 1, 28, 28\): RuntimeError: addmm: mat1 and mat2",
    ),
    ("net.py:Forward", r"\(4, 1, 28, 28\): net.py:20: RuntimeError: addmm: mat1 and mat2"),
    ("net.py:Lost", "the model's output is not finite"),
    ("net.py:Detached", "the model's output does not depend on any trainable parameter"),
    ("net.py:asks", "requires the argument width, .* only num_classes and shape"),
    ("net.py:breaks", "building the model failed: net.py:13: ZeroDivisionError"),
    ("net.py:Loss", "loss returns int; return a float tensor"),
    ("timm:resnet81", "timm has no such model; did you mean timm:resnet"),
    ("net.py:Headless backbone.train=head", "no identifiable output layer; .*train=all"),
    ("net.py:Headless merge.head=local", "merge.head=local: net.py:Headless has no identifiable"),
    ("net.py:wide backbone.rank=2", "backbone.rank=2: .* applies only to LoRA"),
    ("net.py:wide backbone.train=some", "backbone.train=some: input should be 'all', 'head' or"),
    ("net.py:wide backbone.train=lora backbone.init=per_client", "use backbone.init=shared"),
    (
        "net.py:wide head.name=ridge regime.participation=1 regime.average=uniform",
        "needs a frozen backbone, not net.py:wide; use backbone.train=head",
    ),
    ("net.py:wide merge.name=ot", "aggregates prompts, but net.py:wide has none"),
    ("net.py:wide merge.name=dense", "needs .*backbone.name=cnn"),
    ("net.py:wide prompts.count=3", "has no use for prompts"),
    ("net.py:wide backbone.image_size=64", "backbone.image_size=64: unknown key"),
    (
        "timm:test_resnet backbone.train=prompts backbone.weights=random",
        "prompt tuning needs a transformer with global attention",
    ),
    (
        "timm:test_vit2 backbone.train=prompts backbone.weights=random prompts.name=text",
        "text prompts need a CLS token",
    ),
    ("timm:test_vit backbone.train=prompts backbone.image_size=60", "use 48 or 64"),
]


@pytest.mark.slow
@pytest.mark.parametrize("words, expected", REFUSED, ids=lambda value: value[:45])
def test_invalid_models_are_rejected_before_training(
    words, expected, tmp_path, monkeypatch, capsys
):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "net.py").write_text(BAD)
    status = run_command(
        cli, ["run", "fedavg", f"backbone.name={words.split()[0]}", *words.split()[1:], *WORDS]
    )
    message = capsys.readouterr()
    assert status == BAD_INPUT and message.err.count("\n") == 1, message.err
    assert re.search(expected, message.err) and message.out == ""


def test_prompt_methods_reject_models_without_prompts():
    keys = {"data.clients": 4, "graph.degree": 2}
    with pytest.raises(fs.ConfigError, match=r"small: .*no prompts.*backbone.train=all, head"):
        fs.preset("dpsgd_pt", backbone=small, **keys)
    with pytest.raises(fs.ConfigError, match=r"cnn: .*no prompts.*timm vision transformer$"):
        fs.preset("dpsgd_pt", **{"backbone.name": "cnn"})
    head = {"name": "timm:resnet18", "train": "head"}
    assert fs.preset("dpsgd_pt", backbone=head, **keys).prompts is None
    whole = fs.preset("dpsgd_pt", "offline", {**keys, "backbone.train": "all"}, backbone=small)
    assert whole.prompts is None


def test_closed_form_heads_need_a_separate_learner():
    head = {"backbone.name": "timm:resnet18", "backbone.train": "head"}
    trained, closed = (fs.preset(name, **head) for name in ("fedavg_oneshot", "afl"))
    assert trained.backbone == closed.backbone
    assert trained.backbone.learner_key(trained) != closed.backbone.learner_key(closed)


@pytest.mark.slow
def test_load_run_restores_a_run(tmp_path):
    (tmp_path / "net.py").write_text(NET)
    network = f"{tmp_path / 'net.py'}:make"
    keys = {**KEYS, "backbone.name": network, "backbone.train": "lora", "backbone.rank": 2}
    run = fs.run(fs.preset("ditto", **keys), results=str(tmp_path))
    arguments = str(tmp_path / "runs"), run.config.run_id
    result = fs.load_run(*arguments, backbone=network)
    assert result.config == run.config and result.samples == run.samples
    assert result.summary.keys() - {"sweep"} == run.summary.keys()
    assert {k: v.tolist() for k, v in result.client_stats.items()} == {
        k: v.tolist() for k, v in run.client_stats.items()
    }
    assert result.summary["accuracy_mean"] == run.summary["accuracy_mean"]
    for name in ("rounds", "clients"):
        pd.testing.assert_frame_equal(
            getattr(result, name), getattr(run, name), check_dtype=False, check_exact=True
        )
    x = np.zeros((1, 28, 28, 3), np.uint8)
    assert torch.equal(fs.load_model(result, 2)(x), fs.load_model(run, 2)(x))
    with pytest.raises(fs.ConfigError, match="stored code is never executed"):
        fs.load_run(*arguments)
    with pytest.raises(fs.ConfigError, match=r"merge=mean: the run used the built-in"):
        fs.load_run(*arguments, backbone=network, merge="mean")
    with pytest.raises(fs.ConfigError, match="no checkpoint of the run 'other'"):
        fs.load_run(arguments[0], "other")
    (tmp_path / "net.py").write_text(NET.replace("nn.Flatten()", "nn.Flatten(1)"))
    with pytest.raises(fs.ConfigError, match=r"backbone=\S*net.py:make changed since .*; pass the"):
        fs.load_run(*arguments, backbone=network)
    with pytest.warns(UserWarning, match=r"net.py:make changed since the run, so predictions"):
        fs.load_run(*arguments, backbone=network, changed=True)


@pytest.mark.parametrize("method", ["fedavg", "fedper"])
def test_a_run_without_ray_probes_its_model_once(method, monkeypatch):
    probes, probe = [], probing.ModelProbe.run
    monkeypatch.setattr(probing.ModelProbe, "run", lambda self: probes.append(probe(self)))
    assert fs.run(fs.preset(method, backbone=Plain, **KEYS)).summary["status"] == "completed"
    assert len(probes) == 1


@pytest.mark.slow
def test_custom_model_may_share_a_builtin_name(tmp_path):
    def cnn(num_classes):
        return nn.Sequential(nn.Flatten(), nn.Linear(784, num_classes))

    run = fs.run(fs.preset("fedavg", backbone=cnn, **KEYS), results=str(tmp_path))
    arguments = str(tmp_path / "runs"), run.config.run_id
    assert fs.load_run(*arguments, backbone=cnn).config == run.config
    with pytest.raises(fs.ConfigError, match=r"backbone.name=.*cnn: stored code is never executed"):
        fs.load_run(*arguments)


def test_reading_results_never_runs_code(tmp_path):
    (tmp_path / "evil.py").write_text(f"open({str(tmp_path / 'ran')!r}, 'w')\nclass X: pass")
    tree = json.loads(fs.preset("fedavg").json_text())
    for code in ({}, {"code": ""}, {"code": "abc"}):
        for slot in ("merge", "backbone", "data"):
            name = "partition" if slot == "data" else "name"
            part = {name: f"{tmp_path / 'evil.py'}:X", **code}
            with pytest.raises(fs.ConfigError, match="stored code is never executed"):
                from_json(json.dumps({**tree, slot: part}))
    for odd in ("3", "{", '{"merge": 3}', '{"merge": {"name": {}}}', '{"rounds": "x"}'):
        with pytest.raises(fs.ConfigError):
            from_json(odd)
    assert not (tmp_path / "ran").exists()


def test_model_path_is_checked_before_training(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    for path, expected in (
        ("m.pt", "ends in .safetensors"),
        ("no/m.safetensors", "does not exist"),
    ):
        assert run_command(cli, ["run", "fedavg", "--save-model", path, *WORDS]) == BAD_INPUT
        assert expected in capsys.readouterr().err
    (tmp_path / "m.safetensors").write_bytes(b"no")
    with pytest.raises(fs.ConfigError, match=r"m.safetensors: "):
        fs.load_model("m.safetensors")


class Sensors(nn.Module):
    """Modifies its input in place and reassigns a buffer."""

    def __init__(self, num_classes):
        super().__init__()
        self.out = nn.Linear(6, num_classes)
        self.register_buffer("mean", torch.zeros(6))

    def forward(self, x):
        x -= 3
        x /= 2
        if self.training:
            self.mean = 0.9 * self.mean + 0.1 * x.detach().mean(0)
        return self.out(x - self.mean)


def test_model_may_modify_inputs_and_reassign_buffers():
    rng = np.random.default_rng(0)
    x, y = rng.normal(3, 2, (80, 6)).astype(np.float32), np.arange(80) % 2
    keys = {"data.clients": 2, "data.partition": "iid", "rounds": 3, "eval_every": 1}
    run = fs.run(fs.preset("fedavg", data=(x, y), backbone=Sensors, **keys))
    loaded = fs.load_model(run)
    assert loaded.network.mean.abs().max() > 0.01
    test = run.config.data.load().test
    right = loaded(test.images[0][test.rows]).argmax(1).numpy() == test.labels
    assert right.mean() == pytest.approx(run.summary["accuracy_mean"])


def pretrained(num_classes):
    """Build a frozen body that includes BatchNorm, followed by a trainable head."""
    body = nn.Sequential(nn.Flatten(), nn.Linear(784, 12), nn.BatchNorm1d(12), nn.ReLU())
    return nn.Sequential(body.requires_grad_(False), nn.Linear(12, num_classes))


class Evaluating(nn.Module):
    """Keeps BatchNorm in eval mode, as is common in fine-tuning."""

    def __init__(self, num_classes):
        super().__init__()
        self.net = normed()

    def train(self, mode=True):
        super().train(mode)
        for each in self.modules():
            if isinstance(each, nn.BatchNorm1d):
                each.eval()
        return self

    def forward(self, x):
        return self.net(x)


@pytest.mark.parametrize("make", [pretrained, Evaluating])
def test_frozen_batch_norm_keeps_its_statistics(problem, make):
    assert not learner(problem, make).network._buffer_paths


def test_second_gradient_pass_does_not_update_buffers():
    """SAM takes two gradients of each batch."""
    keys = {**KEYS, "rounds": 1, "eval_every": 1, "local.steps": 1, "regime.participation": 1}
    result = [
        fs.run(fs.preset("fedavg", backbone=normed, optimizer=each, **keys)).payload
        for each in ("sgd", "sam")
    ]
    names = [name for name in result[0] if name.startswith("sent.buffers.")]
    assert len(names) == 3 and same(*({k: p[k] for k in names} for p in result))


class Skipping(nn.Module):
    """Skips a layer with a very small probability."""

    def __init__(self, num_classes):
        super().__init__()
        self.body, self.out = nn.Linear(784, 784), nn.Linear(784, num_classes)

    def forward(self, x):
        x = x.flatten(1)
        if not (self.training and torch.rand(()) < 1e-6):
            x = x + self.body(x)
        return self.out(x)


def test_rare_random_events_are_detected(problem):
    stacked = learner(problem, Skipping)
    assert stacked.one_by_one and stacked.random and "torch.rand" in stacked.plain_reason


def checkpointed(num_classes):
    class Checkpointed(Plain):
        def forward(self, x):
            return checkpoint(super().forward, x, use_reentrant=False)

    return Checkpointed(num_classes)


def static(num_classes):
    norm = nn.BatchNorm1d(12, track_running_stats=False)
    return nn.Sequential(nn.Flatten(), nn.Linear(784, 12), norm, nn.Linear(12, num_classes))


class Auxiliary(Plain):
    """Returns an auxiliary output in training mode."""

    def forward(self, x):
        result = super().forward(x)
        return (result, result) if self.training else result


@pytest.mark.parametrize("make", [checkpointed, static])
def test_checkpointing_and_batch_statistics_give_the_gradients_of_pytorch(problem, make):
    stacked = learner(problem, make)
    payload = stacked.initial([0], init="shared")
    x, y, counts = batch(problem, stacked, [8])
    model = stacked.one(payload).requires_grad_().train()
    F.cross_entropy(model(stacked.ready(x)), y).backward()
    expected = {
        name: model.get_parameter(k).grad for name, k in stacked.network._trained_paths.items()
    }
    assert all_close(stacked.gradients(payload, x, y, counts)[0], expected)


def test_ambiguous_outputs_in_training_mode_are_rejected(problem):
    with pytest.raises(ValueError, match="2 of the model's outputs"):
        learner(problem, Auxiliary)
