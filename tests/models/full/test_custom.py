"""Networks that a user brings: stacked as one by one, taken home, refused in one line."""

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
from fedscale.cli import cli
from fedscale.config import from_json
from fedscale.engine.problems import load_problem
from fedscale.local import ondemand
from fedscale.models import registry, weights
from fedscale.models.full import probing
from fedscale.models.full.network import Network
from fedscale.models.prompted.fast import scaled
from fedscale.models.weights import WeightsUnavailable
from fedscale.payload import DRAWS, Payload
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
    """The package's CNN with channels 8-16, as anybody would write it."""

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


def alone(model, payload, *given):
    model.one_by_one = True
    found = model.gradients(payload, *given)
    model.one_by_one = False
    return found


def near(a, b, limit=1e-5):
    return a.keys() == b.keys() and all(float((a[k] - b[k]).abs().max()) < limit for k in a)


@pytest.mark.parametrize("counts", [[20, 20, 20], [20, 7, 1, 13], [5]], ids=str)
def test_the_packages_cnn_as_a_module_has_its_gradients(problem, counts):
    run = fs.preset("fedavg", **KEYS)
    cnn, own = run.backbone.learner(run, problem, "float32", "cpu"), learner(problem, Plain)
    assert not own.one_by_one and not own.notes
    there = cnn.initial(range(len(counts)), seed=0, init="per_client")
    names = {name: name if name.startswith("head") else f"body.{name}" for name in there}
    here = Payload({names[name]: value for name, value in there.items()})
    grads, losses = cnn.gradients(there, *batch(problem, cnn, counts))
    found, own_losses = own.gradients(here, *batch(problem, own, counts))
    assert near({names[k]: g for k, g in grads.items()}, found)
    assert (losses - own_losses).abs().max() < 1e-5
    test = problem.dataset.test
    scores = [
        m.evaluate(p, m.inputs(test.images[0]), torch.tensor(test.labels))
        for m, p in ((cnn, there), (own, here))
    ]
    assert torch.equal(scores[0][0], scores[1][0])
    assert (scores[0][1] - scores[1][1]).abs().max() < 1e-5


@pytest.mark.parametrize("train", ["all", "lora", "head"])
@pytest.mark.parametrize("make", [small, normed])
def test_together_as_alone(problem, make, train):
    """Batch norm, dropout, LoRA, ragged batches: vmap and a loop over clients agree."""
    own = learner(problem, make, **{"backbone.train": train})
    assert not own.one_by_one
    assert own.random == (make is normed and train != "head")
    first = own.initial(range(4), init="shared")
    payload = Payload({k: v + 0.1 * torch.rand_like(v) for k, v in first.items()})
    payload[DRAWS] = torch.tensor([5, 6, 7, 8])
    held = [Payload({k: v.clone() for k, v in payload.items()}) for _ in range(2)]
    given = batch(problem, own, [9, 4, 9, 1])
    together, _ = own.gradients(held[0], *given)
    assert near(together, alone(own, held[1], *given)[0])
    assert near(held[0], held[1])  # running statistics too
    moved = [name for name in held[0] if not torch.equal(held[0][name], payload[name])]
    counted = [name for name in moved if name.startswith("sent.buffers.")]
    assert len(counted) == (3 if make is normed and train == "all" else 0)
    assert set(moved) == {DRAWS, *counted}


class Masked(nn.Module):
    """Leaves out the padding of tokens, as text models do; of padding alone it makes NaN."""

    def __init__(self, num_classes):
        super().__init__()
        self.embed = nn.Embedding(50, 8, padding_idx=0)
        self.out = nn.Linear(8, num_classes)

    def forward(self, x):
        known = (x > 0).unsqueeze(-1)
        return self.out((self.embed(x) * known).sum(1) / known.sum(1))


def test_clients_with_fewer_samples_get_no_sample_of_zeros():
    rng = np.random.default_rng(0)
    tokens = rng.integers(1, 50, (60, 6)) * (np.arange(6) < rng.integers(1, 7, (60, 1)))
    labels, owner = rng.integers(3, size=60), np.repeat([0, 1, 2], [35, 20, 5])
    keys = {"data.partition": "natural", "regime.participation": 1, "rounds": 2, "eval_every": 1}
    run = fs.run(fs.preset("fedavg", data=(tokens, labels, owner), backbone=Masked, **keys))
    assert not run.summary["warnings"]
    assert run.summary["status"] == "completed" and np.isfinite(run.rounds["loss"]).all()


def test_dropout_does_not_depend_on_who_is_computed_too(problem):
    own = learner(problem, normed)
    payload = own.initial(range(3), init="shared") | {DRAWS: torch.tensor([5, 6, 7])}
    inputs, labels, _ = batch(problem, own, [8, 8, 8])
    three, _ = own.gradients(
        payload.at(slice(None)) | {DRAWS: torch.tensor([5, 6, 7])}, inputs, labels, [8, 8, 8]
    )
    one, _ = own.gradients(payload.at(slice(1, 2)), inputs[8:16], labels[8:16], [8])
    assert near(three.at(slice(1, 2)), one, 1e-6)


def test_what_cannot_be_stacked_runs_client_by_client_and_says_so():
    found = fs.run(fs.preset("fedavg", backbone=Branching, **KEYS))
    assert "computed for one client at a time, which is slower" in found.summary["warnings"]


class Tied(nn.Module):
    """What goes in and what comes out share a weight, and a layer is used twice."""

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


@pytest.mark.parametrize("train", ["all", "lora"])
def test_shared_weights_are_one(problem, train, tmp_path):
    run = fs.run(fs.preset("fedavg", backbone=Tied, **KEYS, **{"backbone.train": train}))
    images = torch.from_numpy(problem.dataset.test.images[0]).permute(0, 3, 1, 2)[:, :1] / 255
    fs.save_model(run, tmp_path / "m.safetensors")
    last = run.clients[run.clients["round"] == 2].set_index("client")["accuracy"]
    for client in (0, 3):
        home = fs.load_model(run, client=client)
        assert home.network.other.weight is home.network.back.weight
        right = home(images).argmax(1).numpy() == problem.dataset.test.labels
        assert right.mean() == pytest.approx(last[client])
        file = fs.load_model(tmp_path / "m.safetensors", client=client, backbone=Tied)
        torch.testing.assert_close(file(images), home(images), rtol=0, atol=0)


class Doubled(Plain):
    """Its last layer does not make the output alone."""

    def forward(self, x):
        return 2 * super().forward(x)


class Capped(Plain):
    """The same, where its first weights do not show it."""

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


class Drawing(Plain):
    """What its last layer reads is new each time."""

    def forward(self, x):
        return super().forward(x + torch.rand_like(x))


@pytest.mark.parametrize(
    ("network", "deep"),
    [(Plain, True), (Doubled, False), (Capped, False), (Named, False), (Drawing, False)],
)
def test_what_is_frozen_is_computed_once(network, deep, monkeypatch):
    run = fs.preset("fedavg", backbone=network, **KEYS, **{"backbone.train": "head"})
    assert run.backbone.learner(run, load_problem(run), "float32", "cpu").network.deep == deep
    found = fs.run(run)
    if deep:
        monkeypatch.setattr(Network, "deepen", lambda *_: None)
        each_time = fs.run(run)
        for name, value in each_time.payload.items():
            np.testing.assert_allclose(found.payload[name], value, atol=1e-5)
        assert found.summary["accuracy_mean"] == each_time.summary["accuracy_mean"]
    test = load_problem(run).dataset.test.images[0]
    assert fs.load_model(found)(test).shape == (len(test), 10)


def test_what_is_read_of_large_pictures_is_kept(monkeypatch):
    monkeypatch.setattr(ondemand, "KEPT_BYTES", 50_000)
    read, images = Network.read, []
    monkeypatch.setattr(Network, "read", lambda self, x: images.append(len(x)) or read(self, x))
    network = nn.Sequential(nn.Flatten(), nn.Linear(784, 10), nn.ReLU(), nn.Linear(10, 10))
    fs.run(fs.preset("fedavg", backbone=network, **KEYS, **{"backbone.train": "head"}))
    assert 160 <= sum(images) < 200  # 120 to train on, 40 to test on, and a few tries


def test_a_last_layer_that_is_also_elsewhere_changes_what_it_reads(problem):
    assert not learner(problem, Both, **{"backbone.train": "head"}).network.deep


class Both(nn.Module):
    """Its last layer is its first, too."""

    def __init__(self):
        super().__init__()
        self.first = nn.Linear(784, 10)
        self.out = nn.Linear(10, 10)
        self.first_again = nn.Linear(10, 10)
        self.first_again.weight = self.out.weight

    def forward(self, x):
        return self.out(self.first_again(self.first(x.flatten(1))).relu())


def test_what_a_function_is_made_with_is_in_the_runs_name():
    def factory(width, act=F.relu):
        def make(num_classes):
            return nn.Sequential(nn.Flatten(), nn.Linear(784, width), nn.Linear(width, num_classes))

        make.__defaults__ = ()
        return make if act is F.relu else lambda num_classes, act=act: make(num_classes)

    names = [fs.preset("fedavg", backbone=factory(*a)).run_id for a in ((8,), (9,), (8, torch.sin))]
    assert len({*names}) == 3 and names[0] == fs.preset("fedavg", backbone=factory(8)).run_id


@pytest.mark.parametrize("method", ["fedavg", "fedprox", "scaffold", "dpsgd"])
def test_methods_train_it(method):
    keys = {**KEYS, "rounds": 6, "eval_every": 3, "graph.degree": 2, "regime.participation": 1}
    run = fs.preset(method, "offline", {**keys, "local.lr": 0.1}, [], backbone=normed)
    found, again = fs.run(run), fs.run(run)
    assert found.rounds["loss"].iloc[-1] < found.rounds["loss"].iloc[0]
    assert all(np.array_equal(found.payload[k], again.payload[k]) for k in found.payload)
    if method == "fedavg":  # all hold the server's, statistics included
        mean = found.payload["sent.buffers.2.running_mean"]
        assert (mean == mean[0]).all() and mean.any()


def test_an_own_loss_is_followed(problem):
    class Smooth(nn.Module):
        def __init__(self):
            super().__init__()
            self.out = nn.Linear(784, 10)
            self.loss = nn.CrossEntropyLoss(label_smoothing=0.5)

        def forward(self, x):
            return self.out(x.flatten(1))

    own = learner(problem, Smooth())
    payload = own.initial(range(2), init="shared")
    inputs, labels, counts = batch(problem, own, [6, 3])
    _, losses = own.gradients(payload, inputs, labels, counts)
    logits = own.logits(payload, inputs)[0]
    told = F.cross_entropy(logits[:6], labels[:6], label_smoothing=0.5)
    assert abs(float(losses[0] - told)) < 1e-5


def test_an_object_starts_from_its_weights_which_are_in_the_runs_name():
    network = small()
    run = fs.preset("fedavg", backbone=network, **KEYS)
    again = fs.preset("fedavg", backbone=network, **KEYS)
    with torch.no_grad():
        network[1].weight.add_(1)
    assert run.run_id == again.run_id
    assert fs.preset("fedavg", backbone=network, **KEYS).run_id != run.run_id
    found = fs.run(run.replace({"backbone.train": "head"}))
    assert set(found.payload) == {"head.weight", "head.bias"}
    kept = fs.load_model(found).network[1].weight
    assert torch.allclose(kept, network[1].weight - 1, atol=1e-6)


@pytest.mark.parametrize("keys", [{}, {"backbone": small}], ids=["the package's", "own"])
def test_whole_networks_are_trained_in_the_precision_that_is_recorded(keys):
    keys = {**KEYS, "regime.participation": 1.0, **keys}
    runs = [fs.run(fs.preset("fedavg", precision=p, **keys)) for p in ("float32", "bfloat16")]
    assert [run.summary["precision"] for run in runs] == ["float32", "bfloat16"]
    exact, half = (run.payload["head.weight"] for run in runs)
    assert exact.dtype == half.dtype == np.float32
    assert 1e-6 < np.abs(exact - half).max() < 1e-2


class Adds(nn.Module):
    """Its sum has no bfloat16."""

    def __init__(self):
        super().__init__()
        self.out = nn.Linear(784, 10)

    def forward(self, x):
        h = self.out(x.flatten(1))
        return torch.zeros(len(h), 10).index_add(1, torch.arange(10), h)


def test_what_cannot_be_computed_in_bfloat16_is_refused_before_it_starts():
    found = fs.run(fs.preset("fedavg", backbone=Adds, precision="auto", **KEYS))
    assert found.summary["precision"] == "float32"
    with pytest.raises(fs.ConfigError, match=r"index_add_\(\).*BFloat16"):
        fs.run(fs.preset("fedavg", backbone=Adds, precision="bfloat16", **KEYS))


def test_statistics_of_batch_norm_are_the_last_ones_not_summed_changes():
    """With a momentum of 1 and whole batches they are the mean of a client's own pictures."""

    def network():
        return nn.Sequential(nn.Flatten(), nn.BatchNorm1d(784, momentum=1.0), nn.Linear(784, 10))

    keys = {**KEYS, "local.batch_size": 120, "local.steps": 1, "rounds": 1, "eval_every": 1}
    name = "sent.buffers.1.running_mean"
    cycle = {"regime.tau_r": 0, "regime.tau_a": 2}
    run = fs.preset("ssdfl", backbone=network, overrides={**keys, **cycle})
    mixed = fs.run(run)
    server = {"regime.average": "none", "regime.participation": 1}
    keys |= {"data": run.data, **server}
    alone = fs.run(fs.preset("fedavg", backbone=network, overrides=keys))
    right = alone.payload[name]
    assert np.allclose(mixed.payload[name], right, atol=1e-5) and np.ptp(right, axis=0).max() > 0.1


def test_timm_by_name():
    small_keys = {**KEYS, "data.train_size": 40, "data.test_size": 10, "data.clients": 2}
    keys = {"backbone.name": "timm:test_resnet", "backbone.weights": "random", "rounds": 1}
    found = fs.run(fs.preset("fedavg", **{**small_keys, **keys, "backbone.train": "lora"}))
    assert found.summary["status"] == "completed" and not found.summary["warnings"]
    assert {name.split(".")[0] for name in found.payload} == {"lora", "head"}


def test_published_weights_tell_more_than_random_ones(tmp_path, monkeypatch):
    try:
        weights.load(registry.find("timm:resnet18"))
    except WeightsUnavailable as error:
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
    home = fs.load_model(tmp_path / "m.safetensors")
    large = np.zeros((1, 50, 40, 3), np.uint8)
    assert torch.equal(home(large), home(large[:, :28, :28])) and home(large).isfinite().all()


def test_prompts_join_a_transformer_of_timm():
    """It is frozen then, as the package's own are, and goes home."""
    keys = {**KEYS, "rounds": 1, "eval_every": 1, "graph.degree": 2, "local.steps": 1}
    keys |= {"data.train_size": 40, "data.test_size": 10}
    network = {"backbone.name": "timm:vit_tiny_patch16_224", "backbone.weights": "random"}
    network["precision"] = "float32"
    run = fs.preset("dfrost", "offline", {**keys, **network}, [])
    found = fs.run(run)
    held = {name: value.shape for name, value in found.payload.items() if "kept" not in name}
    assert held == {
        "prompts": (4, 8, 192),
        "head.weight": (4, 40, 192),
        "head.bias": (4, 40),
    }
    test = load_problem(run).dataset.test
    module = weights.drawn(registry.find("timm:vit_tiny_patch16_224"))
    pictures = scaled(test.images[0], run.backbone.spec, torch.device("cpu"))
    x = module._pos_embed(module.patch_embed(pictures))
    own = torch.tensor(found.payload["prompts"][1]).expand(len(x), -1, -1)
    x = module.norm(module.blocks(torch.cat([x[:, :1], own, x[:, 1:]], 1)))[:, 0]
    head = [torch.tensor(found.payload[f"head.{name}"][1]) for name in ("weight", "bias")]
    right = F.linear(x, *head)
    assert torch.allclose(fs.load_model(found, client=1)(test.images[0]), right, atol=1e-3)


def test_attention_is_stacked(problem, recwarn):
    """Also by modules that ask torch for its fastest kernel."""
    own = learner(problem, Attending)
    assert not own.one_by_one and not [w for w in recwarn if "performance drop" in str(w.message)]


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


@pytest.mark.parametrize("kind", MODELS)
def test_a_model_is_taken_home(kind, tmp_path, monkeypatch):
    """From the run and from a file it predicts what was recorded."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "net.py").write_text(NET)
    keys = {**KEYS, "data.name": "fashion", "graph.degree": 2, **MODELS[kind]}
    run = fs.preset(keys.pop("method"), "offline", keys, [])
    found = fs.run(run)
    test = load_problem(run).dataset.test
    recorded = found.clients[found.clients["round"] == found.clients["round"].max()]
    fs.save_model(found, "m.safetensors")
    code = {"backbone": "net.py:make"} if "backbone.name" in keys else {}
    for client in (0, 3):
        logits = fs.load_model(found, client)(test.images[0])
        right = (logits.argmax(1).numpy() == test.labels).mean()
        assert abs(right - recorded["accuracy"].iloc[client]) < 1e-6
        again = fs.load_model("m.safetensors", client, **code)
        assert again.classes == tuple("0123456789")
        assert torch.equal(again(test.images[0]), logits)
        fractions = np.moveaxis(test.images[0], 3, 1) / np.float32(255)  # as torchvision gives them
        assert torch.equal(again(fractions), logits)
        with pytest.raises(ValueError, match=r"a single sample\? Give several"):
            again(test.images[0][0])
        with pytest.raises(ValueError, match=r"from -1 to 1; this model was trained on pictures"):
            again(2 * fractions - 1)
    if code:
        with pytest.raises(
            fs.ConfigError,
            match=r"net.py:make: records hold its name, not",
        ):
            fs.load_model("m.safetensors")
    with pytest.raises(fs.ConfigError, match=r"client=4: allowed are 0 to 3"):
        fs.load_model(found, 4)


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
    ("net.py:SIZE", "SIZE is no subclass of fs.Backbone, no torch.nn.Module and no function"),
    ("net.py:listed", "returns an object of list; it must return a torch.nn.Module"),
    ("net.py:nothing", "returns nothing; it must return a torch.nn.Module"),
    ("net.py:bare", "has no parameters that can be trained"),
    ("net.py:frozen", "has no parameters that can be trained"),
    ("net.py:wide", r"returns \(4, 11\) for 4 samples of 10 classes; it must .* \(4, 10\)"),
    ("net.py:Pair", "returns tuple for 4 samples"),
    ("net.py:wrong", r"fails on a batch of float32 \(4, 1, 28, 28\): RuntimeError: mat1 and mat2"),
    ("net.py:Forward", r"\(4, 1, 28, 28\): net.py:20: RuntimeError: mat1 and mat2"),
    ("net.py:Lost", "its output is not finite"),
    ("net.py:Detached", "its output does not depend on what is trained"),
    ("net.py:asks", "asks for width; allowed are the parameters num_classes and shape"),
    ("net.py:breaks", "fails while it is made: net.py:13: ZeroDivisionError"),
    ("net.py:Loss", "loss returns int, not a tensor of numbers"),
    ("timm:resnet81", "timm has no such network; did you mean timm:resnet"),
    ("net.py:Headless backbone.train=head", "no layer makes the output; allowed: all"),
    ("net.py:Headless merge.head=local", "merge.head=local: no layer of net.py:Headless makes"),
    ("net.py:wide backbone.rank=2", "backbone.rank=2: belongs to backbone.train=lora"),
    ("net.py:wide backbone.train=some", "backbone.train=some: input should be 'all', 'head' or"),
    ("net.py:wide backbone.train=lora backbone.init=per_client", "allowed: shared"),
    (
        "net.py:wide head.name=ridge regime.participation=1 regime.average=uniform",
        "needs a frozen backbone, not net.py:wide; allowed: trained",
    ),
    ("net.py:wide merge.name=ot", "merges prompts; allowed with net.py:wide: mean"),
    ("net.py:wide merge.name=dense", "needs .*backbone.name=cnn"),
    ("net.py:wide prompts.count=3", "has no use for prompts"),
    ("net.py:wide backbone.image_size=64", "has no such setting"),
    (
        "timm:test_resnet backbone.train=prompts backbone.weights=random",
        "takes no prompts, which join a transformer that looks at all patches",
    ),
    (
        "timm:test_vit2 backbone.train=prompts backbone.weights=random prompts.name=text",
        "compares the classes with a network's CLS token",
    ),
    ("timm:test_vit backbone.train=prompts backbone.image_size=60", "nearest: 48 and 64"),
]


@pytest.mark.parametrize("words, told", REFUSED, ids=lambda value: value[:45])
def test_bad_networks_are_refused_before_anything_starts(
    words, told, tmp_path, monkeypatch, capsys
):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "net.py").write_text(BAD)
    status = run_command(
        cli, ["run", "fedavg", f"backbone.name={words.split()[0]}", *words.split()[1:], *WORDS]
    )
    said = capsys.readouterr()
    assert status == BAD_INPUT and said.err.count("\n") == 1, said.err
    assert re.search(told, said.err) and said.out == ""


def test_a_method_that_trains_prompts_does_not_silently_train_another_network():
    keys = {"data.clients": 4, "graph.degree": 2}
    with pytest.raises(fs.ConfigError, match=r"small: takes no prompts.*backbone.train=all, head"):
        fs.preset("dpsgd_pt", backbone=small, **keys)
    with pytest.raises(fs.ConfigError, match=r"cnn: takes no prompts.*of the package or of timm$"):
        fs.preset("dpsgd_pt", **{"backbone.name": "cnn"})
    head = {"name": "timm:resnet18", "train": "head"}
    assert fs.preset("dpsgd_pt", backbone=head, **keys).prompts is None
    whole = fs.preset("dpsgd_pt", "offline", {**keys, "backbone.train": "all"}, backbone=small)
    assert whole.prompts is None


def test_a_worker_does_not_take_over_a_learner_that_lacks_features_for_statistics():
    head = {"backbone.name": "timm:resnet18", "backbone.train": "head"}
    trained, closed = (fs.preset(name, **head) for name in ("fedavg_oneshot", "afl"))
    assert trained.backbone == closed.backbone
    assert trained.backbone.learner_key(trained) != closed.backbone.learner_key(closed)


def test_a_run_comes_back_from_its_records(tmp_path):
    (tmp_path / "net.py").write_text(NET)
    network = f"{tmp_path / 'net.py'}:make"
    keys = {**KEYS, "backbone.name": network, "backbone.train": "lora", "backbone.rank": 2}
    run = fs.run(fs.preset("ditto", **keys), results=str(tmp_path))
    given = str(tmp_path / "runs"), run.config.run_id
    found = fs.load_run(*given, backbone=network)
    assert found.config == run.config and found.samples == run.samples
    assert found.summary.keys() - {"sweep"} == run.summary.keys()
    assert {k: v.tolist() for k, v in found.facts.items()} == {
        k: v.tolist() for k, v in run.facts.items()
    }
    assert found.summary["accuracy_mean"] == run.summary["accuracy_mean"]
    for name in ("rounds", "clients"):
        pd.testing.assert_frame_equal(
            getattr(found, name), getattr(run, name), check_dtype=False, check_exact=True
        )
    x = np.zeros((1, 28, 28, 3), np.uint8)
    assert torch.equal(fs.load_model(found, 2)(x), fs.load_model(run, 2)(x))
    with pytest.raises(fs.ConfigError, match="records hold its name, not its code"):
        fs.load_run(*given)
    with pytest.raises(fs.ConfigError, match=r"merge=mean: the run has none of your own"):
        fs.load_run(*given, backbone=network, merge="mean")
    with pytest.raises(fs.ConfigError, match="has no model of a run 'other'"):
        fs.load_run(given[0], "other")
    (tmp_path / "net.py").write_text(NET.replace("nn.Flatten()", "nn.Flatten(1)"))
    with pytest.raises(fs.ConfigError, match=r"backbone=\S*net.py:make changed since: other code"):
        fs.load_run(*given, backbone=network)
    with pytest.warns(UserWarning, match=r"net.py:make changed since; its models may answer"):
        fs.load_run(*given, backbone=network, changed=True)


def test_a_network_may_have_the_name_of_the_packages(tmp_path):
    def cnn(num_classes):
        return nn.Sequential(nn.Flatten(), nn.Linear(784, num_classes))

    run = fs.run(fs.preset("fedavg", backbone=cnn, **KEYS), results=str(tmp_path))
    given = str(tmp_path / "runs"), run.config.run_id
    assert fs.load_run(*given, backbone=cnn).config == run.config
    with pytest.raises(fs.ConfigError, match=r"backbone.name=.*cnn: records hold its name"):
        fs.load_run(*given)


def test_records_name_code_but_never_run_it(tmp_path):
    (tmp_path / "evil.py").write_text(f"open({str(tmp_path / 'ran')!r}, 'w')\nclass X: pass")
    tree = json.loads(fs.preset("fedavg").json_text())
    for code in ({}, {"code": ""}, {"code": "abc"}):
        for slot in ("merge", "backbone", "data"):
            name = "partition" if slot == "data" else "name"
            part = {name: f"{tmp_path / 'evil.py'}:X", **code}
            with pytest.raises(fs.ConfigError, match="records hold its name"):
                from_json(json.dumps({**tree, slot: part}))
    for odd in ("3", "{", '{"merge": 3}', '{"merge": {"name": {}}}', '{"rounds": "x"}'):
        with pytest.raises(fs.ConfigError):
            from_json(odd)
    assert not (tmp_path / "ran").exists()


def test_a_file_for_the_model_is_checked_before_the_run(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    for path, told in (("m.pt", "ends in .safetensors"), ("no/m.safetensors", "does not exist")):
        assert run_command(cli, ["run", "fedavg", "--save-model", path, *WORDS]) == BAD_INPUT
        assert told in capsys.readouterr().err
    (tmp_path / "m.safetensors").write_bytes(b"no")
    with pytest.raises(fs.ConfigError, match=r"m.safetensors: "):
        fs.load_model("m.safetensors")


class Sensors(nn.Module):
    """Changes its samples in place, and a buffer by putting another tensor there."""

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


@pytest.mark.parametrize("alone", [False, True])
def test_what_a_network_does_to_its_samples_and_buffers(alone, monkeypatch):
    rng = np.random.default_rng(0)
    x, y = rng.normal(3, 2, (80, 6)).astype(np.float32), np.arange(80) % 2
    keys = {"data.clients": 2, "data.partition": "iid", "rounds": 3, "eval_every": 1}
    if alone:
        monkeypatch.setattr(probing, "_draws_beside_dropout", lambda *_: True)
    run = fs.run(fs.preset("fedavg", data=(x, y), backbone=Sensors, **keys))
    assert ("one client at a time" in run.summary["warnings"]) == alone
    home = fs.load_model(run)
    assert home.network.mean.abs().max() > 0.01
    test = run.config.data.load().test
    right = home(test.images[0][test.rows]).argmax(1).numpy() == test.labels
    assert right.mean() == pytest.approx(run.summary["accuracy_mean"])


def pretrained(num_classes):
    """A body that its owner froze, with a batch norm in it, and a new last layer."""
    body = nn.Sequential(nn.Flatten(), nn.Linear(784, 12), nn.BatchNorm1d(12), nn.ReLU())
    return nn.Sequential(body.requires_grad_(False), nn.Linear(12, num_classes))


class Evaluating(nn.Module):
    """Keeps its batch norm in evaluation, as one does to fine-tune."""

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
def test_frozen_batch_norms_stay_as_they_are(problem, make):
    assert not learner(problem, make).network.buffers


def test_a_second_look_at_a_batch_counts_and_draws_nothing_anew():
    """SAM takes two gradients of each batch."""
    keys = {**KEYS, "rounds": 1, "eval_every": 1, "local.steps": 1, "regime.participation": 1}
    found = [
        fs.run(fs.preset("fedavg", backbone=normed, optimizer=each, **keys)).payload
        for each in ("sgd", "sam")
    ]
    names = [name for name in found[0] if name.startswith("sent.buffers.")]
    assert len(names) == 3 and same(*({k: p[k] for k in names} for p in found))


class Skipping(nn.Module):
    """Leaves a layer out, but hardly ever."""

    def __init__(self, num_classes):
        super().__init__()
        self.body, self.out = nn.Linear(784, 784), nn.Linear(784, num_classes)

    def forward(self, x):
        x = x.flatten(1)
        if not (self.training and torch.rand(()) < 1e-6):
            x = x + self.body(x)
        return self.out(x)


def test_rare_draws_are_noticed(problem):
    own = learner(problem, Skipping)
    assert own.one_by_one and own.random and "random numbers" in own.notes[-1]


def anew(num_classes):
    class Anew(Plain):
        def forward(self, x):
            return checkpoint(super().forward, x, use_reentrant=False)

    return Anew(num_classes)


def static(num_classes):
    norm = nn.BatchNorm1d(12, track_running_stats=False)
    return nn.Sequential(nn.Flatten(), nn.Linear(784, 12), norm, nn.Linear(12, num_classes))


class Beside(Plain):
    """Returns more while it is trained."""

    def forward(self, x):
        found = super().forward(x)
        return (found, found) if self.training else found


@pytest.mark.parametrize(
    ("make", "said"),
    [
        (anew, "torch.utils.checkpoint .* not possible"),
        (static, "without running statistics"),
        (Beside, "returns tuple while it is trained"),
    ],
)
def test_what_would_be_wrong_is_refused(problem, make, said):
    with pytest.raises(ValueError) as found:
        learner(problem, make)
    assert re.search(said, f"{found.value} {found.value.__cause__}")
