"""Single-client modules, compared with the batched learners."""

import copy

import numpy as np
import pytest
import torch
from torch import nn

import fedscale as fs
from fedscale.models.modules import features, output_layer
from tests.support.fake_gpu import simulated_gpu
from tests.support.modules import assert_module_matches_learner, setup

RNG = np.random.default_rng(0)
IMAGES, LABELS = RNG.integers(256, size=(24, 8, 8, 3), dtype=np.uint8), np.arange(24) % 3


def configure(backbone, method="fedavg", labels=LABELS, **keys):
    data = (IMAGES[:16], labels[:16]), (IMAGES[16:], labels[16:])
    keys |= {"data.clients": 2, "data.partition": "iid", "regime.participation": 1}
    return fs.preset(method, data=data, backbone=backbone, **keys)


def convolutional(num_classes, width=4):
    layers = nn.Conv2d(3, width, 3), nn.BatchNorm2d(width), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten()
    return nn.Sequential(*layers, nn.Linear(9 * width, num_classes))


class Unusual(nn.Module):
    """Defines its head first, ties and freezes weights, and flattens with `view`."""

    def __init__(self, num_classes):
        super().__init__()
        self.out, self.conv = nn.Linear(6, num_classes), nn.Conv2d(3, 2, 3)
        self.frozen = nn.Linear(72, 6).requires_grad_(False)
        self.first, self.second = nn.Linear(6, 6), nn.Linear(6, 6)
        self.second.weight = self.first.weight
        self.attention = nn.MultiheadAttention(6, 2, batch_first=True)
        self.register_buffer("scale", torch.rand(6))
        self.register_buffer("calls", torch.zeros(()), persistent=False)

    def forward(self, x):
        if self.training:
            self.calls += 1
        h = self.frozen(self.conv(x).view(len(x), -1)) * self.scale
        h = self.second(self.first(h).tanh())[:, None]
        return self.out(self.attention(h, h, h)[0][:, 0])

    def loss(self, logits, labels):
        return nn.functional.cross_entropy(logits, labels, label_smoothing=0.2)


LORA, HEAD = {"backbone.train": "lora"}, {"backbone.train": "head"}
CASES = {
    "linear": ("linear", {}),
    "regression": ("mlp", {"task.name": "regression", "labels": RNG.normal(size=24)}),
    "batch_norm": ("mlp", {"backbone.batch_norm": True}),
    "cnn": ("cnn", {"backbone.channels": "4-6-8"}),
    "custom": (convolutional, {}),
    "instance": (convolutional(3), {}),
    "head": (convolutional, HEAD),
    "lora": (convolutional, LORA | {"lora.alpha": 8, "lora.freeze_a": True}),
    "unusual": (Unusual, {}),
    "unusual_lora": (Unusual, LORA),
}
PROMPTS = {"plain": {}, "none": {"prompts.count": 0}, "pool": {"prompts.name": "pool"}}


@pytest.mark.slow_except("linear", "instance")
@pytest.mark.parametrize("case", CASES)
def test_modules_match_the_learner(case):
    backbone, keys = CASES[case]
    assert_module_matches_learner(configure(backbone, **keys))


@pytest.mark.slow_except("cnn")
@pytest.mark.parametrize("case", ["cnn", "custom", "lora"])
def test_modules_in_bfloat16_and_on_a_gpu(case):
    backbone, keys = CASES[case]
    config = configure(backbone, **keys)
    outputs = []
    for precision in ("float32", "bfloat16"):
        _, factory, _, stored, _ = setup(config, precision)
        torch.manual_seed(0)
        outputs.append(factory.build()(factory.inputs(stored)))
    assert 0 < (outputs[0] - outputs[1]).norm() < 0.05 * outputs[0].norm()
    assert outputs[1].dtype == torch.float32
    assert not torch.is_autocast_enabled("cpu")
    with simulated_gpu():
        assert_module_matches_learner(config, device="cuda")


@pytest.mark.parametrize("case", PROMPTS)
def test_prompted_modules_match_the_learner(case, small_transformers):
    keys = {"head.normalise": case == "pool", **PROMPTS[case]}
    config = configure("nano", **keys)
    assert_module_matches_learner(config)
    with simulated_gpu():
        assert_module_matches_learner(config, device="cuda")


@pytest.mark.parametrize("method", ["promptfl", "fedotp"])
def test_text_prompts_match_the_learner(method, small_transformers):
    assert_module_matches_learner(configure("nano", method), head=False)


@pytest.mark.slow
@pytest.mark.parametrize("train", ["all", "head", "lora"])
def test_timm_modules_match_the_learner(train):
    keys = {"backbone.weights": "random", "backbone.train": train, "backbone.image_size": 32}
    assert_module_matches_learner(configure("timm:test_resnet", **keys))


def test_loading_changes_the_number_of_prompts(small_transformers):
    _, factory, payload, _, _ = setup(configure("nano"))
    model, entries = factory.build(), payload.at(0) | {"sent.rows.prompts": torch.tensor(3)}
    model.load_state_dict(factory.to_state(entries))
    assert torch.equal(model.prompts, payload["prompts"][0, :3])


@pytest.mark.parametrize("backbone", [convolutional, Unusual])
def test_lora_residuals_are_loaded(backbone):
    learner, factory, payload, stored, _ = setup(configure(backbone, **LORA))
    for weight, prefix in learner.network._lora_prefixes.items():
        shape = learner.network.module.get_parameter(weight).shape
        payload[f"sent.buffers.alike.{prefix}"] = 0.1 * torch.randn(1, *shape)
    model = factory.build().eval()
    model.load_state_dict(model.state_dict() | factory.to_state(payload.at(0)))
    torch.testing.assert_close(model(factory.inputs(stored)), learner.logits(payload, stored)[0])


@pytest.mark.parametrize("backbone", ["mlp", "cnn", convolutional])
def test_width_builds_a_narrower_model_with_new_weights(backbone):
    _, factory, _, stored, _ = setup(configure(backbone))
    narrow, again, full = factory.build(width=2), factory.build(width=2), factory.build()
    assert len(next(narrow.parameters())) == 2 < len(next(full.parameters()))
    assert not torch.equal(next(narrow.parameters()), next(again.parameters()))
    z, logits = features(narrow, factory.inputs(stored))
    torch.testing.assert_close(output_layer(narrow)(z), logits)
    with pytest.raises(ValueError, match=r"new_model\(depht=...\): .* no such argument; use .*wid"):
        factory.build(depht=2)


def test_the_module_is_the_users_own_and_frozen_weights_are_protected():
    _, factory, _, _, _ = setup(configure(Unusual))
    model = copy.deepcopy(factory.build())
    assert type(model) is Unusual
    assert output_layer(model) is model.out
    assert factory.frozen == {"frozen.weight", "frozen.bias", "scale"}
    for parameter in model.parameters():
        parameter.requires_grad = True
    assert not model.frozen(torch.ones(72)).requires_grad
    model.frozen.weight.data.zero_()
    with pytest.raises(ValueError, match="frozen weights were modified"):
        factory.check_frozen()


def test_batch_norm_accepts_one_sample_and_gradients_are_contiguous():
    _, factory, _, stored, _ = setup(configure(convolutional))
    model = factory.build()
    outputs = model(factory.inputs(stored[:1]))
    assert factory.channels_last
    assert model[1].training
    assert model[1].num_batches_tracked == 0
    assert all(g.is_contiguous() for g in torch.autograd.grad(outputs.sum(), [*model.parameters()]))


def test_features_of_a_model_that_fedscale_did_not_build():
    model = Unusual(3)
    z, logits = features(model, torch.rand(2, 3, 8, 8))
    assert z.requires_grad
    torch.testing.assert_close(model.out(z), logits)
    with pytest.raises(ValueError, match="ReLU has no identifiable output layer"):
        output_layer(nn.ReLU())


def test_new_models_differ_even_if_the_backbone_is_an_instance():
    factory = setup(configure(Unusual(3)))[1]
    first, second = factory.build(), factory.build()
    assert not torch.equal(first.conv.weight, second.conv.weight)
    assert torch.equal(first.frozen.weight, second.frozen.weight)


@pytest.mark.parametrize("backbone", ["cnn", convolutional])
def test_modules_support_per_sample_gradients_with_torch_func(backbone):
    _, factory, _, stored, y = setup(configure(backbone))
    model, x = factory.build().eval(), factory.inputs(stored)

    def loss(params, sample, label):
        return factory.loss(torch.func.functional_call(model, params, sample[None]), label[None])

    params = dict(model.named_parameters())
    grads = torch.func.vmap(torch.func.grad(loss), (None, 0, 0))(params, x, y)
    factory.loss(model(x), y).backward()
    for name, value in params.items():
        torch.testing.assert_close(grads[name].mean(0), value.grad, atol=1e-5, rtol=1e-3)
