"""Which path a model takes, and that the plain path agrees with the fast ones and with PyTorch."""

import copy
from functools import partial

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.nn.utils import prune
from torch.utils.checkpoint import checkpoint

import fedscale as fs
from fedscale.cli.main import cli
from fedscale.engine.problems import load_problem
from fedscale.models.inspection.writes import written_tensors
from fedscale.sweep.options import run_command
from tests.support import tabular
from tests.support.tiny_run import finish, same

RNG = np.random.default_rng(0)
X, Y = RNG.normal(size=(60, 8)).astype(np.float32), np.arange(60) % 3
OWNERS = np.repeat([0, 1, 2], [20, 16, 12])


def configure(make, method="fedavg", **keys):
    common = {"data.partition": "natural", "data.scale": "none", "regime.participation": 1}
    common |= {"local.batch_size": 8, "local.lr": 0.1, "rounds": 2, "eval_every": 1}
    data = (X[:48], Y[:48], OWNERS), (X[48:], Y[48:])
    return fs.preset(method, backbone=make, data=data, cpus_per_worker=1, **common | keys)


def learner_of(make, **keys):
    config = configure(make, **keys)
    return config.backbone.learner(config, load_problem(config), "float32", "cpu")


class Net(nn.Module):
    """Applies `function(self, hidden)` between two linear layers."""

    def __init__(self, function=lambda self, h: F.dropout(h.relu(), 0.3, self.training)):
        super().__init__()
        self.first, self.last, self.function = nn.Linear(8, 8), nn.Linear(8, 3), function
        self.register_buffer("shift", torch.zeros(8))

    def forward(self, x):
        return self.last(self.function(self, self.first(x)))


def net(function):
    return lambda: Net(function)


def keeps(self, h):
    self.hidden = h
    return h


@pytest.mark.parametrize(
    ("function", "reason"),
    [
        (lambda self, h: h.view(h.size(0), 2, 4).softmax(-1).reshape(len(h), -1), ""),
        (lambda self, h: torch.cat([h[:, :4].sin(), h[..., 4:] * 2], 1) - self.shift, ""),
        (lambda self, h: h * 2 if len(h) > 100 else h, "the batch size"),
        (lambda self, h: h / h.shape[0], "the batch size"),
        (lambda self, h: h * 2 if h.amax(1) is None or (h > 1e9).any() else h, "Tensor.any"),
        (lambda self, h: h + 0 * h.mean(0), "mean across samples"),
        (lambda self, h: h + torch.randn_like(h) if self.training else h, "torch.randn_like"),
        (lambda self, h: h.detach(), "Tensor.detach"),
        (keeps, "keeps assigns hidden"),
    ],
)
def test_only_known_code_takes_a_fast_path(function, reason):
    found = learner_of(net(function)).plain_reason
    assert reason in found and bool(found) == bool(reason)


def test_torchvision_resnet_keeps_its_fast_path():
    from torchvision.models.resnet import BasicBlock

    def make():
        layers = nn.Unflatten(1, (2, 2, 2)), BasicBlock(2, 2), nn.Flatten(), nn.Linear(8, 3)
        return nn.Sequential(*layers)

    assert not learner_of(make).plain_reason


def test_a_global_hook_is_not_hidden_by_a_cached_learner():
    config = configure(Net)
    before = config.backbone.learner_key(config)
    with nn.modules.module.register_module_forward_hook(lambda *_: None):
        assert config.backbone.learner_key(config) != before
        assert learner_of(Net).plain_reason == "global hooks are registered"


class Pulling(fs.Local):
    """Its correction uses the rows of all clients, which take equally many steps here."""

    def train(self, me):
        return me.fit(correct=lambda g, p: g + 0.5 * (p - me.trained)).params


class Distilling(fs.Local):
    def train(self, me):
        def loss(own, y, teacher):
            distance = (own.features - teacher.features).square().mean(1)
            return F.cross_entropy(own.logits, y, reduction="none") + distance

        return me.fit(loss=loss, models={"teacher": me.trained}).params


@pytest.mark.slow_except("*momentum*", "*scaffold*", "*lora*")
@pytest.mark.parametrize(
    "keys",
    [
        {"optimizer.momentum": 0.9, "optimizer.weight_decay": 0.1, "optimizer.max_grad_norm": 0.3},
        {"optimizer.name": "adamw", "optimizer.carry": True, "local.lr": 0.01},
        {"optimizer.name": "sam"},
        {"local.name": "fedprox", "local.mu": 1},
        {"local.name": "scaffold", "regime.average": "uniform"},
        {"local": Pulling(), "local.steps": 2},
        {"local": Distilling()},
        {"backbone.train": "head"},
        {"backbone.train": "lora", "lora.dropout": 0.2, "merge.name": "products"},
        {"privacy.noise": 0.5, "privacy.randomness": "seed"},  # A key gives each run its own noise.
        {"devices.name": "uniform"},
    ],
    ids=lambda keys: str(next(iter(keys.items())))[:40],
)
def test_the_plain_path_equals_the_fast_one_also_with_dropout(keys):
    fast, plain = (fs.run(configure(Net, fast_paths=each, **keys)) for each in (True, False))
    assert fast.config.run_id != plain.config.run_id
    for name, value in fast.payload.items():
        np.testing.assert_allclose(plain.payload[name], value, atol=2e-5, err_msg=name)
    for column in {"loss", "test_loss", "sim_seconds"} & {*fast.rounds}:
        np.testing.assert_allclose(plain.rounds[column], fast.rounds[column], atol=1e-4)


def test_large_batches_get_the_dropout_masks_of_their_parts():
    results = []
    for fast_paths in (True, False):
        learner = learner_of(Net, fast_paths=fast_paths)
        payload = learner.initial([0], init="shared")
        batch = torch.tensor(X[:10]), torch.tensor(Y[:10]), [10]
        results.append(dict(learner.gradients(payload, *batch, chunk=4)[0]))
    torch.testing.assert_close(*results)


def test_the_builtin_cnn_has_a_plain_path_and_prompts_refuse_it():
    keys = {"data.clients": 2, "data.train_size": 24, "data.test_size": 10, "rounds": 1}
    keys |= {"local.random_flip": True, "regime.participation": 1}
    fast, plain = (fs.run(fs.preset("fedavg", fast_paths=each, **keys)) for each in (True, False))
    tabular.assert_close(plain.payload, fast.payload, 1e-5)
    with pytest.raises(fs.ConfigError, match=r"fast_paths=false: .* has no plain path"):
        fs.preset("dfrost", fast_paths=False)


def test_the_dry_run_names_each_path(capsys, monkeypatch):
    monkeypatch.setattr("fedscale.sweep.estimates.duration.BUDGET", 30)
    monkeypatch.setattr("fedscale.sweep.estimates.duration.preview", lambda *_: ())
    words = "sweep fedavg data.name=synthetic backbone.name=mlp fast_paths=true,false --dry-run"
    assert run_command(cli, words.split()) == 0
    text = " ".join(capsys.readouterr().out.split())
    assert "backbone.name=mlp: fast path with batched linear layers (it has no hooks" in text
    assert "backbone.name=mlp: plain module (fast_paths=false)" in text


class Sometimes(Net):
    """Uses `extra` only for small batches, and counts its steps in an attribute."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.extra, self.steps = nn.Linear(8, 8), [0]

    def forward(self, x):
        self.steps[0] += self.training
        h = self.first(x) * min(1, 0.5 + 0.2 * self.steps[0])
        return self.last(self.extra(h) if len(x) < 8 else h)


def test_attributes_and_skipped_adam_steps_survive_resuming(tmp_path):
    config = configure(Sometimes, **{"optimizer.name": "adam", "optimizer.carry": True})
    whole = finish(tabular.start(config)).payload()
    assert whole["kept.moments.0.skipped"].max(1).tolist() == [4, 4, 2]
    tabular.start(config, tmp_path).advance()
    resumed = tabular.start(config, tmp_path, resume=True)
    assert resumed.committed == 1 and same(finish(resumed).payload(), whole)


def with_closures():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 8), nn.ReLU(), nn.Linear(8, 3))
    prune.l1_unstructured(model[2], "weight", 0.3)
    model[0].bias.register_hook(lambda grad: grad * (model[0].bias > 0))
    model.loss = lambda z, y: F.cross_entropy(z, y) + 0.1 * model[0].weight.abs().sum()
    return model


class TrainsCopy(fs.Algorithm):
    def client_update(self, client, message):
        client.train(model := copy.deepcopy(client.model))
        return {"model": model.state_dict()}


@pytest.mark.slow_except("default")
@pytest.mark.parametrize("keys", [{}, {"algorithm": TrainsCopy()}], ids=["default", "algorithm"])
def test_copies_of_an_instance_keep_their_hooks_and_closures(keys):
    instance = with_closures()
    expected = fs.run(configure(with_closures)).payload
    result = fs.run(configure(instance, **keys)).payload
    tabular.assert_close({name: result[name] for name in expected}, expected, 1e-5)
    torch.testing.assert_close(instance.state_dict(), with_closures().state_dict())


def test_checkpointed_dropout_is_recomputed_with_the_same_mask():
    def gradients(reentrant):
        function = partial(checkpoint, lambda h: F.dropout(h).tanh(), use_reentrant=reentrant)
        learner = learner_of(net(lambda self, h: function(h)))
        payload = learner.initial([0], init="shared")
        grads = learner.gradients(payload, torch.tensor(X[:1]), torch.tensor(Y[:1]), [1])[0]
        return grads["body.first.bias"][0] == 0, grads["head.weight"][0, 0] == 0

    for reentrant in (False, True):
        backward, forward = gradients(reentrant)
        assert forward.any() and torch.equal(backward, forward)


class Writes(nn.Module):
    def __init__(self):
        super().__init__()
        for name in ["a", "b", "c", "d", "e", "f", "index", "position", "mask"]:
            self.register_buffer(name, torch.zeros(2))

    def forward(self, x):
        x += self.position[: len(x)]
        x[self.index] += 1
        x[0] = self.position
        x.masked_fill_(self.mask, 0)
        self.a = x
        self.b.data.mul_(2)
        self.c[0] = 1
        self.d[x] += 1
        return self.update(x)

    def update(self, x):
        alias = self.e
        alias.add_(x)
        self.f.data += x

    def reset(self):
        self.mask.zero_()


def test_writes_to_buffers_are_found_in_the_code():
    assert [*written_tensors(Writes())] == [*"abcdef"]


def test_a_hidden_late_write_to_a_buffer_stops_the_run():
    def late(self, h):
        if self.training and len(h) == 8:
            next(self.buffers()).add_(1)
        return h

    with pytest.raises(Exception, match="the buffer shift changed in training"):
        fs.run(configure(net(late)))


@pytest.mark.parametrize("fast_paths", [True, False])
def test_one_output_channel_trains_with_binary_cross_entropy(fast_paths):
    def make():
        torch.manual_seed(0)
        return nn.Sequential(nn.Conv2d(2, 1, 3, padding=1))

    x = RNG.normal(size=(12, 2, 6, 6)).astype(np.float32)
    masks = (x[:, 0] > 0).astype(np.int64)
    keys = {"data.clients": 2, "data.partition": "iid", "data.scale": "none", "local.lr": 0.5}
    keys |= {"task.name": "segmentation", "regime.participation": 1, "local.epochs": 1, "rounds": 1}
    data = (x[:8], masks[:8]), (x[8:], masks[8:])
    run = fs.run(fs.preset("fedavg", backbone=make, data=data, fast_paths=fast_paths, **keys))
    model, inputs = make(), torch.tensor(x)
    F.binary_cross_entropy_with_logits(model(inputs[:8]), (inputs[:8, :1] > 0).float()).backward()
    torch.optim.SGD(model.parameters(), 0.5).step()
    logits = fs.load_model(run)(x)
    torch.testing.assert_close(logits[:, 1:] - logits[:, :1], model(inputs))


def test_a_model_that_packs_sequences_loads():
    class Packing(nn.Module):
        def __init__(self):
            super().__init__()
            self.gru, self.out = nn.GRU(2, 4, batch_first=True), nn.Linear(4, 3)

        def forward(self, x, lengths):
            packed = nn.utils.rnn.pack_padded_sequence(x, lengths, True, enforce_sorted=False)
            return self.out(self.gru(packed)[1][-1])

    inputs = X.reshape(60, 4, 2), np.arange(60) % 4 + 1
    keys = {"data.clients": 2, "data.partition": "iid", "rounds": 1}
    run = fs.run(fs.preset("fedavg", backbone=Packing, data=(inputs, Y), **keys))
    assert not run.summary["warnings"] and fs.load_model(run)(inputs).shape == (60, 3)


def test_an_algorithm_may_train_an_auxiliary_head():
    def make(kind="any name is a setting"):
        model = Net()
        model.auxiliary = nn.Linear(8, 3)
        return model

    assert "self.auxiliary is never trained" in learner_of(make).notes[0]
    assert not learner_of(make, algorithm=TrainsCopy()).notes
