"""Repeated backward passes and second derivatives, compared with timm and plain autograd."""

from contextlib import nullcontext

import pytest
import torch
from torch.nn.attention import SDPBackend, sdpa_kernel

import fedscale as fs
from fedscale.models.prompted import frozen
from fedscale.models.prompted.fast import FastPrompted
from fedscale.models.prompted.learner import PromptLearner
from fedscale.models.prompted.modules import PromptedModel
from tests.models.prompted.test_prompted import (
    ARCHITECTURES,
    SPEC,
    assert_close,
    images,
    pixels,
    plain,
    vit,
)
from tests.support.fake_gpu import simulated_gpu

COUNTS = [3, 1, 2]
OWNERS = [0, 0, 0, 1, 2, 2]


def two_losses(features, prompts, weights):
    outputs = features(prompts)
    (first,) = torch.autograd.grad((outputs * weights).sum(), prompts, retain_graph=True)
    (second,) = torch.autograd.grad((outputs * weights).square().sum(), prompts)
    return first, second


def meta_gradient(features, prompts, weights):
    loss = (features(prompts) * weights).square().mean()
    (inner,) = torch.autograd.grad(loss, prompts, create_graph=True)
    outer_loss = (features(prompts - 0.5 * inner) * weights).sum()
    return inner, *torch.autograd.grad(outer_loss, prompts)


def mixed_derivative_at_zero(features, prompts, weights):
    """The classifier starts at zero, so the first gradient of the prompts is zero."""
    head = torch.zeros_like(weights, requires_grad=True)
    (inner,) = torch.autograd.grad((features(prompts) * head).sum(), prompts, create_graph=True)
    return torch.autograd.grad((inner * prompts.detach()).sum(), head)


@pytest.mark.parametrize("derivatives", [two_losses, meta_gradient, mixed_derivative_at_zero])
@pytest.mark.parametrize("device", ["cpu", "cuda"])
@pytest.mark.parametrize("architecture", ["plain", "quick gelu", "one block"])
def test_derivatives_equal_those_of_plain_autograd(architecture, device, derivatives):
    module, batch = vit(**ARCHITECTURES[architecture]), images(6)
    prompts, weights = torch.randn(3, 2, 24), torch.randn(6, 24)
    with sdpa_kernel(SDPBackend.MATH):
        expected = derivatives(
            lambda values: plain(module, pixels(batch), values[OWNERS]),
            prompts.clone().requires_grad_(),
            weights,
        )
    with simulated_gpu() if device == "cuda" else nullcontext():
        model = FastPrompted(module, SPEC, device=device)
        tokens = model.tokens(batch)
        actual = derivatives(
            lambda values: model.features(tokens, values, COUNTS),
            prompts.to(device).requires_grad_(),
            weights.to(device),
        )
        actual = [gradient.detach().cpu() for gradient in actual]
    for gradient, target in zip(actual, expected, strict=True):
        assert_close(gradient, target.detach(), 1e-4)


@pytest.mark.parametrize("precision", ["float32", "bfloat16"])
def test_image_tokens_get_their_gradient(precision):
    module, weights = vit(), torch.randn(6, 24)
    model = FastPrompted(module, SPEC, precision=precision)
    tokens = model.tokens(images(6)).requires_grad_()
    (actual,) = torch.autograd.grad((model.features(tokens) * weights).sum(), tokens)
    features = module.norm(module.blocks(tokens.float()))[:, 0]
    (expected,) = torch.autograd.grad((features * weights).sum(), tokens)
    assert_close(actual.float(), expected.float(), 1e-5 if precision == "float32" else 6e-2)


def test_first_order_gradients_keep_the_optimized_path(monkeypatch):
    monkeypatch.delattr(frozen, "_differentiable_attention")
    model, prompts = FastPrompted(vit(), SPEC), torch.randn(3, 2, 24, requires_grad=True)
    model.features(model.tokens(images(6)), prompts, COUNTS).square().sum().backward()
    assert prompts.grad.any()


def per_fedavg(second_order, **settings):
    tiny = {"rounds": 1, "workers": 0, "precision": "float32", "regime.participation": 1}
    tiny |= {"data.clients": 2, "data.train_size": 20, "data.test_size": 10, "algorithm.alpha": 0.5}
    overrides = tiny | {"algorithm.second_order": second_order} | settings
    return fs.preset("per_fedavg", overrides=overrides)


EVA = {"backbone.name": "timm:eva02_tiny_patch14_224", "backbone.weights": "random"}
BACKBONES = {
    "optimized": {"backbone.name": "nano"},
    "general": EVA | {"backbone.train": "prompts", "backbone.image_size": 28},
}


@pytest.mark.slow_except("optimized")
@pytest.mark.parametrize("backbone", BACKBONES)
def test_per_fedavg_tunes_prompts_with_the_hessian(backbone):
    first, second = (fs.run(per_fedavg(order, **BACKBONES[backbone])) for order in (False, True))
    difference = abs(first.payload["prompts"] - second.payload["prompts"])
    assert 0 < difference.max() < 1


def test_a_prompt_pool_refuses_any_second_derivative():
    learner = PromptLearner(FastPrompted(vit(), SPEC), selected=2)
    model = PromptedModel(
        learner, learner.initial([0], count=4, patch=8, num_classes=3, seed=0).at(0)
    )
    loss = model(learner.inputs(images(3))).sum()
    with pytest.raises(RuntimeError, match="prompt pool has no second derivatives"):
        torch.autograd.grad(loss, model.prompts, create_graph=True)
    assert torch.autograd.grad(loss, model.prompts)[0].any()


def test_per_fedavg_refuses_the_hessian_of_a_prompt_pool():
    pool = {"backbone.name": "nano", "prompts.name": "pool"}
    with pytest.raises(fs.ConfigError, match=r"prompt pool .* set algorithm\.second_order=false"):
        per_fedavg(second_order=True, **pool)
    assert per_fedavg(second_order=False, **pool).prompts.pool
